//! Garbage collection of ended jobs, evaluations and other records: periodically on the leader, and on request.

use crate::clock;
use crate::raft::replica::{ProposeError, ServerState};
use model::{Command, Garbage, RestoreStep, Retention};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of records of each kind that one command removes.
const ROWS_MAX: usize = 4096;

/// Collects garbage periodically. Runs while this server leads.
pub(crate) async fn run(member: Arc<ServerState>) {
    let mut draft = None;
    loop {
        tokio::time::sleep(member.timing.garbage_interval).await;
        // The upload of a snapshot has made no progress since the last round, so its sender is gone.
        let newest = member.snapshot().pending_restore_progress();
        if let Some((draft, _)) = draft.filter(|_| draft == newest) {
            let _ = member.propose(Command::ChunkedRestore(RestoreStep::Abort { restore_id: draft })).await;
        }
        draft = newest;
        crate::auth::workload_identity::remove_unused_keys(&member).await;
        match collect(&member, member.timing.retention).await {
            Ok(0) => {}
            Ok(rows) => tracing::info!(rows, "forgot what has ended"),
            Err(error) => tracing::warn!(%error, "could not forget what has ended"),
        }
    }
}

/// Removes everything that can be removed, and returns the number of records. Works on any server.
pub(crate) async fn collect(member: &ServerState, retention: Retention) -> Result<usize, ProposeError> {
    let mut rows = 0;
    loop {
        let garbage = find_garbage(member, retention).await;
        if garbage.is_empty() {
            return Ok(rows);
        }
        rows += garbage.len();
        let index = member.propose(Command::CollectGarbage(Box::new(garbage))).await?.index;
        // A follower's own state may lag behind the leader.
        let mut catalog = member.catalog.clone();
        let caught_up = catalog.wait_for(|catalog| catalog.index() >= index);
        if tokio::time::timeout(Duration::from_secs(5), caught_up).await.is_err() {
            return Ok(rows);
        }
    }
}

/// Searches for garbage. This scans every record, so it runs on a blocking thread.
async fn find_garbage(member: &ServerState, retention: Retention) -> Garbage {
    let (catalog, now) = (member.snapshot(), clock::now());
    let found = tokio::task::spawn_blocking(move || catalog.garbage(now, retention, ROWS_MAX)).await;
    found.unwrap_or_else(|_| Garbage::none(retention))
}
