//! Limits how fast instances enter the routing. Every agent receives each of them, and a failed check has to wait for the
//! delta before it. So new instances enter in batches, each after the last has been sent, while failures and removals
//! enter at once.

use super::transfers::Transfers;
use model::routing::limits::pause_between_deltas;
use std::sync::Arc;
use tokio::sync::{Mutex, Semaphore, SemaphorePermit};

/// The instances of a batch, times the agents that receive them. This is about 100 MB.
const ROWS_PER_BATCH: usize = 4_000_000;

pub(crate) struct Admission {
    /// The rows that the current batch still has room for. The semaphore is fair, and wakes all of the next batch at once. If
    /// each woke the next, a busy server would send a delta for every single report.
    room: Semaphore,
    /// Held by the waiter that opens the next batch.
    opener: Mutex<()>,
    deltas: Arc<Transfers>,
}

impl Admission {
    pub(super) fn new(deltas: Arc<Transfers>) -> Self {
        Self { room: Semaphore::new(ROWS_PER_BATCH), opener: Mutex::new(()), deltas }
    }

    /// Admits the instances if that needs no waiting.
    pub fn try_admit(&self, instances: usize, agents: usize) -> bool {
        self.room.try_acquire_many(rows(instances, agents)).map(SemaphorePermit::forget).is_ok()
    }

    pub async fn admit(&self, instances: usize, agents: usize) {
        tokio::select! {
            biased;
            Ok(permit) = self.room.acquire_many(rows(instances, agents)) => permit.forget(),
            () = self.open_batches(agents) => {}
        }
    }

    /// Never ends.
    async fn open_batches(&self, agents: usize) {
        let _opener = self.opener.lock().await;
        loop {
            // By then, the sessions have queued the delta with the last batch.
            tokio::time::sleep(pause_between_deltas(agents)).await;
            self.deltas.queue_served().await;
            self.room.add_permits(ROWS_PER_BATCH);
        }
    }
}

/// A report that is larger than a batch has one to itself.
fn rows(instances: usize, agents: usize) -> u32 {
    (instances * agents).min(ROWS_PER_BATCH) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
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

    #[tokio::test(start_paused = true)]
    async fn the_last_of_a_batch_does_not_wait_for_the_others_to_run() {
        let admission = Admission::new(Arc::default());
        while admission.try_admit(20, 5000) {}
        let mut waiting: Vec<_> = (0..41).map(|_| Box::pin(admission.admit(20, 5000))).collect();
        assert!(waiting.iter_mut().all(|waiter| waiter.now_or_never().is_none()));

        waiting[0].as_mut().await;
        assert!(waiting[39].as_mut().now_or_never().is_some());
        assert!(waiting[40].as_mut().now_or_never().is_none());
    }
}
