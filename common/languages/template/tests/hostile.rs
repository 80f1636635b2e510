//! Runs the fuzz targets without a fuzzer: on their corpus, on seeded mutations of it, and on random mixtures of
//! tokens.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;
use std::{fs, path::Path};

#[path = "../fuzz/src/lib.rs"]
mod target;

const TOKENS: &str = r#"{{ }} {{- -}} {{end}} {{else}} if range with template define block "a" break $x := = $ . .a .Key ( ) | ,
    1 -1 1.5 0x7f 'a' `r` nil true printf "%v%5.2f%q%x" index slice len eq and or service key tree explode toJSON list dict set
    scratch.Set 9223372036854775807 "" é /* */ \ ' ""#;

/// The fuzzer's corpus: a few inputs with every kind of syntax, and those on which a target once failed.
fn corpus(target: &str) -> Vec<Vec<u8>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(target);
    let mut paths: Vec<_> =
        fs::read_dir(folder).expect("a corpus").map(|entry| entry.expect("a file").path()).collect();
    paths.sort();
    paths.iter().map(|path| fs::read(path).expect("an input")).collect()
}

/// An input of the corpus in which a few bytes are replaced by random ones, by others of its own, or by nothing.
fn mutated(target: &str) -> impl Strategy<Value = Vec<u8>> {
    (select(corpus(target)), vec((any::<Index>(), any::<Index>(), any::<u8>()), 0..4)).prop_map(|(mut bytes, edits)| {
        for (at, from, byte) in edits {
            let at = at.index(bytes.len());
            match byte % 3 {
                0 => bytes[at] = byte,
                1 => bytes[at] = *from.get(&bytes),
                _ => drop(bytes.remove(at)),
            }
        }
        bytes
    })
}

#[test]
fn the_corpus_passes() {
    let templates = corpus("template");
    let env_files = corpus("env_file");
    assert!(!templates.is_empty() && !env_files.is_empty());
    templates.iter().for_each(|input| target::template(input));
    env_files.iter().for_each(|input| target::env_file(input));
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 4000, failure_persistence: None, rng_seed: RngSeed::Fixed(32), ..ProptestConfig::default()
    })]

    #[test]
    fn mutated_templates_pass(input in mutated("template")) {
        target::template(&input);
    }

    #[test]
    fn mutated_env_files_pass(input in mutated("env_file")) {
        target::env_file(&input);
    }

    #[test]
    fn mixtures_of_tokens_pass(tokens in vec(select(TOKENS.split_whitespace().collect::<Vec<_>>()), 0..16)) {
        target::template(tokens.concat().as_bytes());
        target::template(format!("{{{{{}}}}}", tokens.join(" ")).as_bytes());
    }

    #[test]
    fn random_bytes_pass(input in vec(any::<u8>(), 0..60)) {
        target::template(&[b"{{", &input[..]].concat());
        target::env_file(&[b"A=", &input[..]].concat());
    }
}
