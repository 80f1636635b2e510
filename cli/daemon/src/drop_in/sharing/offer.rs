//! What a process tells the other about itself, and the configuration that results from both.

use super::roles::Capacity;
use crate::drop_in::configuration::{self, Configuration};
use anyhow::{Context, Result, ensure};
use cli_base::program::Program;
use config::{Settings, compat};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Maximum size of a certificate, key or bundle of them.
const FILE_BYTES_MAX: u64 = 1 << 20;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The process's configuration, translated.
    pub native: String,
    /// The contents of the TLS files that it names: the other process may run as a user who cannot read them.
    pub files: BTreeMap<PathBuf, String>,
    pub capacity: Capacity,
    /// Whether the process's data directory has a node's identity.
    pub has_node: bool,
}

impl Offer {
    pub fn new(own: &Configuration, capacity: Capacity, has_node: bool) -> Result<Self> {
        let read = |path: PathBuf| {
            let text = read_pem(&path).with_context(|| format!("failed to read {}", path.display()))?;
            Ok((path, text))
        };
        let files = tls_paths(&own.settings).into_iter().map(read).collect::<Result<_>>()?;
        Ok(Self { native: own.native.clone(), files, capacity, has_node })
    }

    /// The settings of both processes, where this is the other's offer. Its files are copied into `directory`.
    pub fn merge_into(&self, program: Program, own: &Configuration, directory: &Path) -> Result<Settings> {
        let mut other = self.native.clone();
        for (number, (path, content)) in self.files.iter().enumerate() {
            let copy = directory.join(format!("shared-{number}.pem"));
            super::record::write_private(&copy, content.as_bytes())?;
            other = other.replace(&serde_json::to_string(path)?, &serde_json::to_string(&copy)?);
        }
        let texts = if program == Program::Nomad {
            compat::check_consul_keys(&other)?;
            [other.as_str(), &own.native]
        } else {
            [own.native.as_str(), &other]
        };
        configuration::parse(&compat::merge(&texts)?)
    }

    pub fn log_conflicts(&self, program: Program, own: &Configuration) {
        let mut texts = [own.native.as_str(), &self.native];
        if program == Program::Nomad {
            texts.reverse();
        }
        compat::merge_warnings(&texts).iter().for_each(|warning| tracing::warn!("{warning}"));
    }

    /// Whether a running server or agent would be configured in the same way by both offers.
    pub fn configures_like(&self, other: &Self) -> bool {
        self.native == other.native && self.files == other.files
    }
}

fn tls_paths(settings: &Settings) -> Vec<PathBuf> {
    let listeners = settings.tls.iter().chain(&settings.consul_api.tls);
    let listeners = listeners.flat_map(|tls| [&tls.certificate, &tls.key].into_iter().chain(&tls.client_ca));
    let joins = settings.join.certificates.iter().flat_map(|join| [&join.ca_file, &join.cert_file, &join.key_file]);
    listeners.chain(joins).cloned().collect()
}

/// Reads a file, or all files of a directory such as Consul's `ca_path`.
fn read_pem(path: &Path) -> Result<String> {
    let mut files = vec![path.to_owned()];
    if path.is_dir() {
        files = fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<Result<_>>()?;
        files.retain(|file| file.is_file());
        files.sort();
    }
    let size = files.iter().map(|file| Ok(file.metadata()?.len())).sum::<Result<u64>>()?;
    ensure!(size <= FILE_BYTES_MAX, "it has {size} bytes, more than the limit of {FILE_BYTES_MAX}");
    let texts = files.iter().map(|file| Ok(usertext::encoding::decode(&fs::read(file)?)?));
    Ok(texts.collect::<Result<Vec<_>>>()?.join("\n"))
}
