//! Ends expired lock sessions and the lock delays of keys.

use crate::raft::replica::ServerState;
use catalog::LockTimers;
use model::Command;
use std::time::Duration;
use tokio::time::Instant;

const TICK: Duration = Duration::from_millis(250);

/// Ends what has expired. Runs while this server leads.
pub(crate) async fn run(member: &ServerState) {
    let (began, mut timers) = (Instant::now(), LockTimers::default());
    loop {
        tokio::time::sleep(TICK).await;
        for change in timers.due(began.elapsed(), &member.snapshot()) {
            if let Err(error) = member.propose(Command::ChangeLock(change)).await {
                tracing::warn!(%error, "what has run out is not ended yet");
            }
        }
    }
}
