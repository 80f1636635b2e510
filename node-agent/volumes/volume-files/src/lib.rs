//! Reads and writes the files of a volume, and copies them to another node.
//!
//! Tasks control these files, and may change them while they are read. So every operation names one entry of a directory
//! that is already open, and none follows a symbolic link.
//!
//! ```text
//!  volume ──Walk──► entries ──Sender──► stream ──receive──► TreeWriter ──► copy
//! ```

mod entry;
mod space;
mod spool;
#[cfg(test)]
mod tests;
mod transfer;
mod tree_state;
mod walk;
mod writer;

pub use entry::{Attributes, Entry, Kind, Time};
pub use space::{DiskSpace, used_bytes};
pub use spool::{Spool, SpooledFile, unnamed_file};
pub use transfer::{Sender, TransferError, receive};
pub use tree_state::TreeState;
pub use walk::{ChangeCutoff, HardLinks, Walk};
pub use writer::{TreeWriter, write_with_holes};

use std::io;
use std::path::{Path, PathBuf};

/// A failed operation on a file of a volume.
#[derive(Debug, thiserror::Error)]
#[error("failed to {operation} {:?}", Path::new(".").join(path))]
pub struct FileError {
    operation: &'static str,
    /// Relative to the volume's directory, or absolute for that directory itself.
    path: PathBuf,
    source: io::Error,
}

/// Turns the error of a system call into a [`FileError`].
pub fn failed_to<E: Into<io::Error>>(operation: &'static str, path: &Path) -> impl FnOnce(E) -> FileError {
    move |source| FileError { operation, path: path.to_owned(), source: source.into() }
}
