//! The lock that keeps an instance and its successor from writing to a share at the same time.
//!
//! The servers cannot tell a dead node from one that is only cut off from them. The share can: a task's supervisor holds a
//! lock there for as long as the task runs, and the file server ends it when the machine dies.
//!
//! Each instance has a range of the lock's file, and each of its allocations one byte of that. An allocation locks its byte
//! for reading, which needs no right to write, and may then start if no other byte of the range is locked.

use model::Allocation;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{F_RDLCK, F_UNLCK, F_WRLCK, SEEK_SET, flock};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

const RANGE_BYTES: i64 = 1 << 28;
const RANGES: i64 = 1 << 34;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterLock {
    /// A file or a directory.
    path: PathBuf,
    byte: i64,
}

impl WriterLock {
    pub fn new(path: PathBuf, alloc: &Allocation) -> Self {
        let instance = format!("{}\0{}\0{}", alloc.job_id(), alloc.group, alloc.slot);
        let byte = hash(&instance, RANGES) * RANGE_BYTES + hash(&alloc.id.to_string(), RANGE_BYTES);
        Self { path, byte }
    }

    /// The lock lasts until the file is closed. Any number of processes may hold it for one allocation.
    pub fn hold(&self) -> io::Result<File> {
        let file = File::open(&self.path)?;
        fcntl(&file, FcntlArg::F_OFD_SETLK(&region(F_RDLCK, self.byte..self.byte + 1)))?;
        Ok(file)
    }

    /// Like [`Self::hold`], unless another allocation of the instance does so. Two that try at once may both fail.
    pub fn acquire(&self) -> io::Result<Option<File>> {
        let file = self.hold()?;
        let start = self.byte - self.byte % RANGE_BYTES;
        let has_rival = is_locked(&file, start..self.byte)? || is_locked(&file, self.byte + 1..start + RANGE_BYTES)?;
        Ok((!has_rival).then_some(file))
    }

    pub fn is_held(&self) -> io::Result<bool> {
        is_locked(&File::open(&self.path)?, self.byte..self.byte + 1)
    }

    /// Whether any instance on any node writes to the share.
    pub fn is_any_held(path: &Path) -> io::Result<bool> {
        is_locked(&File::open(path)?, 0..RANGES * RANGE_BYTES)
    }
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

    #[test]
    fn only_another_allocation_of_the_same_instance_has_to_wait() {
        let share = tempfile::tempdir().unwrap();
        let lock = |id, slot| {
            let job = Arc::new(Job::named("db"));
            let eval = EvalId::from_random(1);
            let node = NodeId::from_random(1);
            let alloc = Allocation::pending(AllocId::from_random(id), eval, node, job, "g", Timestamp::NEVER);
            WriterLock::new(share.path().to_owned(), &Allocation { slot, ..alloc })
        };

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
