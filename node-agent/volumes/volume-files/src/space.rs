//! How much space a volume takes, and how much its disk has left.

use crate::{FileError, HardLinks, Walk, failed_to};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// A database fails before the last byte is gone: PostgreSQL needs 16 MiB for each segment of its log.
const FULL_BELOW_BYTES: u64 = 32 << 20;
/// The same for small disks, as a fraction of their size.
const FULL_BELOW_ONE_IN: u64 = 20;
const FULL_BELOW_INODES: u64 = 4;

/// The file system that a directory is on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    pub total_bytes: u64,
    pub used_bytes: u64,
    /// What users other than root can still write.
    pub free_bytes: u64,
    /// `None` if the file system has no limit.
    pub free_inodes: Option<u64>,
}

impl DiskSpace {
    /// Blocks while a file server does not answer.
    pub fn of(directory: &Path) -> Result<Self, FileError> {
        let found = rustix::fs::statvfs(directory).map_err(failed_to("inspect", directory))?;
        Ok(Self {
            total_bytes: found.f_blocks.saturating_mul(found.f_frsize),
            used_bytes: found.f_blocks.saturating_sub(found.f_bfree).saturating_mul(found.f_frsize),
            free_bytes: found.f_bavail.saturating_mul(found.f_frsize),
            free_inodes: (found.f_files > 0).then_some(found.f_favail),
        })
    }

    pub fn is_full(&self) -> bool {
        self.free_bytes < FULL_BELOW_BYTES.min(self.total_bytes / FULL_BELOW_ONE_IN)
            || self.free_inodes.is_some_and(|free| free < FULL_BELOW_INODES)
    }
}

/// The space that the directory's files take. It visits all of them, unless the directory is a whole file system.
pub fn used_bytes(directory: &Path) -> Result<u64, FileError> {
    let own = directory.metadata().map_err(failed_to("inspect", directory))?;
    let is_mount_point = directory.join("..").metadata().is_ok_and(|parent| parent.dev() != own.dev());
    // A bind mount or a subvolume shares its file system. These are the root inodes of tmpfs, ext4 and XFS.
    let has_root_inode = [1, 2, 128].contains(&own.ino());
    if is_mount_point && has_root_inode {
        return Ok(DiskSpace::of(directory)?.used_bytes);
    }

    let mut links = HardLinks::default();
    let mut bytes: u64 = 0;
    for entry in Walk::new(directory)? {
        let entry = entry?;
        if links.first_path(&entry).is_none() {
            bytes = bytes.saturating_add(entry.allocated_bytes);
        }
    }
    Ok(bytes)
}
