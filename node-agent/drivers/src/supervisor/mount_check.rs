//! Protects mounts of the allocation's own directories into containers. The engine resolves these paths
//! on the node and follows links, so that a planted link could expose any directory of the node.

use crate::task::spec::Directories;
use containers::{ContainerSpec, MountKind};
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2};
use nix::sys::stat::{Mode, mkdirat};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub(crate) enum MountSourceError {
    #[error(
        "mount source {0} is or contains a symbolic link, which is not allowed; use the real path, or remove the link"
    )]
    Link(PathBuf),
    #[error("failed to open mount source {path}")]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Refuses paths with links, and creates missing directories that `volumes` names, as the engine would.
///
/// The result is valid only while nobody can write there: call this when the task's last container is
/// gone and the next one is not running yet. Paths that other tasks of the group can write to need
/// [`crate::supervisor::pinned_mounts`] as well.
pub(crate) fn check_mount_sources(container: &ContainerSpec, dirs: &Directories) -> Result<(), MountSourceError> {
    let Some(root) = dirs.alloc.parent() else { return Ok(()) };
    let io = |source: Errno| MountSourceError::Io { path: root.to_owned(), source: source.into() };
    let opened = open(root, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty()).map_err(io)?;
    for (path, create) in sources(container) {
        let Ok(inner) = path.strip_prefix(root) else { continue };
        match open_beneath(&opened, inner, create) {
            // The engine reports a missing path itself.
            Ok(()) | Err(Errno::ENOENT) => {}
            Err(Errno::ELOOP) => return Err(MountSourceError::Link(path.to_owned())),
            Err(errno) => return Err(MountSourceError::Io { path: path.to_owned(), source: errno.into() }),
        }
    }
    Ok(())
}

/// All paths that are resolved by name, and whether a missing one is created.
fn sources(container: &ContainerSpec) -> impl Iterator<Item = (&Path, bool)> {
    let mounts = container.mounts.iter().filter_map(|mount| match &mount.kind {
        MountKind::Bind { source, .. } => Some((source.as_path(), false)),
        MountKind::Volume { .. } | MountKind::Tmpfs { .. } => None,
    });
    let listed = container.volumes.iter().map(|volume| (Path::new(&volume.source), true));
    mounts.chain(listed).chain(container.pull.load.iter().map(|file| (file.as_path(), false)))
}

fn open_beneath(root: &OwnedFd, path: &Path, create: bool) -> Result<(), Errno> {
    let mut at = step(root, Path::new("."))?;
    for part in path.components().map(|part| Path::new(part.as_os_str())) {
        at = match step(&at, part) {
            Err(Errno::ENOENT) if create => {
                mkdirat(&at, part, Mode::from_bits_truncate(0o755))?;
                step(&at, part)?
            }
            found => found?,
        };
    }
    Ok(())
}

fn step(dir: &OwnedFd, name: &Path) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS;
    openat2(dir, name, OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(resolve))
}

#[cfg(test)]
mod tests {
    use super::*;
    use containers::ListedVolume;
    use std::fs;
    use std::os::unix::fs::symlink;

    /// Checks a path in `volumes`, in an allocation with a link `local/link` that leads outside.
    fn listed(path: &str) -> (bool, Result<(), MountSourceError>) {
        let root = tempfile::tempdir().expect("dir");
        let dirs = Directories::under(root.path(), "t");
        dirs.create().expect("makes");
        symlink("/", dirs.local.join("link")).expect("links");
        fs::write(dirs.local.join("file"), "").expect("writes");
        let source = root.path().join("t").join(path);
        let volume = ListedVolume { source: source.display().to_string(), ..ListedVolume::default() };
        let done = check_mount_sources(&ContainerSpec { volumes: vec![volume], ..ContainerSpec::default() }, &dirs);
        (source.exists(), done)
    }

    #[test]
    fn what_is_missing_is_made_and_what_is_there_is_left() {
        for path in ["local/a/b", "local/file", "secrets", "./local/a"] {
            assert!(matches!(listed(path), (true, Ok(()))), "{path}");
        }
    }

    #[test]
    fn links_are_rejected() {
        for path in ["local/link", "local/link/tmp", "local/link/made-by-nobody"] {
            assert!(matches!(listed(path), (_, Err(MountSourceError::Link(_)))), "{path}");
        }
        assert!(!Path::new("/made-by-nobody").exists());
    }
}
