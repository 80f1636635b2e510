//! An allocation's log directory. A task may be able to write there, while the agent can read any file of the node, so
//! only what a supervisor would create is opened: regular files with one name.

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat, fstat, open, openat, statat};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// How many entries of the directory are looked at.
const ENTRIES_MAX: usize = 20_000;

pub(super) struct LogDir(OwnedFd);

#[derive(Clone, Copy)]
pub(super) struct FileInfo {
    pub bytes: u64,
    pub modified: SystemTime,
}

impl LogDir {
    pub fn open(alloc_dir: &Path) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let shared = open(alloc_dir.join("alloc"), flags, Mode::empty())?;
        Ok(Self(openat(shared, "logs", flags, Mode::empty())?))
    }

    /// A path that names this directory even if it was moved or replaced.
    pub fn stable_path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }

    fn is_deleted(&self) -> bool {
        fstat(&self.0).is_ok_and(|stat| stat.st_nlink == 0)
    }

    /// The numbers of the files, by the rest of their names, such as `web.stdout`.
    pub fn list(&self) -> io::Result<BTreeMap<String, BTreeSet<u64>>> {
        let mut found = BTreeMap::<_, BTreeSet<_>>::new();
        if self.is_deleted() {
            return Ok(found);
        }
        for entry in Dir::read_from(&self.0)?.take(ENTRIES_MAX) {
            let entry = entry?;
            if let Some((name, number)) = entry.file_name().to_string_lossy().rsplit_once('.')
                && let Ok(number) = number.parse::<u32>()
            {
                found.entry(name.to_owned()).or_default().insert(number.into());
            }
        }
        Ok(found)
    }

    /// `None` if the file is gone, or no log file.
    pub fn info(&self, name: &str, number: u64) -> Option<FileInfo> {
        let stat = self.stat(&format!("{name}.{number}"))?;
        let since_epoch = Duration::new(stat.st_mtime.try_into().ok()?, stat.st_mtime_nsec.try_into().ok()?);
        Some(FileInfo {
            bytes: stat.st_size.try_into().ok()?,
            modified: SystemTime::UNIX_EPOCH.checked_add(since_epoch)?,
        })
    }

    /// `None` if the file is gone, or no log file.
    pub fn open_file(&self, name: &str, number: u64) -> io::Result<Option<File>> {
        let name = format!("{name}.{number}");
        // Merely opening a device can have effects.
        if self.stat(&name).is_none() {
            return Ok(None);
        }
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let file = match openat(&self.0, &name, flags, Mode::empty()) {
            Err(rustix::io::Errno::NOENT | rustix::io::Errno::LOOP) => return Ok(None),
            file => file?,
        };
        // The entry may have been exchanged meanwhile. Only by name does a count of one link prove that it is the only one.
        let opened = fstat(&file)?;
        let is_same = |named: Stat| (named.st_dev, named.st_ino) == (opened.st_dev, opened.st_ino);
        Ok(self.stat(&name).is_some_and(is_same).then(|| file.into()))
    }

    fn stat(&self, name: &str) -> Option<Stat> {
        let stat = statat(&self.0, name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
        (FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile && stat.st_nlink == 1).then_some(stat)
    }
}
