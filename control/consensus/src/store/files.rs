//! File operations of the store: atomic replacement (write a temporary file, fsync, rename, fsync
//! the directory), snapshot names, and free space.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;

use super::crc;
use crate::api::StoreError;
use crate::core::Position;

/// Free space to keep on the disk; on a small disk, a sixteenth of it. If the disk fills up during a database
/// write, the database is unusable until the server restarts, so no write starts without this reserve.
const RESERVE_BYTES: u64 = 64 << 20;
const SNAPSHOT: &str = "snapshot-";

/// Creates the directory if necessary and restricts it to its owner, even if it already exists: the
/// log and the states contain secrets of jobs.
pub(super) fn make_private(directory: &Path) -> Result<(), StoreError> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(directory);
    made.and_then(|()| fs::set_permissions(directory, Permissions::from_mode(0o700))).map_err(io("create", directory))
}

/// Replaces `path` atomically: after a crash it has the old or the new content, never a mixture.
pub(super) fn replace(path: &Path, content: &[u8]) -> Result<(), StoreError> {
    // Every file has a temporary one of its own, because several threads write.
    let temporary = path.with_added_extension("tmp");
    let write = || {
        let mut file = File::create(&temporary)?;
        file.write_all(&crc::seal(b"", content))?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    };
    write().map_err(io("write", path))?;
    sync_parent(path)
}

/// Reads a file written by [`replace`]; `None` if it does not exist.
pub(super) fn read(path: &Path) -> Result<Option<Vec<u8>>, StoreError> {
    let sealed = match fs::read(path) {
        Ok(sealed) => sealed,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io("read", path)(error)),
    };
    match crc::open(b"", &sealed) {
        Some(content) => Ok(Some(content.to_vec())),
        None => Err(StoreError::Damaged { path: path.to_owned(), what: "checksum mismatch".to_owned() }),
    }
}

/// Syncs the parent directory, without which a new file name may not survive a crash.
pub(super) fn sync_parent(path: &Path) -> Result<(), StoreError> {
    let parent = path.parent().unwrap_or(Path::new("."));
    File::open(parent).and_then(|directory| directory.sync_all()).map_err(io("sync", parent))
}

pub(super) fn io(operation: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> StoreError {
    let path = path.to_owned();
    move |source| StoreError::Io { operation, path, source }
}

/// The path of the snapshot at this position. Every snapshot has its own name, so a new one never
/// overwrites the one the log still refers to. Names sort by age.
pub(super) fn snapshot_path(directory: &Path, at: Position) -> PathBuf {
    directory.join(format!("{SNAPSHOT}{:016x}-{:016x}", at.term, at.index))
}

/// Removes snapshots older than `at`. A newer one, which the log does not refer to yet, stays.
pub(super) fn remove_older_snapshots(directory: &Path, at: Position) {
    let current = snapshot_path(directory, at);
    let current = current.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    remove_where(directory, |name| name.starts_with(SNAPSHOT) && name < current);
}

/// Removes files by name. A failure only wastes space, so it is logged and not returned.
pub(super) fn remove_where(directory: &Path, is_old: impl Fn(&str) -> bool) {
    let Ok(listing) = fs::read_dir(directory) else { return };
    let old = listing.flatten().filter(|entry| entry.file_name().to_str().is_some_and(&is_old));
    for path in old.map(|entry| entry.path()) {
        if let Err(error) = fs::remove_file(&path) {
            tracing::warn!(path = %path.display(), %error, "failed to remove an old file");
        }
    }
}

/// Whether `bytes` more fit on the disk and leave `reserves` times the reserve free.
pub(super) fn has_space(path: &Path, bytes: usize, reserves: u64) -> bool {
    // If free space cannot be determined, try to write.
    let Ok(disk) = statvfs(path) else { return true };
    let of = |blocks| disk.fragment_size().saturating_mul(blocks);
    of(disk.blocks_available()) >= (bytes as u64).saturating_add(reserves * RESERVE_BYTES.min(of(disk.blocks()) / 16))
}
