//! Mounts the BPF file system on machines where no init system has.

use anyhow::{Context, Result};
use rustix::mount::{MountFlags, mount};
use std::path::Path;

/// Where distributions mount it.
pub const MOUNT_POINT: &str = "/sys/fs/bpf";
/// `BPF_FS_MAGIC` in linux/magic.h.
const MAGIC: rustix::fs::FsWord = 0xcafe_4a11;

/// Mounts it at its usual place if the pins are to go there, and returns whether that was necessary. It stays, as others
/// may start to use it.
pub fn mount_for(pin_root: &Path) -> Result<bool> {
    if !pin_root.starts_with(MOUNT_POINT) || rustix::fs::statfs(MOUNT_POINT).is_ok_and(|found| found.f_type == MAGIC) {
        return Ok(false);
    }
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    mount("bpf", MOUNT_POINT, "bpf", flags, c"mode=700").with_context(|| {
        format!("failed to mount the BPF file system at {MOUNT_POINT} (a container must be privileged for that)")
    })?;
    Ok(true)
}
