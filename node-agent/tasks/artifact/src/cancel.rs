//! Stops the thread that verifies and unpacks a download when its fetch times out or is dropped.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Cancels its tokens when it is dropped.
#[derive(Default)]
pub struct CancelOnDrop(CancelToken);

#[derive(Clone, Default)]
pub struct CancelToken(Arc<AtomicBool>);

/// A reader that fails after cancellation.
pub struct Cancellable<R>(R, CancelToken);

impl CancelOnDrop {
    pub fn token(&self) -> CancelToken {
        self.0.clone()
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.0.store(true, Ordering::Relaxed);
    }
}

impl CancelToken {
    pub fn check(&self) -> io::Result<()> {
        if self.0.load(Ordering::Relaxed) { Err(io::Error::other("the fetch was cancelled")) } else { Ok(()) }
    }

    pub fn guard<R: Read>(&self, from: R) -> Cancellable<R> {
        Cancellable(from, self.clone())
    }
}

impl<R: Read> Read for Cancellable<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.1.check()?;
        self.0.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_fails_once_the_owner_is_gone() {
        let owner = CancelOnDrop::default();
        let mut endless = owner.token().guard(io::repeat(0));
        assert_eq!(endless.read(&mut [0; 4]).unwrap(), 4);
        drop(owner);
        assert!(endless.read(&mut [0; 4]).is_err());
    }
}
