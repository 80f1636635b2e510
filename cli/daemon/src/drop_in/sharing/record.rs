//! What a process remembers of the other one across restarts, in its data directory.

use super::offer::Offer;
use anyhow::{Context, Result};
use atomic_file::{AtomicFile, Durability};
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::path::Path;

const FILE_NAME: &str = "shared.json";

#[derive(Clone, Serialize, Deserialize)]
pub struct Record {
    pub offer: Offer,
    /// The other process's user and group, as which Consul's script checks run.
    pub user: (u32, u32),
    /// Consul's process only: Nomad's process has the node, and the copy here is out of date.
    pub is_node_lent: bool,
}

impl Record {
    pub fn load(directory: &Path) -> Result<Option<Self>> {
        let path = directory.join(FILE_NAME);
        match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            bytes => {
                let bytes = bytes.with_context(|| format!("failed to read {}", path.display()))?;
                let record = serde_json::from_slice(&bytes);
                record.with_context(|| format!("failed to parse {}; remove it and start both agents", path.display()))
            }
        }
    }

    /// Stores the record, unless it is about a process in dev mode.
    pub fn save(&self, directory: &Path) -> Result<()> {
        if self.offer.capacity.is_dev {
            Ok(())
        } else {
            write_private(&directory.join(FILE_NAME), &serde_json::to_vec(self)?)
        }
    }
}

/// Replaces the file atomically with one that only its owner can read.
pub fn write_private(path: &Path, content: &[u8]) -> Result<()> {
    let write = || -> std::io::Result<()> {
        std::fs::create_dir_all(path.parent().unwrap_or(path))?;
        AtomicFile::create_unique(path)?.commit_with(content, Durability::Durable)
    };
    write().with_context(|| format!("failed to write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    /// The stored form, which later releases must read.
    const STORED: &str = r#"{"offer":{"native":"name = \"a\"","files":{"/k":"pem"},"capacity":{"server":true,"has_cluster":true,"node":false,"is_dev":false},"has_node":false},"user":[5,6],"is_node_lent":true}"#;

    #[test]
    fn the_record_keeps_its_format_and_is_private() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Record::load(dir.path()).unwrap().is_none());
        serde_json::from_str::<Record>(STORED).unwrap().save(dir.path()).unwrap();
        let path = dir.path().join(FILE_NAME);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), STORED);
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
        assert!(Record::load(dir.path()).unwrap().unwrap().is_node_lent);
    }
}
