//! Limits concurrent TLS handshakes. Any host in the cluster's network can start one, and must not be able to lock out
//! clients that have a certificate.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::future::Future;
use tokio::sync::oneshot;

/// The handshakes of one kind of client at one address.
pub struct HandshakeLimit {
    /// The oldest first. Dropping a sender aborts the handshake.
    slots: Mutex<VecDeque<oneshot::Sender<()>>>,
    max: usize,
}

impl HandshakeLimit {
    pub fn new(max: usize) -> Self {
        Self { slots: Mutex::default(), max }
    }

    /// Runs a handshake. `None` if it was evicted by newer ones; legitimate handshakes take milliseconds.
    pub async fn run<T>(&self, handshake: impl Future<Output = T>) -> Option<T> {
        let evicted = self.register();
        tokio::select! {
            done = handshake => Some(done),
            _ = evicted => None,
        }
    }

    fn register(&self) -> oneshot::Receiver<()> {
        let (slot, evicted) = oneshot::channel();
        let mut slots = self.slots.lock();
        if slots.len() >= self.max {
            slots.retain(|slot| !slot.is_closed());
        }
        if slots.len() >= self.max {
            slots.pop_front();
        }
        slots.push_back(slot);
        evicted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};
    use tokio::sync::oneshot::error::TryRecvError;

    const HANDSHAKES_MAX: usize = 512;

    #[tokio::test]
    async fn stalled_handshakes_are_evicted_oldest_first() {
        let handshakes = HandshakeLimit::new(HANDSHAKES_MAX);
        let mut stalled: Vec<_> = (0..HANDSHAKES_MAX).map(|_| handshakes.register()).collect();
        for _ in 0..3 {
            assert_eq!(handshakes.run(ready("shaken")).await, Some("shaken"));
        }
        let gone: Vec<bool> = stalled.iter_mut().map(|one| one.try_recv() == Err(TryRecvError::Closed)).collect();
        assert!(gone[0] && !gone[1..].contains(&true), "only the oldest is evicted");
        let flood = async { (0..HANDSHAKES_MAX).map(|_| handshakes.register()).collect::<Vec<_>>() };
        assert_eq!(tokio::join!(handshakes.run(pending::<()>()), flood).0, None);
    }
}
