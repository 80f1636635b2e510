//! Keeps the data of a deleted volume for a while, beside the place where it was.

use super::records::{Record, Records};
use super::{Result, identity, io_error, mkdir};
use agent_core::util::clock::now;
use model::Timestamp;
use serde::{Deserialize, Serialize};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;
use usertext::one_line;

#[derive(Serialize, Deserialize)]
struct Deleted {
    path: PathBuf,
    remove_at: u64,
}

impl Record for Deleted {
    const FOLDER: &str = "deleted";
}

/// Blocks.
pub(super) fn set_aside(records: &Records, key: &str, directory: &Path, time: Duration) -> Result<()> {
    if time.is_zero() || !directory.exists() || !identity::has_data(directory)? {
        return mkdir::delete(directory);
    }
    let path = model::node::dynamic_volume::path_after_deletion(&directory.to_string_lossy()).into();
    let deleted = Deleted { path, remove_at: now().plus(time).0 };
    // A volume is often deleted because its disk is full. Without the record, the data stays until somebody removes it.
    if let Err(error) = records.save(key, &deleted) {
        tracing::warn!(error = one_line(&error), "failed to record a deleted volume; remove its data by hand");
    }
    fs::rename(directory, &deleted.path).map_err(io_error("set aside", directory))?;
    tracing::info!(path = %deleted.path.display(), "keeping the data of a deleted host volume for a while");
    Ok(())
}

/// Blocks.
pub(super) fn remove_expired(records: &Records) -> Result<()> {
    for (key, deleted) in records.all::<Deleted>() {
        if Timestamp(deleted.remove_at) <= now() {
            mkdir::delete(&deleted.path)?;
            records.remove::<Deleted>(&key)?;
        }
    }
    Ok(())
}
