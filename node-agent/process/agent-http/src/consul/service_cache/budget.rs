//! A limit on the memory of cached bodies. A body counts until its last reader has received it.

use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub struct Budget(Arc<Semaphore>);

struct Counted {
    body: Box<[u8]>,
    _permit: OwnedSemaphorePermit,
}

impl Budget {
    pub fn new(bytes: usize) -> Self {
        Self(Arc::new(Semaphore::new(bytes)))
    }

    /// Counts the body and `overhead_bytes` for its key. `None` if they do not fit.
    pub fn keep(&self, body: Vec<u8>, overhead_bytes: usize) -> Option<Bytes> {
        let bytes = u32::try_from(body.len() + overhead_bytes).ok()?;
        let permit = Arc::clone(&self.0).try_acquire_many_owned(bytes).ok()?;
        Some(Bytes::from_owner(Counted { body: body.into(), _permit: permit }))
    }
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}
