//! A copy of what has been sent of a request's body, so that another instance can get it too.

use bytes::Bytes;
use http_codec::Framing;
use std::cell::RefCell;

/// A request with a larger body is not sent again.
const RECORDED_BYTES_MAX: usize = 64 << 10;

/// The default records nothing.
#[derive(Default)]
pub struct Replay(RefCell<Option<Vec<u8>>>);

impl Replay {
    /// Records a body, unless it is empty or known to be too large.
    pub fn of(framing: Framing) -> Self {
        let is_too_large = matches!(framing, Framing::Length(length) if length > RECORDED_BYTES_MAX as u64);
        Self(RefCell::new((!framing.is_empty() && !is_too_large).then(Vec::new)))
    }

    /// Whether it has all that has been taken from the source.
    #[inline]
    pub fn is_recording(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Whether a request with this framing can be sent again from its start.
    pub fn can_resend(&self, framing: Framing) -> bool {
        framing.is_empty() || self.is_recording()
    }

    pub fn stop(&self) {
        self.0.take();
    }

    pub(super) fn record(&self, data: &[u8]) {
        let mut recorded = self.0.borrow_mut();
        match &mut *recorded {
            Some(bytes) if bytes.len() + data.len() <= RECORDED_BYTES_MAX => bytes.extend_from_slice(data),
            _ => *recorded = None,
        }
    }

    pub(super) fn recorded(&self) -> Bytes {
        Bytes::copy_from_slice(self.0.borrow().as_deref().unwrap_or_default())
    }
}
