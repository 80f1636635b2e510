//! Limits how fast instances enter the routing. Every agent receives each of them, and a failed check has to wait for the
//! delta before it. So new instances enter in batches, each after the last has been sent, while failures and removals
//! enter at once.

use super::transfers::Transfers;
use model::routing::limits::pause_between_deltas;
use std::sync::Arc;
use tokio::sync::Mutex;

/// The instances of a batch, times the agents that receive them. This is about 100 MB.
const ROWS_PER_BATCH: usize = 4_000_000;

pub(crate) struct Admission {
    /// Of the current batch. The lock is fair, so those who wait for it are admitted in order.
    rows: Mutex<usize>,
    deltas: Arc<Transfers>,
}

impl Admission {
    pub(super) fn new(deltas: Arc<Transfers>) -> Self {
        Self { rows: Mutex::new(0), deltas }
    }

    /// Admits the instances if that needs no waiting.
    pub fn try_admit(&self, instances: usize, agents: usize) -> bool {
        let Ok(mut rows) = self.rows.try_lock() else { return false };
        let has_room = *rows < ROWS_PER_BATCH;
        if has_room {
            *rows += instances * agents;
        }
        has_room
    }

    pub async fn admit(&self, instances: usize, agents: usize) {
        let mut rows = self.rows.lock().await;
        if *rows >= ROWS_PER_BATCH {
            // By then, the sessions have queued the delta with the last batch.
            tokio::time::sleep(pause_between_deltas(agents)).await;
            self.deltas.queue_served().await;
            *rows = 0;
        }
        *rows += instances * agents;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::time::{Instant, sleep};

    #[tokio::test(start_paused = true)]
    async fn a_batch_waits_until_the_last_one_has_been_sent() {
        let deltas = Arc::new(Transfers::default());
        let admission = Admission::new(Arc::clone(&deltas));
        let admitted = (0..100).filter(|_| admission.try_admit(20, 5000)).count();
        assert_eq!(admitted, 40);

        let began = Instant::now();
        let sending: Vec<_> = (0..100).map(|_| deltas.request(1 << 20)).collect();
        let agents_read = async move {
            sleep(Duration::from_secs(2)).await;
            drop(sending);
        };
        let admitted_after = async {
            admission.admit(20, 5000).await;
            began.elapsed()
        };
        assert_eq!(tokio::join!(agents_read, admitted_after).1, Duration::from_secs(2));
        assert!(admission.try_admit(20, 5000));
    }
}
