//! Lists a directory tree that a task may be changing.

use crate::entry::{Entry, Kind, Time, proc_path};
use crate::{FileError, failed_to};
use rustix::fs::{self, Dir, Mode, OFlags};
use rustix::io::Errno;
use std::collections::HashMap;
use std::collections::hash_map::Entry as MapEntry;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// Each level keeps a descriptor open.
pub(crate) const DEPTH_MAX: usize = 512;
/// Some file systems store times in steps of two seconds.
const CLOCK_STEP_SECONDS: i64 = 2;
/// tmpfs and ramfs do not notice writes through a memory mapping.
const MEMORY_FILE_SYSTEMS: [fs::FsWord; 2] = [0x0102_1994, 0x8584_58f6];

/// The entries of a tree: each directory before its content, and that ordered by name. Entries that vanish are left out.
pub struct Walk {
    root: Option<OwnedFd>,
    levels: Vec<Level>,
}

struct Level {
    directory: File,
    path: PathBuf,
    /// The names that are still to come, in reverse order.
    names: Vec<OsString>,
}

/// Finds the entries that are further names of a file.
#[derive(Default)]
pub struct HardLinks {
    /// The first path of each file, and the number of its names that have not been seen.
    incomplete: HashMap<(u64, u64), (PathBuf, u64)>,
}

/// Decides whether the next change of a file is sure to give it another change time, so that a later pass may skip a file
/// whose time is the same.
#[derive(Clone, Copy, Debug)]
pub struct ChangeCutoff(Option<Time>);

impl Walk {
    /// `root` comes from the node's configuration, so links in it are followed.
    pub fn new(root: &Path) -> Result<Self, FileError> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let handle = fs::open(root, flags, Mode::empty()).map_err(failed_to("open", root))?;
        Ok(Self { root: Some(handle), levels: Vec::new() })
    }

    fn next_entry(&mut self) -> Result<Option<Entry>, FileError> {
        if let Some(root) = self.root.take() {
            return self.visit(root, PathBuf::new()).map(Some);
        }
        while let Some(level) = self.levels.last_mut() {
            let Some(name) = level.names.pop() else {
                self.levels.pop();
                continue;
            };
            let path = level.path.join(&name);
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            match fs::openat(&level.directory, &name, flags, Mode::empty()) {
                Ok(handle) => return self.visit(handle, path).map(Some),
                Err(Errno::NOENT) => {}
                Err(errno) => return Err(failed_to("open", &path)(errno)),
            }
        }
        Ok(None)
    }

    fn visit(&mut self, handle: OwnedFd, path: PathBuf) -> Result<Entry, FileError> {
        let entry = Entry::read(handle, path, self.levels.len())?;
        if entry.kind == Kind::Directory {
            if entry.depth >= DEPTH_MAX {
                let reason = io::Error::other(format!("directories are nested more than {DEPTH_MAX} levels deep"));
                return Err(failed_to("list", &entry.path)(reason));
            }
            let directory = entry.open()?;
            let names = names_in_reverse(&directory).map_err(failed_to("list", &entry.path))?;
            self.levels.push(Level { directory, path: entry.path.clone(), names });
        }
        Ok(entry)
    }
}

impl Iterator for Walk {
    type Item = Result<Entry, FileError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_entry().transpose()
    }
}

impl HardLinks {
    /// The path under which the entry's file was seen before, if any.
    pub fn first_path(&mut self, entry: &Entry) -> Option<PathBuf> {
        let links = if entry.kind == Kind::Directory { 1 } else { entry.links };
        self.first_path_of((entry.device, entry.inode), links, &entry.path)
    }

    /// The same for a file that is identified by its device and inode, and has `links` names.
    pub fn first_path_of(&mut self, file: (u64, u64), links: u64, path: &Path) -> Option<PathBuf> {
        if links < 2 {
            return None;
        }
        match self.incomplete.entry(file) {
            MapEntry::Vacant(first) => {
                first.insert((path.to_owned(), links - 1));
                None
            }
            MapEntry::Occupied(known) if known.get().1 == 1 => Some(known.remove().0),
            MapEntry::Occupied(mut known) => {
                known.get_mut().1 -= 1;
                Some(known.get().0.clone())
            }
        }
    }
}

impl ChangeCutoff {
    /// Call this before reading the files.
    ///
    /// A write through a memory mapping changes the file's times only if the page was clean. So this writes all pages back.
    pub fn take(root: &Path) -> Result<Self, FileError> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let directory = File::open(root).map_err(failed_to("open", root))?;
        let file_system = fs::fstatfs(&directory).map_err(failed_to("inspect", root))?;
        if MEMORY_FILE_SYSTEMS.contains(&file_system.f_type) {
            return Ok(Self(None));
        }
        fs::syncfs(&directory).map_err(failed_to("flush", root))?;
        Ok(Self(Some(Time { seconds: now.as_secs() as i64 - CLOCK_STEP_SECONDS, nanos: now.subsec_nanos() })))
    }

    pub fn is_settled(self, entry: &Entry) -> bool {
        self.0.is_some_and(|cutoff| entry.changed < cutoff)
    }
}

/// Reversed, so that `pop` gives them in order.
pub(crate) fn names_in_reverse(directory: &File) -> Result<Vec<OsString>, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let path = proc_path(directory);
    let opened = fs::open(&path, flags | OFlags::NOATIME, Mode::empty());
    let mut names = Vec::new();
    for entry in Dir::new(opened.or_else(|_| fs::open(&path, flags, Mode::empty()))?)? {
        let name = entry?.file_name().to_bytes().to_vec();
        if name != b"." && name != b".." {
            names.push(OsString::from_vec(name));
        }
    }
    names.sort_unstable_by(|a, b| b.cmp(a));
    // A name that is removed and created again during the listing may appear twice.
    names.dedup();
    Ok(names)
}
