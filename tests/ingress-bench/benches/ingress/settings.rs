//! The command line.

use crate::proxy::Contender;
use anyhow::{Context, Result, bail, ensure};
use bench_report::{Parts, ROUNDS};
use std::num::NonZero;
use std::path::PathBuf;

pub struct Settings {
    pub parts: Parts,
    /// Never empty, has a proxy first, and is in the order of [`Contender::ALL`].
    pub contenders: Vec<Contender>,
    pub rounds: usize,
    pub seconds: Option<u32>,
    pub binary: PathBuf,
}

impl Settings {
    pub fn parse(mut words: impl Iterator<Item = String>, known_parts: &[&str]) -> Result<Self> {
        let mut parts = Vec::new();
        let mut contenders = Contender::ALL.to_vec();
        let mut rounds = ROUNDS;
        let mut seconds = None;
        let mut binary = bench_report::node::shipped_binary();
        while let Some(word) = words.next() {
            let mut value = || words.next().with_context(|| format!("{word} needs a value"));
            match word.as_str() {
                "--bench" => {} // added by Cargo
                "--only" => contenders = parse_contenders(&value()?)?,
                "--turns" => rounds = parse_count(&word, &value()?)? as usize,
                "--seconds" => seconds = Some(parse_count(&word, &value()?)?),
                "--binary" => binary = parse_binary(&value()?)?,
                _ if word.starts_with('-') => {
                    bail!("unknown option `{word}`: expected --only, --turns, --seconds or --binary")
                }
                _ => parts.push(word),
            }
        }
        Ok(Self { parts: Parts::new(&parts, known_parts)?, contenders, rounds, seconds, binary })
    }
}

fn parse_count(option: &str, text: &str) -> Result<u32> {
    let count = text.parse().map(NonZero::<u32>::get);
    count.ok().with_context(|| format!("invalid {option} `{text}`: expected a positive integer"))
}

/// Cargo starts a benchmark in its crate's directory, so relative paths are resolved from the repository's root.
fn parse_binary(text: &str) -> Result<PathBuf> {
    let path = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).join(text);
    path.canonicalize().with_context(|| format!("invalid --binary `{text}`: expected the path of a meshctl binary"))
}

fn parse_contenders(list: &str) -> Result<Vec<Contender>> {
    let parse = |name: &str| {
        let contender = Contender::ALL.into_iter().find(|contender| contender.name().eq_ignore_ascii_case(name));
        contender.with_context(|| format!("unknown contender `{name}`: expected meshctl, nginx, haproxy or direct"))
    };
    let mut contenders = list.split(',').map(parse).collect::<Result<Vec<_>>>()?;
    contenders.sort();
    contenders.dedup();
    ensure!(contenders != [Contender::Direct], "--only needs a proxy: add meshctl, nginx or haproxy");
    Ok(contenders)
}
