//! Opens the sources of containers' mounts. Tasks can write to the allocation's directories, so a link that one has
//! planted there could expose any directory of the node.

use crate::task::spec::Directories;
use docker_client::{ContainerSpec, MountKind};
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2};
use nix::sys::stat::{Mode, mkdirat};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub enum MountSourceError {
    #[error(
        "mount source {0} is or contains a symbolic link, which is not allowed; use the real path, or remove the link"
    )]
    Link(PathBuf),
    #[error("failed to open {path}")]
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
/// the supervisor's `pinned_mounts` as well.
pub(crate) fn check_mount_sources(container: &ContainerSpec, dirs: &Directories) -> Result<(), MountSourceError> {
    let Some(root) = dirs.alloc.parent() else { return Ok(()) };
    for (path, create) in sources(container).filter(|(path, _)| path.starts_with(root)) {
        match open_source(path, create, dirs) {
            // The engine reports a missing path itself.
            Err(MountSourceError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {}
            opened => drop(opened?),
        }
    }
    Ok(())
}

/// Opens a path with `O_PATH`. Inside the allocation's directory it must not have links. `create` makes a missing
/// directory.
pub(crate) fn open_source(path: &Path, create: bool, dirs: &Directories) -> Result<OwnedFd, MountSourceError> {
    let failed = |source: io::Error| MountSourceError::Io { path: path.to_owned(), source };
    let by_name = |path: &Path| open(path, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty());
    let root = dirs.alloc.parent().unwrap_or(&dirs.alloc);
    let Ok(inner) = path.strip_prefix(root) else {
        if create && !path.exists() {
            std::fs::create_dir_all(path).map_err(failed)?;
        }
        return by_name(path).map_err(|errno| failed(errno.into()));
    };
    by_name(root).and_then(|root| open_beneath(&root, inner, create)).map_err(|errno| match errno {
        Errno::ELOOP => MountSourceError::Link(path.to_owned()),
        errno => failed(errno.into()),
    })
}

/// Opens a regular file of the allocation for reading.
pub(crate) fn open_file(path: &Path, dirs: &Directories) -> Result<File, MountSourceError> {
    let failed = |source: io::Error| MountSourceError::Io { path: path.to_owned(), source };
    let found = File::from(open_source(path, false, dirs)?);
    // Opening a named pipe would block.
    if !found.metadata().map_err(failed)?.is_file() {
        return Err(failed(io::Error::other("it is not a regular file")));
    }
    File::open(format!("/proc/self/fd/{}", found.as_raw_fd())).map_err(failed)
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

fn open_beneath(root: &OwnedFd, path: &Path, create: bool) -> Result<OwnedFd, Errno> {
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
    Ok(at)
}

fn step(dir: &OwnedFd, name: &Path) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS;
    openat2(dir, name, OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(resolve))
}

#[cfg(test)]
mod tests {
    use super::*;
    use docker_client::ListedVolume;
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
