//! Buffers from a pool of the thread. A connection holds one only while there is data in it, so an idle connection
//! costs little, and a busy thread keeps using the same few, which are in the processor's cache.

use std::cell::RefCell;
use std::ops::{Deref, DerefMut};

/// Has room for eight TLS records, which then take one system call.
const LARGE_BYTES: usize = 130 << 10;
/// Has room for one.
const SMALL_BYTES: usize = 17 << 10;
/// Connections whose receiver stalls keep their buffers. Beyond this many on a thread, they get small ones.
const LARGE_IN_USE_MAX: usize = 128;
const SPARE_MAX: usize = 8;

thread_local! {
    static POOL: RefCell<Pool> = const { RefCell::new(Pool { large: Vec::new(), small: Vec::new(), large_in_use: 0 }) };
}

/// Is empty until it is acquired, and returns its memory when it is released or dropped.
#[derive(Default)]
pub struct Buffer(Box<[u8]>);

struct Pool {
    large: Vec<Box<[u8]>>,
    small: Vec<Box<[u8]>>,
    large_in_use: usize,
}

impl Buffer {
    /// Gets memory unless it has some. New memory has arbitrary content.
    pub fn acquire(&mut self) {
        if self.0.is_empty() {
            self.0 = POOL.with_borrow_mut(Pool::take);
        }
    }

    pub fn release(&mut self) {
        if !self.0.is_empty() {
            let bytes = std::mem::take(&mut self.0);
            // The pool is gone if the thread is exiting.
            let _ = POOL.try_with(|pool| pool.borrow_mut().put(bytes));
        }
    }
}

impl Pool {
    fn take(&mut self) -> Box<[u8]> {
        let (spare, length) = if self.large_in_use < LARGE_IN_USE_MAX {
            self.large_in_use += 1;
            (&mut self.large, LARGE_BYTES)
        } else {
            (&mut self.small, SMALL_BYTES)
        };
        spare.pop().unwrap_or_else(|| vec![0; length].into_boxed_slice())
    }

    fn put(&mut self, bytes: Box<[u8]>) {
        let spare = if bytes.len() == LARGE_BYTES {
            self.large_in_use = self.large_in_use.saturating_sub(1);
            &mut self.large
        } else {
            &mut self.small
        };
        if spare.len() < SPARE_MAX {
            spare.push(bytes);
        }
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.release();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acquired() -> Buffer {
        let mut buffer = Buffer::default();
        buffer.acquire();
        buffer
    }

    #[test]
    fn stalled_connections_hold_a_bounded_number_of_large_buffers() {
        let mut held: Vec<Buffer> = (0..LARGE_IN_USE_MAX).map(|_| acquired()).collect();
        assert!(held.iter().all(|buffer| buffer.len() == LARGE_BYTES));
        assert_eq!(acquired().len(), SMALL_BYTES);
        held.pop();
        assert_eq!(acquired().len(), LARGE_BYTES);
    }
}
