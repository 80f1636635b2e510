//! The file that `pid_file` names.

use anyhow::{Context, Result};
use std::fs;
use std::path::PathBuf;

/// Removes the file when dropped.
pub struct PidFile(PathBuf);

impl PidFile {
    pub fn create(settings: &config::Settings) -> Result<Option<Self>> {
        let Some(path) = &settings.pid_file else { return Ok(None) };
        fs::write(path, std::process::id().to_string())
            .with_context(|| format!("pid_file: failed to write {}", path.display()))?;
        Ok(Some(Self(path.clone())))
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.0) {
            tracing::warn!(%error, "pid_file: failed to remove {}", self.0.display());
        }
    }
}
