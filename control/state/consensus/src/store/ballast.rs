//! `raft.ballast` holds disk space and no data. Other programs may fill the disk to the last byte, and opening the log
//! takes a little space, so a server that starts on a full disk deletes this file.

use std::fs::{self, File};
use std::path::Path;

use nix::fcntl::posix_fallocate;

use super::files::{self, KeepFree};

const NAME: &str = "raft.ballast";
/// Enough for a new journal segment and for moving an old one into the database.
const BYTES: usize = 8 << 20;

/// Deletes the ballast if the disk is full, and creates it if there is plenty of space. A server works without it, so
/// failures are only logged.
pub(super) fn adjust(directory: &Path) {
    let is_disk_full = !files::has_space(directory, 0, KeepFree::Reserve);
    if is_disk_full {
        files::remove_where(directory, |name| name == NAME);
        return;
    }
    let path = directory.join(NAME);
    let exists = fs::metadata(&path).is_ok_and(|file| file.len() > 0);
    if !exists
        && files::has_space(directory, 8 * BYTES, KeepFree::DoubleReserve)
        && let Err(error) = allocate(&path)
    {
        tracing::warn!(path = %path.display(), %error, "failed to reserve space for starting on a full disk");
    }
}

/// Allocates real blocks, because a sparse file would hold no space.
fn allocate(path: &Path) -> std::io::Result<()> {
    let file = File::create(path)?;
    Ok(posix_fallocate(&file, 0, BYTES as _)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn the_ballast_occupies_real_blocks() {
        let directory = tempfile::tempdir().unwrap();
        adjust(directory.path());
        assert!(fs::metadata(directory.path().join(NAME)).unwrap().blocks() * 512 >= BYTES as u64);
    }
}
