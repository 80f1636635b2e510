//! Lists and opens files in an allocation's directory for API clients.
//!
//! Tasks may have put anything there. The kernel resolves every path beneath the directory, so neither
//! links nor `..` lead out of it. The file that was opened is then checked by its real location, so
//! that links cannot expose what only the task or the agent may read.

use axum::http::StatusCode;
use http_util::HttpError;
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{FileStat, SFlag, fstat};
use ordered::SharedSort;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Component, Path, PathBuf};

/// Largest directory that is listed; a larger one has to be read from a shell in the task.
const ENTRIES_MAX: usize = 20_000;

/// Directories of a task that are never shown: the supervisor's files, which contain the task's
/// environment, and the agent's own.
const HIDDEN: [&str; 2] = ["control", "private"];
const SECRETS: &str = "secrets";

#[derive(Debug, thiserror::Error)]
pub enum BrowseError {
    #[error("{0}: no such file or directory")]
    NotFound(String),
    #[error("{0}: path escapes the allocation's directory")]
    EscapesRoot(String),
    #[error("{0}: permission denied: only the task may read its secrets")]
    Secret(String),
    #[error("{0}: is a directory")]
    Directory(String),
    #[error("{0}: is not a directory")]
    NotDirectory(String),
    #[error("{0}: is neither a file nor a directory")]
    Special(String),
    #[error("{0}: has more than {ENTRIES_MAX} entries; list a subdirectory, or use `alloc exec`")]
    TooMany(String),
    #[error("failed to read {path}: {source}")]
    Io {
        path: String,
        #[source]
        source: io::Error,
    },
}

impl From<BrowseError> for HttpError {
    fn from(error: BrowseError) -> Self {
        let status = match &error {
            BrowseError::NotFound(_) => StatusCode::NOT_FOUND,
            BrowseError::EscapesRoot(_) | BrowseError::Secret(_) => StatusCode::FORBIDDEN,
            BrowseError::Directory(_)
            | BrowseError::NotDirectory(_)
            | BrowseError::Special(_)
            | BrowseError::TooMany(_) => StatusCode::BAD_REQUEST,
            BrowseError::Io { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error.to_string())
    }
}

/// A file or directory, with what `ls -l` shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub name: String,
    pub is_dir: bool,
    pub size: u64,
    /// Mode as Go formats it, such as `drwxr-xr-x`.
    pub mode: String,
    pub modified_at_ns: i64,
}

/// An allocation's directory, kept open.
#[derive(Debug)]
pub struct AllocFs {
    root: OwnedFd,
    /// Its real path.
    real_path: PathBuf,
}

impl AllocFs {
    pub fn open(root: &Path) -> io::Result<Self> {
        let root = OwnedFd::from(File::open(root)?);
        let real_path = real_path_of(&root)?;
        Ok(Self { root, real_path })
    }

    pub fn stat(&self, path: &str) -> Result<Entry, BrowseError> {
        let found = self.find(path, OFlag::O_PATH)?;
        let name = Path::new(path).file_name().map_or("/".into(), |name| name.to_string_lossy());
        let stat = fstat(&found).map_err(|errno| io_error(path, errno.into()))?;
        Ok(entry(name.into_owned(), &stat))
    }

    /// Entries of a directory, sorted by name.
    pub fn list(&self, path: &str) -> Result<Vec<Entry>, BrowseError> {
        let dir = match self.find(path, OFlag::O_RDONLY | OFlag::O_DIRECTORY) {
            Err(BrowseError::Io { source, .. }) if source.kind() == io::ErrorKind::NotADirectory => {
                return Err(BrowseError::NotDirectory(path.to_owned()));
            }
            found => found?,
        };
        let is_task = self.relative_path(&dir, path)?.components().count() == 1;
        let io = |source| io_error(path, source);
        let mut entries = Vec::new();
        for found in fs::read_dir(format!("/proc/self/fd/{}", dir.as_raw_fd())).map_err(io)? {
            let found = found.map_err(io)?;
            let name = found.file_name().to_string_lossy().into_owned();
            if is_task && HIDDEN.contains(&name.as_str()) {
                continue;
            }
            if entries.len() == ENTRIES_MAX {
                return Err(BrowseError::TooMany(path.to_owned()));
            }
            let flags = nix::fcntl::AtFlags::AT_SYMLINK_NOFOLLOW;
            // The file vanished since the directory was read.
            if let Ok(stat) = nix::sys::stat::fstatat(&dir, Path::new(&found.file_name()), flags) {
                entries.push(entry(name, &stat));
            }
        }
        entries.shared_sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    pub fn file(&self, path: &str) -> Result<File, BrowseError> {
        // Non-blocking, because opening a pipe would wait for its other end. Devices have no place in an
        // allocation.
        let found = File::from(self.find(path, OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOCTTY)?);
        let kind = found.metadata().map_err(|source| io_error(path, source))?.file_type();
        match (kind.is_file(), kind.is_dir()) {
            (true, _) => Ok(found),
            (_, true) => Err(BrowseError::Directory(path.to_owned())),
            _ => Err(BrowseError::Special(path.to_owned())),
        }
    }

    fn find(&self, path: &str, flags: OFlag) -> Result<OwnedFd, BrowseError> {
        let relative = path.trim_start_matches('/');
        let relative = Path::new(if relative.is_empty() { "." } else { relative });
        let found = open_beneath(&self.root, relative, flags | OFlag::O_CLOEXEC).map_err(|errno| match errno {
            Errno::ENOENT => BrowseError::NotFound(path.to_owned()),
            Errno::EXDEV | Errno::ELOOP => BrowseError::EscapesRoot(path.to_owned()),
            errno => io_error(path, errno.into()),
        })?;
        let real_path = self.relative_path(&found, path)?;
        // The secrets directory itself may be shown, but not its content.
        let is_stat_of_secrets =
            flags.contains(OFlag::O_PATH) && real_path.components().count() == 2 && real_path.ends_with(SECRETS);
        if is_browsable(&real_path) || is_stat_of_secrets {
            Ok(found)
        } else {
            Err(BrowseError::Secret(path.to_owned()))
        }
    }

    fn relative_path(&self, found: &impl AsRawFd, path: &str) -> Result<PathBuf, BrowseError> {
        let real_path = real_path_of(found).map_err(|source| io_error(path, source))?;
        let within = real_path.strip_prefix(&self.real_path).map(Path::to_owned);
        within.map_err(|_| BrowseError::EscapesRoot(path.to_owned()))
    }
}

/// Whether API clients may see this real path, relative to the allocation's directory: `alloc/…` is shared,
/// everything else begins with a task's name.
fn is_browsable(real_path: &Path) -> bool {
    let mut parts = real_path.components().map(Component::as_os_str);
    let first = parts.next();
    let second = parts.next();
    let closed = |name: &std::ffi::OsStr| name == SECRETS || HIDDEN.iter().any(|hidden| name == *hidden);
    first.is_none_or(|first| first == "alloc") || !second.is_some_and(closed)
}

fn open_beneath(root: &OwnedFd, path: &Path, flags: OFlag) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS;
    let how = OpenHow::new().flags(flags).resolve(resolve);
    loop {
        match openat2(root.as_fd(), path, how) {
            // A concurrent rename interrupted the lookup; try again.
            Err(Errno::EAGAIN) => {}
            other => return other,
        }
    }
}

fn real_path_of(open: &impl AsRawFd) -> io::Result<PathBuf> {
    fs::read_link(format!("/proc/self/fd/{}", open.as_raw_fd()))
}

fn io_error(path: &str, source: io::Error) -> BrowseError {
    BrowseError::Io { path: path.to_owned(), source }
}

fn entry(name: String, stat: &FileStat) -> Entry {
    let kind = SFlag::from_bits_truncate(stat.st_mode & SFlag::S_IFMT.bits());
    Entry {
        name,
        is_dir: kind == SFlag::S_IFDIR,
        size: u64::try_from(stat.st_size).unwrap_or(0),
        mode: mode_text(kind, stat.st_mode),
        modified_at_ns: stat.st_mtime.saturating_mul(1_000_000_000).saturating_add(stat.st_mtime_nsec),
    }
}

fn mode_text(kind: SFlag, mode: u32) -> String {
    let first = match kind {
        SFlag::S_IFDIR => "d",
        SFlag::S_IFLNK => "L",
        SFlag::S_IFIFO => "p",
        SFlag::S_IFSOCK => "S",
        SFlag::S_IFCHR => "Dc",
        SFlag::S_IFBLK => "D",
        _ => "-",
    };
    let bit = |at: u32| if mode & (1 << at) == 0 { '-' } else { ['x', 'w', 'r'][at as usize % 3] };
    first.chars().chain((0..9).rev().map(bit)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    /// Creates an allocation with the task `web`, beside another allocation's directory.
    fn tree() -> (tempfile::TempDir, AllocFs) {
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path().join("a1");
        for path in ["a1/alloc/logs", "a1/web/local", "a1/web/secrets", "a1/web/control", "a1/web/private", "a2"] {
            fs::create_dir_all(dir.path().join(path)).expect("made");
        }
        let write = |path: &str, text: &str| fs::write(dir.path().join(path), text).expect("written");
        write("a1/web/local/index.html", "hello");
        write("a1/web/secrets/token", "s3cret");
        write("a1/web/control/task.json", "env");
        write("a2/other", "another's");
        let tree = AllocFs::open(&root).expect("it opens");
        (dir, tree)
    }

    fn names(entries: &[Entry]) -> Vec<&str> {
        entries.iter().map(|entry| entry.name.as_str()).collect()
    }

    #[test]
    fn files_are_listed_as_ls_does() {
        let (_dir, tree) = tree();
        assert_eq!(names(&tree.list("/").unwrap()), ["alloc", "web"]);
        assert_eq!(names(&tree.list("web").unwrap()), ["local", "secrets"]);
        let entries = tree.list("/web/local").unwrap();
        assert_eq!((entries[0].size, entries[0].is_dir, entries[0].mode.as_str()), (5, false, "-rw-r--r--"));
        assert_eq!(tree.stat("/").unwrap().mode, "drwxr-xr-x");
        assert_eq!(tree.stat("/web/secrets").unwrap().name, "secrets");
        assert!(tree.file("/web/local/index.html").is_ok());
    }

    #[test]
    fn paths_cannot_escape_or_reach_secrets() {
        let (dir, tree) = tree();
        let local = dir.path().join("a1/web/local");
        for (target, name) in [
            ("/etc/passwd", "absolute"),
            ("../../../a2/other", "up"),
            ("../secrets/token", "secret"),
            ("../control", "control"),
            ("/proc/self/root", "magic"),
            ("loop", "loop"),
            ("index.html", "fine"),
        ] {
            symlink(target, local.join(name)).expect("linked");
        }
        for path in [
            "../a2/other",
            "/../a2/other",
            "web/../../a2/other",
            "web/local/absolute",
            "web/local/up",
            "web/local/secret",
            "web/local/control/task.json",
            "web/local/magic/etc/passwd",
            "web/local/loop",
            "web/secrets/token",
            "web/control/task.json",
            "web/private",
        ] {
            let error = tree.file(path).expect_err(path);
            assert!(matches!(error, BrowseError::EscapesRoot(_) | BrowseError::Secret(_)), "{path}: {error:?}");
            assert!(tree.stat(path).is_err(), "{path}");
        }
        assert!(matches!(tree.list("web/secrets"), Err(BrowseError::Secret(_))));
        assert!(tree.file("web/local/fine").is_ok());
    }

    #[test]
    fn a_pipe_is_not_waited_for() {
        let (dir, tree) = tree();
        let mode = nix::sys::stat::Mode::S_IRWXU;
        nix::unistd::mkfifo(&dir.path().join("a1/web/local/pipe"), mode).expect("made");
        assert!(matches!(tree.file("web/local/pipe"), Err(BrowseError::Special(_))));
        assert!(matches!(tree.file("web/local/none"), Err(BrowseError::NotFound(_))));
        assert!(matches!(tree.file("web"), Err(BrowseError::Directory(_))));
        assert!(matches!(tree.list("web/local/index.html"), Err(BrowseError::NotDirectory(_))));
    }
}
