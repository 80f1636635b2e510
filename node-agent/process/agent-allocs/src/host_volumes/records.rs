//! The small files in which operations on volumes outlast the agent.

use agent_core::node::data_dir::write_private;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use volume_files::{FileError, failed_to};

type Result<T> = std::result::Result<T, FileError>;

/// A kind of record, of which each volume has at most one.
pub trait Record: Serialize + DeserializeOwned {
    const FOLDER: &str;
}

#[derive(Clone)]
pub struct Records(PathBuf);

impl Records {
    pub fn new(state_dir: &Path) -> Self {
        Self(state_dir.to_owned())
    }

    pub fn get<R: Record>(&self, key: &str) -> Option<R> {
        read(&self.0.join(R::FOLDER).join(format!("{key}.json")))
    }

    /// By the volumes' keys. A record that cannot be read is logged and left out.
    pub fn all<R: Record>(&self) -> BTreeMap<String, R> {
        let mut records = BTreeMap::new();
        for file in fs::read_dir(self.0.join(R::FOLDER)).into_iter().flatten().flatten() {
            let name = file.file_name();
            let Some(key) = name.to_str().and_then(|name| name.strip_suffix(".json")) else { continue };
            records.extend(read(&file.path()).map(|record| (key.to_owned(), record)));
        }
        records
    }

    /// Returns when the record is on the disk.
    pub fn save<R: Record>(&self, key: &str, record: &R) -> Result<()> {
        let folder = self.0.join(R::FOLDER);
        let file = folder.join(format!("{key}.json"));
        let write = || {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
            write_private(&file, &serde_json::to_vec(record)?)?;
            File::open(&folder)?.sync_all()?;
            File::open(&self.0)?.sync_all()
        };
        write().map_err(failed_to("write", &file))
    }

    pub fn remove<R: Record>(&self, key: &str) -> Result<()> {
        let folder = self.0.join(R::FOLDER);
        let file = folder.join(format!("{key}.json"));
        match fs::remove_file(&file).and_then(|()| File::open(folder)?.sync_all()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed_to("remove", &file)(error)),
            _ => Ok(()),
        }
    }
}

fn read<R: Record>(file: &Path) -> Option<R> {
    match fs::read(file).and_then(|json| Ok(serde_json::from_slice(&json)?)) {
        Ok(record) => Some(record),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(file = %file.display(), %error, "failed to read a volume's record");
            None
        }
    }
}

impl Record for nomad_api::VolumeBackupState {
    const FOLDER: &str = "backups";
}
