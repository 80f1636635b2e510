//! Mounts directories that other tasks of the allocation can write to, such as `../alloc/data`, without a race.
//!
//! The engine resolves a mount's source by name, and a running task could replace it with a link to any directory of
//! the node after we have checked it. So the source is opened without following links and bind-mounted in the control
//! directory, which only root can change, and the engine gets that path. Once the container has started it has mounts
//! of its own, and these are removed.

use crate::task::spec::Directories;
use daemon::complain;
use docker_client::{ContainerSpec, MountKind};
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

const DIRECTORY: &str = "mounts";

/// The mounts of one start of a container. Dropping it removes them.
pub(crate) struct PinnedMounts<'a> {
    dirs: &'a Directories,
    count: usize,
}

impl<'a> PinnedMounts<'a> {
    /// Replaces the container's sources that other tasks can change.
    pub fn pin(container: &mut ContainerSpec, dirs: &'a Directories) -> io::Result<Self> {
        release(&dirs.control)?;
        let mut pinned = Self { dirs, count: 0 };
        for mount in &mut container.mounts {
            if let MountKind::Bind { source, .. } = &mut mount.kind {
                *source = pinned.stable_path(source)?;
            }
        }
        for volume in &mut container.volumes {
            volume.source = pinned.stable_path(Path::new(&volume.source))?.display().to_string();
        }
        Ok(pinned)
    }

    fn stable_path(&mut self, source: &Path) -> io::Result<PathBuf> {
        let Directories { alloc, local, logs, .. } = self.dirs;
        let is_own = local.parent().is_some_and(|own| source.starts_with(own));
        let root = alloc.parent().unwrap_or(alloc);
        match source.strip_prefix(root) {
            // No task can rename `alloc`, nor `logs`, which is a mount point for all of them.
            Ok(inner) if !is_own && source != alloc && source != logs => self
                .bind(root, inner)
                .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", source.display()))),
            _ => Ok(source.to_owned()),
        }
    }

    fn bind(&mut self, root: &Path, inner: &Path) -> io::Result<PathBuf> {
        let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS;
        let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(resolve);
        let opened = File::from(openat2(File::open(root)?, inner, how)?);
        if !crate::may_mount() {
            let reason = "mounting a part of the shared directory needs an agent that runs as root; use /alloc instead";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
        }
        let dir = self.dirs.control.join(DIRECTORY);
        fs::create_dir_all(&dir)?;
        let target = dir.join(self.count.to_string());
        self.count += 1;
        if opened.metadata()?.is_dir() { fs::create_dir(&target) } else { fs::write(&target, "") }?;
        let by_descriptor = format!("/proc/self/fd/{}", opened.as_raw_fd());
        mount(Some(by_descriptor.as_str()), &target, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
        Ok(target)
    }
}

impl Drop for PinnedMounts<'_> {
    fn drop(&mut self) {
        // The empty mount points stay, because `docker cp` fails if a source is missing.
        unmount_all(&self.dirs.control).map(drop).unwrap_or_else(|error| complain!("failed to unmount: {error}"));
    }
}

/// Removes the mounts that a dead supervisor left. Removing its control directory would otherwise delete shared data.
pub(crate) fn release(control: &Path) -> io::Result<()> {
    let remove = |path: &PathBuf| if path.is_dir() { fs::remove_dir(path) } else { fs::remove_file(path) };
    unmount_all(control)?.iter().try_for_each(remove)
}

/// Returns the mount points.
fn unmount_all(control: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(control.join(DIRECTORY)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let unmount = |entry: io::Result<fs::DirEntry>| {
        let path = entry?.path();
        match umount2(&path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            Ok(()) | Err(Errno::EINVAL) => Ok(path),
            Err(errno) => Err(errno.into()),
        }
    };
    entries.map(unmount).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use docker_client::ListedVolume;
    use std::os::unix::fs::symlink;

    #[test]
    #[ignore = "needs root"]
    fn a_source_that_is_replaced_by_a_link_stays_what_it_was() {
        let root = tempfile::tempdir().expect("dir");
        let dirs = Directories::under(root.path(), "t");
        dirs.create().expect("makes");
        let data = dirs.alloc.join("data");
        let moved = dirs.alloc.join("moved");
        fs::write(data.join("file"), "shared").expect("writes");
        let volume = |path: &Path| ListedVolume { source: path.display().to_string(), ..ListedVolume::default() };
        let original = ContainerSpec { volumes: vec![volume(&data), volume(&dirs.local)], ..ContainerSpec::default() };
        let mut container = original.clone();
        let pinned = PinnedMounts::pin(&mut container, &dirs).expect("mounts");
        fs::rename(&data, &moved).expect("renames");
        symlink(&dirs.secrets, &data).expect("links");
        let file = Path::new(&container.volumes[0].source).join("file");
        assert_eq!(fs::read_to_string(&file).expect("reads"), "shared");
        assert_eq!(container.volumes[1], original.volumes[1]);
        // As if the supervisor had been killed.
        std::mem::forget(pinned);
        release(&dirs.control).expect("unmounts");
        assert!(!file.exists() && moved.join("file").exists());
        assert!(PinnedMounts::pin(&mut original.clone(), &dirs).is_err(), "the link is not followed");
    }
}
