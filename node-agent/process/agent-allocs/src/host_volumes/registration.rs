//! Which directories of the node may be registered as volumes. Whoever can mount any directory is root on the node, so
//! its configuration has to allow them.

use super::{HostVolumeError, Result, io_error};
use std::io;
use std::path::{Path, PathBuf};

pub(super) struct Rules {
    /// `client.host_volume_register_dirs`.
    pub allowed: Vec<PathBuf>,
    pub data_dir: PathBuf,
    /// The directories of the node's other host volumes.
    pub volumes: Vec<PathBuf>,
}

impl Rules {
    /// The directory that `path` leads to, without links, if it may be registered.
    pub(super) fn resolve(&self, path: &Path) -> Result<PathBuf> {
        let forbid =
            |reason: &str| Err(HostVolumeError::Forbidden { path: path.to_owned(), reason: reason.to_owned() });
        let real = |dir: &PathBuf| dir.canonicalize().unwrap_or_else(|_| dir.clone());
        if self.allowed.iter().any(|root| root == Path::new("/")) {
            return existing_dir(path);
        }
        let is_allowed =
            |dir: &Path| self.allowed.iter().any(|root| dir.starts_with(root) || dir.starts_with(real(root)));
        // Checked before the file system is, so that the answer reveals nothing about other paths.
        let is_plain = !path.components().any(|part| part == std::path::Component::ParentDir);
        let dir = if is_plain && is_allowed(path) { Some(existing_dir(path)?) } else { None };
        let Some(dir) = dir.filter(|dir| is_allowed(dir)) else {
            return forbid(
                "it is outside the node's `client.host_volume_register_dirs`; add a directory to that setting",
            );
        };
        let overlaps = |other: PathBuf| other.starts_with(&dir) || dir.starts_with(&other);
        if overlaps(real(&self.data_dir)) {
            return forbid("it overlaps the agent's data directory; choose another directory");
        }
        // A task with the outer volume could replace the inner one with a link to anywhere.
        if self.volumes.iter().map(real).any(|other| other != dir && overlaps(other)) {
            return forbid("it contains another host volume, or is inside one; choose another directory");
        }
        Ok(dir)
    }
}

/// Refuses a directory that has been replaced by a link, which could lead anywhere.
pub(super) fn same_dir(path: &Path) -> Result<PathBuf> {
    let dir = existing_dir(path)?;
    if dir == path {
        return Ok(dir);
    }
    let reason = "it leads through a link; add its target to `client.host_volume_register_dirs`".to_owned();
    Err(HostVolumeError::Forbidden { path: path.to_owned(), reason })
}

pub(super) fn existing_dir(path: &Path) -> Result<PathBuf> {
    let dir = path.canonicalize();
    let dir = dir.and_then(|dir| if dir.is_dir() { Ok(dir) } else { Err(io::ErrorKind::NotADirectory.into()) });
    dir.map_err(io_error("open the directory", path))
}
