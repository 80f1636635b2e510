//! Buffers from a pool of the thread.

use std::cell::RefCell;

const BUFFER_BYTES: usize = 64 << 10;
const SPARE_BUFFERS_MAX: usize = 32;

thread_local! {
    static SPARE: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// Has no memory until it is written to, and returns it when it is released or dropped.
#[derive(Default)]
pub struct Buffer(Vec<u8>);

impl Buffer {
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    #[inline]
    pub fn bytes_mut(&mut self) -> &mut Vec<u8> {
        if !self.has_memory() {
            self.acquire();
        }
        &mut self.0
    }

    fn acquire(&mut self) {
        self.0 = SPARE.with_borrow_mut(Vec::pop).unwrap_or_else(|| Vec::with_capacity(BUFFER_BYTES));
    }

    #[inline]
    pub fn has_memory(&self) -> bool {
        self.0.capacity() > 0
    }

    /// Removes the first bytes, and releases the buffer if that leaves none.
    #[inline]
    pub fn consume(&mut self, length: usize) {
        if length == self.0.len() { self.release() } else { drop(self.0.drain(..length)) }
    }

    /// Discards the content.
    pub fn release(&mut self) {
        let mut bytes = std::mem::take(&mut self.0);
        if bytes.capacity() == BUFFER_BYTES {
            bytes.clear();
            // The pool is gone if the thread is exiting.
            let _ = SPARE.try_with(|spare| {
                let mut spare = spare.borrow_mut();
                if spare.len() < SPARE_BUFFERS_MAX {
                    spare.push(bytes);
                }
            });
        }
    }
}

impl Drop for Buffer {
    #[inline]
    fn drop(&mut self) {
        if self.has_memory() {
            self.release();
        }
    }
}
