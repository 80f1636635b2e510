//! File operations of the store: atomic replacement, the names of snapshot files, and checks for free space.

use atomic_file::{Durability, SHARED};
use std::fs::{self, DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;

use super::crc;
use crate::api::StoreError;
use crate::core::Position;

/// The disk reserve: free space that the log leaves untouched. On a small disk it is a sixteenth of the disk instead.
/// If the disk fills up during a database write, the database is unusable until the server restarts.
const RESERVE_BYTES: u64 = 64 << 20;
const SNAPSHOT_PREFIX: &str = "snapshot-";

/// How much of the disk has to stay free after a write.
#[derive(Clone, Copy)]
pub(super) enum KeepFree {
    /// For elections, without which there are no consistent reads.
    Nothing,
    /// For the log.
    Reserve,
    /// For snapshots and the ballast, so that the log can still grow when they no longer fit.
    DoubleReserve,
}

/// Creates the directory if necessary and restricts it to its owner, even if it already exists: the
/// log and the snapshots contain secrets of jobs.
pub(super) fn make_private(directory: &Path) -> Result<(), StoreError> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(io_error("create", directory))?;
    fs::set_permissions(directory, Permissions::from_mode(0o700)).map_err(io_error("create", directory))
}

/// Replaces `path` atomically: after a crash it has the old or the new content, never a mixture. The content is stored
/// with a checksum.
pub(super) fn replace(path: &Path, content: &[u8]) -> Result<(), StoreError> {
    atomic_file::write(path, &crc::seal(b"", content), SHARED, Durability::Durable).map_err(io_error("write", path))
}

/// Reads a file written by [`replace`]; `None` if it does not exist.
pub(super) fn read(path: &Path) -> Result<Option<Vec<u8>>, StoreError> {
    let sealed = match fs::read(path) {
        Ok(sealed) => sealed,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io_error("read", path)(error)),
    };
    match crc::open(b"", &sealed) {
        Some(content) => Ok(Some(content.to_vec())),
        None => Err(StoreError::Damaged { path: path.to_owned(), what: "checksum mismatch".to_owned() }),
    }
}

/// Syncs the parent directory, without which a new file name may not survive a crash.
pub(super) fn sync_parent(path: &Path) -> Result<(), StoreError> {
    let parent = path.parent().unwrap_or(Path::new("."));
    atomic_file::sync_parent(path).map_err(io_error("sync", parent))
}

/// Converts an IO error, for use with `map_err`.
pub(super) fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> StoreError {
    let path = path.to_owned();
    move |source| StoreError::Io { operation, path, source }
}

/// The path of the snapshot at this position. Every snapshot has its own name, so a new one never
/// overwrites the one the log still refers to. Names sort by age.
pub(super) fn snapshot_path(directory: &Path, at: Position) -> PathBuf {
    directory.join(format!("{SNAPSHOT_PREFIX}{:016x}-{:016x}", at.term, at.index))
}

/// Removes snapshots older than `at`. A newer one, which the log does not refer to yet, stays.
pub(super) fn remove_older_snapshots(directory: &Path, at: Position) {
    let current = snapshot_path(directory, at);
    let current = current.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    remove_where(directory, |name| name.starts_with(SNAPSHOT_PREFIX) && name < current);
}

/// Removes the files whose names match. A failure only wastes space, so it is logged and not returned.
pub(super) fn remove_where(directory: &Path, matches: impl Fn(&str) -> bool) {
    let Ok(listing) = fs::read_dir(directory) else { return };
    for entry in listing.flatten() {
        if !entry.file_name().to_str().is_some_and(&matches) {
            continue;
        }
        let path = entry.path();
        if let Err(error) = fs::remove_file(&path) {
            tracing::warn!(path = %path.display(), %error, "failed to remove an old file");
        }
    }
}

/// Whether `bytes` more fit on the disk that holds `path`.
pub(super) fn has_space(path: &Path, bytes: usize, keep_free: KeepFree) -> bool {
    // If the free space cannot be determined, the write itself will tell.
    let Ok(disk) = statvfs(path) else { return true };
    let total_bytes = disk.fragment_size().saturating_mul(disk.blocks());
    let available_bytes = disk.fragment_size().saturating_mul(disk.blocks_available());
    let reserve = RESERVE_BYTES.min(total_bytes / 16);
    let kept_bytes = match keep_free {
        KeepFree::Nothing => 0,
        KeepFree::Reserve => reserve,
        KeepFree::DoubleReserve => 2 * reserve,
    };
    available_bytes >= (bytes as u64).saturating_add(kept_bytes)
}
