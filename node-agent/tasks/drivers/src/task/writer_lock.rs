//! The lock that keeps an instance and its successor from writing to a share at the same time.
//!
//! The servers cannot tell a dead node from one that is only cut off from them. The share can: a task's supervisor holds a
//! lock there for as long as the task runs, and the file server ends it when the machine dies.
//!
//! Each instance has a range of the lock's file, and each of its allocations one byte of that. An allocation locks its byte
//! for reading, which needs no right to write, and may then start if no other byte of the range is locked.

use model::Allocation;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{F_RDLCK, F_UNLCK, F_WRLCK, O_NOFOLLOW, O_NONBLOCK, SEEK_SET, flock};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

const RANGE_BYTES: i64 = 1 << 28;
const RANGES: i64 = 1 << 34;
const FOLLOW_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterLock {
    /// A file or a directory.
    path: PathBuf,
    byte: i64,
}

/// Holds a lock until it is dropped.
pub(crate) enum KeptLock {
    Directory { _file: File },
    File { _follower: mpsc::Sender<()> },
}

/// Keeps every instance from starting to write, on all nodes, until it is dropped.
pub struct WriterBarrier(File);

impl WriterBarrier {
    pub fn raise(path: &Path) -> io::Result<Self> {
        let file = open(path)?;
        fcntl(&file, FcntlArg::F_OFD_SETLK(&region(F_RDLCK, 0..RANGES * RANGE_BYTES)))?;
        Ok(Self(file))
    }

    /// Whether an instance that has started before still writes.
    pub fn has_writer(&self) -> io::Result<bool> {
        is_locked(&self.0, 0..RANGES * RANGE_BYTES)
    }
}

impl WriterLock {
    pub fn new(path: PathBuf, alloc: &Allocation) -> Self {
        let instance = format!("{}\0{}\0{}", alloc.job_id(), alloc.group, alloc.slot);
        let byte = hash(&instance, RANGES) * RANGE_BYTES + hash(&alloc.id.to_string(), RANGE_BYTES);
        Self { path, byte }
    }

    /// The lock lasts until the file is closed. Any number of processes may hold it for one allocation.
    pub fn hold(&self) -> io::Result<File> {
        let file = open(&self.path)?;
        fcntl(&file, FcntlArg::F_OFD_SETLK(&region(F_RDLCK, self.byte..self.byte + 1)))?;
        Ok(file)
    }

    /// Like [`Self::hold`]. A share gets its file only with its first data, and a task may remove it, so this locks
    /// whichever file has that name.
    pub(crate) fn keep(&self) -> io::Result<KeptLock> {
        if self.path.is_dir() {
            return Ok(KeptLock::Directory { _file: self.hold()? });
        }
        let mut held = match self.hold() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            other => Some(other?),
        };
        let lock = self.clone();
        let (sender, dropped) = mpsc::channel();
        thread::Builder::new().name("writer-lock".to_owned()).spawn(move || {
            while dropped.recv_timeout(FOLLOW_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let own = held.as_ref().and_then(|file| file.metadata().ok());
                let is_new = |found: std::fs::Metadata| own.is_none_or(|own| own.ino() != found.ino());
                // The agent logs why a file cannot be locked, and tells the servers of no such share.
                if lock.path.symlink_metadata().is_ok_and(is_new) {
                    held = lock.hold().ok().or(held);
                }
            }
        })?;
        Ok(KeptLock::File { _follower: sender })
    }

    /// Like [`Self::hold`], unless another allocation of the instance does so. Two that try at once may both fail.
    pub fn acquire(&self) -> io::Result<Option<File>> {
        let file = self.hold()?;
        let start = self.byte - self.byte % RANGE_BYTES;
        let has_rival = is_locked(&file, start..self.byte)? || is_locked(&file, self.byte + 1..start + RANGE_BYTES)?;
        Ok((!has_rival).then_some(file))
    }

    pub fn is_held(&self) -> io::Result<bool> {
        is_locked(&open(&self.path)?, self.byte..self.byte + 1)
    }

    /// Whether any instance on any node writes to the share.
    pub fn is_any_held(path: &Path) -> io::Result<bool> {
        is_locked(&open(path)?, 0..RANGES * RANGE_BYTES)
    }
}

/// Tasks control the directory of a share's file, and may have put a link or a pipe there.
fn open(path: &Path) -> io::Result<File> {
    let flags = if path.is_dir() { 0 } else { O_NOFOLLOW | O_NONBLOCK };
    File::options().read(true).custom_flags(flags).open(path)
}

fn is_locked(file: &File, bytes: Range<i64>) -> io::Result<bool> {
    // To the kernel, a length of zero means the rest of the file.
    if bytes.is_empty() {
        return Ok(false);
    }
    let mut wanted = region(F_WRLCK, bytes);
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut wanted))?;
    Ok(i32::from(wanted.l_type) != F_UNLCK)
}

fn region(kind: i32, bytes: Range<i64>) -> flock {
    flock {
        l_type: kind as i16,
        l_whence: SEEK_SET as i16,
        l_start: bytes.start,
        l_len: bytes.end - bytes.start,
        l_pid: 0,
    }
}

/// Nodes of all releases have to agree on it.
fn hash(text: &str, below: i64) -> i64 {
    let hashed = digest(&SHA256, text.as_bytes());
    hashed.as_ref()[..7].iter().fold(0, |number, byte| (number << 8) | i64::from(*byte)) % below
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{AllocId, EvalId, Job, NodeId, Timestamp};
    use std::sync::Arc;

    fn lock_of(path: &Path, id: u128, slot: u32) -> WriterLock {
        let job = Arc::new(Job::named("db"));
        let eval = EvalId::from_random(1);
        let node = NodeId::from_random(1);
        let alloc = Allocation::pending(AllocId::from_random(id), eval, node, job, "g", Timestamp::NEVER);
        WriterLock::new(path.to_owned(), &Allocation { slot, ..alloc })
    }

    #[test]
    fn a_kept_lock_follows_a_file_that_appears_or_is_replaced() {
        let share = tempfile::tempdir().unwrap();
        let path = share.path().join("file");
        let lock = lock_of(&path, 1, 0);
        let becomes = |wanted: bool| {
            (0..600).any(|_| {
                thread::sleep(Duration::from_millis(50));
                lock.is_held().unwrap() == wanted
            })
        };

        let kept = lock.keep().unwrap();
        for _ in 0..2 {
            tempfile::NamedTempFile::new_in(share.path()).unwrap().persist(&path).unwrap();
            assert!(becomes(true));
        }
        drop(kept);
        assert!(becomes(false));
    }

    #[test]
    fn a_barrier_sees_earlier_writers_and_admits_no_new_one() {
        let share = tempfile::tempdir().unwrap();
        let earlier = lock_of(share.path(), 1, 0).acquire().unwrap();
        let barrier = WriterBarrier::raise(share.path()).unwrap();
        assert!(barrier.has_writer().unwrap());
        drop(earlier);
        assert!(lock_of(share.path(), 2, 1).acquire().unwrap().is_none());
        assert!(!barrier.has_writer().unwrap());
    }

    #[test]
    fn only_another_allocation_of_the_same_instance_has_to_wait() {
        let share = tempfile::tempdir().unwrap();
        let lock = |id, slot| lock_of(share.path(), id, slot);

        let held = lock(1, 0).acquire().unwrap().expect("nobody writes yet");
        assert!(lock(1, 0).acquire().unwrap().is_some(), "another task of the allocation");
        assert!(lock(2, 1).acquire().unwrap().is_some(), "another instance");
        for successor in 2..20 {
            assert!(lock(successor, 0).acquire().unwrap().is_none());
        }
        assert!(lock(1, 0).is_held().unwrap() && WriterLock::is_any_held(share.path()).unwrap());

        drop(held);
        assert!(lock(2, 0).acquire().unwrap().is_some());
    }
}
