//! Accesses files below a directory through file descriptors. Symbolic links are not followed and the
//! directory is never left, because a task may have put anything there.

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat, renameat};
use nix::sys::stat::{Mode, SFlag, fchmod, fstatat, mkdirat};
use nix::unistd::{Gid, Uid, UnlinkatFlags, fchown, fchownat, unlinkat};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub enum BeneathError {
    #[error("`{0}` escapes the task's directory; use a relative path without `..`")]
    Escapes(PathBuf),
    #[error("`{0}` is a link, which is not followed; use another path, or do not create the link in the task")]
    Link(PathBuf),
    #[error("`{0}` is a directory; specify a file in it")]
    IsDirectory(PathBuf),
    #[error("`{0}` is larger than {1} bytes")]
    TooLarge(PathBuf, u64),
    #[error("failed to {action} `{path}`")]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

const DIRECTORY: OFlag = OFlag::O_RDONLY.union(OFlag::O_DIRECTORY).union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);

/// An open directory to which all accesses are confined.
#[derive(Debug)]
pub struct Beneath {
    root: OwnedFd,
}

impl Beneath {
    pub fn open(root: &Path) -> Result<Self, BeneathError> {
        let opened = nix::fcntl::open(root, DIRECTORY, Mode::empty());
        Ok(Self { root: opened.map_err(|errno| path_error("open", root, errno))? })
    }

    /// Writes a file atomically, creating missing directories: a reader sees either the old or the new
    /// content.
    pub fn write(&self, path: &Path, content: &[u8], mode: u32, owner: Option<(u32, u32)>) -> Result<(), BeneathError> {
        let (dir, name) = self.parent(path, true, owner)?;
        if is_kind(&dir, &name, SFlag::S_IFDIR) {
            return Err(BeneathError::IsDirectory(path.to_owned()));
        }
        let scratch = PathBuf::from(format!(".{}.new", name.display()));
        remove(&dir, &scratch, path)?;
        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let created = openat(&dir, &scratch, flags, Mode::from_bits_truncate(0o600));
        let mut file = File::from(created.map_err(|errno| path_error("create", path, errno))?);
        let io = |source| BeneathError::Io { action: "write", path: path.to_owned(), source };
        if let Err(error) = file.write_all(content) {
            // A part of it would fill a small file system, such as the one for secrets.
            remove(&dir, &scratch, path)?;
            return Err(io(error));
        }
        if let Some((uid, gid)) = owner {
            fchown(&file, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))
                .map_err(|errno| path_error("change the owner of", path, errno))?;
        }
        // The mode is set after the owner, because changing the owner clears some bits.
        fchmod(&file, Mode::from_bits_truncate(mode & 0o777))
            .map_err(|errno| path_error("set the mode of", path, errno))?;
        renameat(&dir, &scratch, &dir, &name).map_err(|errno| path_error("replace", path, errno))
    }

    /// Changes the content of an existing file, so that its mounts show it too. A reader may see a part of the change.
    /// Anything but a regular file with one name is replaced, as by [`Self::write`].
    pub fn overwrite(
        &self,
        path: &Path,
        content: &[u8],
        mode: u32,
        owner: Option<(u32, u32)>,
    ) -> Result<(), BeneathError> {
        let (dir, name) = self.parent(path, true, owner)?;
        let flags = OFlag::O_WRONLY | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
        let existing = is_kind(&dir, &name, SFlag::S_IFREG).then(|| openat(&dir, &name, flags, Mode::empty()).ok());
        let is_plain = |file: &File| file.metadata().is_ok_and(|found| found.is_file() && found.nlink() == 1);
        let Some(mut file) = existing.flatten().map(File::from).filter(is_plain) else {
            return self.write(path, content, mode, owner);
        };
        let written = file.write_all(content).and_then(|()| file.set_len(content.len() as u64));
        written.map_err(|source| BeneathError::Io { action: "write", path: path.to_owned(), source })
    }

    /// Reads a regular file of at most `bytes_max` bytes; `None` if it does not exist.
    pub fn read(&self, path: &Path, bytes_max: u64) -> Result<Option<Vec<u8>>, BeneathError> {
        let (dir, name) = match self.parent(path, false, None) {
            Err(BeneathError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => return Ok(None),
            found => found?,
        };
        let flags = OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
        let file = match openat(&dir, &name, flags, Mode::empty()) {
            Ok(file) => File::from(file),
            Err(Errno::ENOENT) => return Ok(None),
            Err(errno) => return Err(path_error("open", path, errno)),
        };
        let io = |source| BeneathError::Io { action: "read", path: path.to_owned(), source };
        if !file.metadata().map_err(io)?.is_file() {
            return Err(BeneathError::IsDirectory(path.to_owned()));
        }
        let mut content = Vec::new();
        file.take(bytes_max.saturating_add(1)).read_to_end(&mut content).map_err(io)?;
        if content.len() as u64 > bytes_max {
            return Err(BeneathError::TooLarge(path.to_owned(), bytes_max));
        }
        Ok(Some(content))
    }

    /// Moves the content of `tree` to `destination`, which is a directory, or a file if `tree` has only
    /// one. Existing files are replaced one by one.
    pub fn install(
        &self,
        tree: &Path,
        destination: &str,
        is_one_file: bool,
        owner: Option<(u32, u32)>,
    ) -> Result<crate::Placed, BeneathError> {
        let target = PathBuf::from(destination);
        let mut placed = crate::Placed::default();
        if is_one_file || !tree.is_dir() {
            let source = only_file(tree)?;
            let target = if is_one_file { target } else { target.join(source.file_name().unwrap_or_default()) };
            let (dir, name) = self.parent(&target, true, owner)?;
            move_one(&source, &dir, &name, &target, owner, &mut placed)?;
            return Ok(placed);
        }
        let dir = self.directory(&target, true, owner)?;
        merge(tree, &dir, &target, owner, &mut placed)?;
        Ok(placed)
    }

    /// Opens the parent directory of `path` component by component, and returns it with the last name.
    fn parent(&self, path: &Path, create: bool, owner: Option<(u32, u32)>) -> Result<(OwnedFd, PathBuf), BeneathError> {
        let parts = parts(path)?;
        let (name, dirs) = parts.split_last().ok_or_else(|| BeneathError::IsDirectory(path.to_owned()))?;
        let dirs: PathBuf = dirs.iter().collect();
        Ok((self.directory(&dirs, create, owner)?, PathBuf::from(name)))
    }

    pub fn directory(&self, path: &Path, create: bool, owner: Option<(u32, u32)>) -> Result<OwnedFd, BeneathError> {
        let mut dir = self.root.try_clone().map_err(|source| BeneathError::Io {
            action: "open",
            path: path.to_owned(),
            source,
        })?;
        for part in parts(path)? {
            dir = step(&dir, &part, path, create, owner)?;
        }
        Ok(dir)
    }
}

fn parts(path: &Path) -> Result<Vec<PathBuf>, BeneathError> {
    let mut parts = Vec::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => parts.push(PathBuf::from(name)),
            Component::CurDir => {}
            _ => return Err(BeneathError::Escapes(path.to_owned())),
        }
    }
    Ok(parts)
}

fn step(
    dir: &OwnedFd,
    name: &Path,
    full_path: &Path,
    create: bool,
    owner: Option<(u32, u32)>,
) -> Result<OwnedFd, BeneathError> {
    match openat(dir, name, DIRECTORY, Mode::empty()) {
        Err(Errno::ENOENT) if create => {}
        Err(Errno::ENOTDIR | Errno::ELOOP) if is_kind(dir, name, SFlag::S_IFLNK) => {
            return Err(BeneathError::Link(full_path.to_owned()));
        }
        opened => return opened.map_err(|errno| path_error("open", full_path, errno)),
    }
    match mkdirat(dir, name, Mode::from_bits_truncate(0o755)) {
        Ok(()) => chown(dir, name, full_path, owner)?,
        Err(Errno::EEXIST) => {}
        Err(errno) => return Err(path_error("create", full_path, errno)),
    }
    openat(dir, name, DIRECTORY, Mode::empty()).map_err(|errno| path_error("open", full_path, errno))
}

fn chown(dir: &OwnedFd, name: &Path, full_path: &Path, owner: Option<(u32, u32)>) -> Result<(), BeneathError> {
    let Some((uid, gid)) = owner else { return Ok(()) };
    let result = fchownat(dir, name, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)), AtFlags::AT_SYMLINK_NOFOLLOW);
    result.map_err(|errno| path_error("change the owner of", full_path, errno))
}

fn is_kind(dir: &OwnedFd, name: &Path, kind: SFlag) -> bool {
    let found = fstatat(dir, name, AtFlags::AT_SYMLINK_NOFOLLOW);
    found.is_ok_and(|meta| SFlag::from_bits_truncate(meta.st_mode) & SFlag::S_IFMT == kind)
}

fn remove(dir: &OwnedFd, name: &Path, full_path: &Path) -> Result<(), BeneathError> {
    match unlinkat(dir, name, UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => Ok(()),
        Err(errno) => Err(path_error("remove", full_path, errno)),
    }
}

/// Merges `tree` into a directory. Only the agent writes to `tree`, so it can be trusted.
fn merge(
    tree: &Path,
    dir: &OwnedFd,
    full_path: &Path,
    owner: Option<(u32, u32)>,
    placed: &mut crate::Placed,
) -> Result<(), BeneathError> {
    let io = |source| BeneathError::Io { action: "read", path: tree.to_owned(), source };
    for entry in std::fs::read_dir(tree).map_err(io)? {
        let entry = entry.map_err(io)?;
        let name = PathBuf::from(entry.file_name());
        let target = full_path.join(entry.file_name());
        let meta = entry.metadata().map_err(io)?;
        if meta.is_dir() {
            let inner = step(dir, &name, &target, true, owner)?;
            merge(&entry.path(), &inner, &target, owner, placed)?;
            let mode = std::os::unix::fs::PermissionsExt::mode(&meta.permissions());
            // Uses the file descriptor: the task may have replaced the directory by a link meanwhile.
            let changed = fchmod(&inner, Mode::from_bits_truncate(mode & 0o777));
            changed.map_err(|errno| path_error("set the mode of", &target, errno))?;
            meta.modified().and_then(|time| File::from(inner).set_modified(time)).map_err(io)?;
        } else {
            move_one(&entry.path(), dir, &name, &target, owner, placed)?;
        }
    }
    Ok(())
}

fn move_one(
    source: &Path,
    dir: &OwnedFd,
    name: &Path,
    full_path: &Path,
    owner: Option<(u32, u32)>,
    placed: &mut crate::Placed,
) -> Result<(), BeneathError> {
    let bytes = source
        .symlink_metadata()
        .map_err(|source| BeneathError::Io { action: "read", path: full_path.to_owned(), source })?
        .len();
    if is_kind(dir, name, SFlag::S_IFDIR) {
        return Err(BeneathError::IsDirectory(full_path.to_owned()));
    }
    let here = nix::fcntl::AT_FDCWD;
    match renameat(here, source, dir.as_fd(), name) {
        Ok(()) => {}
        // The secrets directory is a file system of its own.
        Err(Errno::EXDEV) => copy_over(source, dir, name, full_path)?,
        Err(errno) => return Err(path_error("install", full_path, errno)),
    }
    chown(dir, name, full_path, owner)?;
    *placed = crate::Placed { files: placed.files + 1, bytes: placed.bytes + bytes };
    Ok(())
}

fn copy_over(source: &Path, dir: &OwnedFd, name: &Path, full_path: &Path) -> Result<(), BeneathError> {
    let io = |source| BeneathError::Io { action: "install", path: full_path.to_owned(), source };
    remove(dir, name, full_path)?;
    let meta = source.symlink_metadata().map_err(io)?;
    if meta.is_symlink() {
        let target = std::fs::read_link(source).map_err(io)?;
        return nix::unistd::symlinkat(&target, dir, name).map_err(|errno| path_error("install", full_path, errno));
    }
    let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let created = openat(dir, name, flags, Mode::from_bits_truncate(0o600))
        .map_err(|errno| path_error("create", full_path, errno))?;
    let mut out = File::from(created);
    io::copy(&mut File::open(source).map_err(io)?, &mut out).map_err(io)?;
    meta.modified().and_then(|time| out.set_modified(time)).map_err(io)?;
    out.set_permissions(meta.permissions()).map_err(io)
}

/// The only file of a tree that is to become a single file.
fn only_file(tree: &Path) -> Result<PathBuf, BeneathError> {
    let io = |source| BeneathError::Io { action: "read", path: tree.to_owned(), source };
    if !tree.is_dir() {
        return Ok(tree.to_owned());
    }
    let entries: Vec<_> = std::fs::read_dir(tree).map_err(io)?.collect::<Result<_, _>>().map_err(io)?;
    match entries.as_slice() {
        [only] if only.path().is_file() => Ok(only.path()),
        _ => {
            let reason = "mode \"file\" requires exactly one file; use mode \"dir\"";
            Err(io(io::Error::other(reason)))
        }
    }
}

fn path_error(action: &'static str, path: &Path, errno: Errno) -> BeneathError {
    match errno {
        Errno::ELOOP => BeneathError::Link(path.to_owned()),
        errno => BeneathError::Io { action, path: path.to_owned(), source: errno.into() },
    }
}

/// Names of a directory's entries.
pub fn names(dir: OwnedFd) -> io::Result<Vec<String>> {
    let mut dir = Dir::from_fd(dir)?;
    let mut names: Vec<String> = Vec::new();
    for entry in dir.iter() {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name != "." && name != ".." {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}
