//! Limits the bytes that are on their way to agents. Without a limit, thousands of connections would share the leader's
//! network and processor, and each would be too slow for its heartbeats.

use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};

const BYTES_MAX: usize = 32 << 20;
/// So many transfers run at once however large they are.
const AT_ONCE_MIN: usize = 8;
/// An agent that reads slowly keeps its transfer, but then no longer holds up the others.
const TURN_MAX: Duration = Duration::from_secs(5);

pub(super) struct Transfers(Arc<Semaphore>);

/// A place in the queue, and later a turn. Dropping it gives up either.
pub(crate) struct TransferSlot(watch::Receiver<bool>);

impl Default for Transfers {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(BYTES_MAX)))
    }
}

impl Transfers {
    pub fn request(&self, bytes: usize) -> TransferSlot {
        let bytes = bytes.min(BYTES_MAX / AT_ONCE_MIN) as u32;
        let (grant, slot) = watch::channel(false);
        let turns = Arc::clone(&self.0);
        // A task of its own holds the turn, because a session is not polled while its agent does not read.
        tokio::spawn(async move {
            tokio::select! {
                () = grant.closed() => {}
                _turn = turns.acquire_many(bytes) => {
                    grant.send_replace(true);
                    let _ = tokio::time::timeout(TURN_MAX, grant.closed()).await;
                }
            }
        });
        TransferSlot(slot)
    }

    /// Resolves when all who wait now have had their turn begin.
    pub async fn queue_served(&self) {
        // The semaphore is fair, and never closed.
        drop(self.0.acquire().await);
    }
}

impl TransferSlot {
    pub fn is_granted(&self) -> bool {
        *self.0.borrow()
    }

    /// Can be canceled.
    pub async fn granted(&mut self) {
        if self.0.wait_for(|is_granted| *is_granted).await.is_err() {
            std::future::pending().await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::Instant;

    #[tokio::test(start_paused = true)]
    async fn a_turn_ends_with_its_transfer_or_after_a_while() {
        let transfers = Transfers::default();
        let began = Instant::now();
        let mut slots: Vec<TransferSlot> = (0..AT_ONCE_MIN + 2).map(|_| transfers.request(usize::MAX)).collect();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(slots.iter().filter(|slot| slot.is_granted()).count(), AT_ONCE_MIN);

        slots.remove(0);
        slots[AT_ONCE_MIN - 1].granted().await;
        assert_eq!(began.elapsed(), Duration::from_secs(1));
        slots[AT_ONCE_MIN].granted().await;
        assert_eq!(began.elapsed(), TURN_MAX);
    }
}
