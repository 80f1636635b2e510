//! Detects jumps of the wall clock, and asks the other servers whether the new time is correct.

use super::membership::Membership;
use futures::future::join_all;
use model::{ServerId, Timestamp};
use scheduler::clock_agrees_with_majority;
use server_core::clock;
use std::sync::Arc;
use std::time::Duration;

/// How often the wall clock is read at least. A deadline that starts between a jump and the next check expires late.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Reads the clock regularly, so that jumps are detected even while nobody else reads it.
pub(crate) async fn detect_jumps(membership: Arc<Membership>) {
    loop {
        let ahead = membership.clock.read().ahead;
        if ahead.is_unconfirmed() && others_agree(&membership).await {
            membership.clock.mark_corrected(ahead);
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn others_agree(membership: &Membership) -> bool {
    let catalog = membership.replica.snapshot();
    let others: Vec<ServerId> =
        catalog.cluster().servers().map(|server| server.id).filter(|id| *id != membership.replica.id()).collect();
    let hellos = join_all(others.into_iter().map(|id| membership.hello_of(id))).await;
    let clocks: Vec<Timestamp> = hellos.into_iter().flatten().map(|hello| Timestamp(hello.clock)).collect();
    clock_agrees_with_majority(clock::now(), &clocks)
}
