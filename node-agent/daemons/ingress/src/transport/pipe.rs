//! Moves data between two sockets without copying it (splice(2)).

use crate::log_failure;
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};
use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// The most that is read ahead for a slow receiver.
const PIPE_BYTES: usize = 1 << 20;
/// Pipes per thread. When slow receivers hold all of them, other data is copied.
const PIPES_MAX: usize = 64;
const SPARE_PIPES_MAX: usize = 16;

thread_local! {
    static SPARE: RefCell<Vec<(OwnedFd, OwnedFd)>> = const { RefCell::new(Vec::new()) };
    static IN_USE: Cell<usize> = const { Cell::new(0) };
}

pub struct Pipe {
    /// The ends for reading and writing; `None` only while it is dropped.
    ends: Option<(OwnedFd, OwnedFd)>,
    length: usize,
}

impl Pipe {
    /// Takes an empty pipe. Returns `None` if the thread has too many in use, or none can be opened.
    pub fn take() -> Option<Self> {
        let ends = match SPARE.with_borrow_mut(Vec::pop) {
            Some(ends) => ends,
            None if IN_USE.get() < PIPES_MAX => open()?,
            None => return None,
        };
        IN_USE.set(IN_USE.get() + 1);
        Some(Self { ends: Some(ends), length: 0 })
    }

    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Fills the empty pipe with at most `limit` bytes. Returns their number, or 0 at the end of the stream.
    pub(super) fn fill(&mut self, from: impl AsFd, limit: u64) -> io::Result<usize> {
        let (_, input) = self.ends.as_ref().ok_or(io::ErrorKind::BrokenPipe)?;
        self.length = splice(from, None, input, None, limit.min(PIPE_BYTES as u64) as usize, SpliceFlags::NONBLOCK)?;
        Ok(self.length)
    }

    pub(super) fn drain(&mut self, to: impl AsFd) -> io::Result<()> {
        let (output, _) = self.ends.as_ref().ok_or(io::ErrorKind::BrokenPipe)?;
        match splice(output, None, to, None, self.length, SpliceFlags::NONBLOCK)? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            moved => self.length -= moved,
        }
        Ok(())
    }
}

fn open() -> Option<(OwnedFd, OwnedFd)> {
    let ends = match pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK) {
        Ok(ends) => ends,
        Err(errno) => {
            log_failure!("failed to open a pipe; copying instead of splicing: {errno}");
            return None;
        }
    };
    // If the size cannot be raised, splicing only takes more system calls.
    let _ = fcntl_setpipe_size(&ends.0, PIPE_BYTES);
    Some(ends)
}

impl Drop for Pipe {
    /// A pipe that still holds data is closed instead of reused, so that no other connection gets that data.
    fn drop(&mut self) {
        IN_USE.set(IN_USE.get() - 1);
        let ends = self.ends.take().filter(|_| self.length == 0);
        let _ = SPARE.try_with(|spare| {
            let mut spare = spare.borrow_mut();
            if spare.len() < SPARE_PIPES_MAX {
                spare.extend(ends);
            }
        });
    }
}
