//! Ends expired lock sessions and the lock delays of keys.

use catalog::LockTimers;
use cluster_state::Command;
use server_core::raft::Replica;
use std::time::Duration;
use tokio::time::Instant;

const TICK: Duration = Duration::from_millis(250);

/// Proposes each expiry. Runs while this server leads.
pub(crate) async fn run(replica: &Replica) {
    let began = Instant::now();
    let mut timers = LockTimers::default();
    loop {
        tokio::time::sleep(TICK).await;
        for change in timers.due(began.elapsed(), &replica.snapshot()) {
            if let Err(error) = replica.propose(Command::ChangeLock(change)).await {
                tracing::warn!(%error, "failed to expire a lock session or lock delay; will retry");
            }
        }
    }
}
