//! Moves data between two sockets without copying it (splice(2)).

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
    /// An empty pipe, if one is to be had.
    pub fn take() -> Option<Self> {
        let ends = SPARE.with_borrow_mut(Vec::pop).or_else(|| (IN_USE.get() < PIPES_MAX).then(open)?)?;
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
    let ends = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK).ok()?;
    // A smaller pipe only needs more calls.
    let _ = fcntl_setpipe_size(&ends.0, PIPE_BYTES);
    Some(ends)
}

impl Drop for Pipe {
    /// A pipe with data in it is closed, so that no other connection gets that.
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
