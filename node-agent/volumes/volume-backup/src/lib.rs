//! Backups of volumes in restic's repository format, which `restic` can restore without meshctl.
//!
//! The work is done by a process of its own, the [`worker`], so that its memory is returned when it ends, and so that it can
//! resume paused tasks if the agent dies.
//!
//! `rustic_core` chunks, compresses, encrypts and indexes. Reading and writing the volume's files is done by `volume-files`
//! instead: the library opens files by their paths, which a task could redirect with links, and it skips what it cannot read
//! or write.

mod backend;
mod backup;
mod capture;
mod index;
mod mappings;
mod node;
mod notes;
mod owner;
mod pause;
mod prune;
mod repository;
mod restore;
mod source;
mod stall;
mod store;
mod survey;
#[cfg(test)]
mod tests;
mod verify;
pub mod worker;

pub use backup::{Backup, Paused, Writers};
pub use owner::Ownership;
pub use prune::Retention;
pub use repository::{Repositories, Snapshot};
pub use store::Location;
pub use verify::Selection;

use cgroups::CgroupError;
use std::time::Duration;
use volume_files::FileError;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("failed to {operation} {object}: {reason}")]
    Store { operation: &'static str, object: String, reason: String },
    #[error("the password does not open the repository {0}; check the store's `password_file` on this node")]
    WrongPassword(String),
    #[error("the store's password file {0} is empty; write a long random password to it, and keep a copy elsewhere")]
    EmptyPassword(String),
    #[error("there is no repository at {0}; if the store is a directory, all nodes must share it")]
    NoRepository(String),
    #[error("backup {0} was not made by meshctl; restore it with `restic`")]
    Foreign(String),
    #[error("{0} has backups but no `config` or no key; bring those back, or move the folder away to start anew")]
    NoConfig(String),
    #[error("backup {0:.8} is broken, because the store has lost or damaged a file of it; choose another one")]
    Broken(String),
    #[error("the store has lost or damaged a part of the new backup; try again")]
    Lost,
    #[error("this node's copy of the volume is stale: the volume has moved, or was recovered on another node")]
    StaleCopy,
    #[error("only {stored} of {read} files were stored")]
    Incomplete { read: u64, stored: u64 },
    #[error("failed to pause the volume's writers")]
    Pause(#[from] CgroupError),
    #[error("the last pass took longer than {0:?}, so the writers were resumed; raise `pause_timeout`")]
    PauseTimeout(Duration),
    #[error("a writer was resumed or killed during the pause; try again")]
    PauseBroken,
    #[error("{0}")]
    Repository(String),
}

type Result<T> = std::result::Result<T, BackupError>;
