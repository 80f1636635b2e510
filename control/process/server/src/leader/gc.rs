//! Garbage collection of ended jobs, evaluations and other records: periodically on the leader, and on request.

use crate::config::Timing;
use catalog::Catalog;
use cluster_state::{Command, Garbage, RestoreStep, Retention};
use model::{ClientStatus, NodeId};
use server_core::auth::workload_identity;
use server_core::clock;
use server_core::raft::{ProposeError, Replica};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of records of each kind that one command removes.
const ROWS_MAX: usize = 4096;

/// Collects garbage periodically. Runs while this server leads.
pub(crate) async fn run(replica: Arc<Replica>, timing: Timing) {
    let mut upload = None;
    loop {
        tokio::time::sleep(timing.garbage_interval).await;

        // The upload of a snapshot has made no progress since the last round, so its sender is gone.
        let newest = replica.snapshot().pending_restore_progress();
        if let Some((restore_id, _)) = upload.filter(|_| upload == newest) {
            let _ = replica.propose(Command::ChunkedRestore(RestoreStep::Abort { restore_id })).await;
        }
        upload = newest;

        workload_identity::remove_unused_keys(&replica).await;
        match collect(&replica, timing.retention).await {
            Ok(0) => {}
            Ok(rows) => tracing::info!(rows, "garbage collection removed records"),
            Err(error) => tracing::warn!(%error, "garbage collection failed; will retry"),
        }
    }
}

/// Removes everything that can be removed, and returns the number of records. Works on any server.
pub async fn collect(replica: &Replica, retention: Retention) -> Result<usize, ProposeError> {
    let mut rows = 0;
    loop {
        let garbage = find_garbage(replica, retention).await;
        if garbage.is_empty() {
            return Ok(rows);
        }
        rows += garbage.len();
        let index = replica.propose(Command::CollectGarbage(Box::new(garbage))).await?.index;
        // A follower's own state may lag behind the leader.
        let mut catalog = replica.catalog().clone();
        let caught_up = catalog.wait_for(|catalog| catalog.index() >= index);
        if tokio::time::timeout(Duration::from_secs(5), caught_up).await.is_err() {
            return Ok(rows);
        }
    }
}

/// Searches for garbage. This scans every record, so it runs on a blocking thread.
async fn find_garbage(replica: &Replica, retention: Retention) -> Garbage {
    let catalog = replica.snapshot();
    let now = clock::now();
    let find = move || {
        let mut garbage = catalog.garbage(now, retention, ROWS_MAX);
        garbage.nodes.retain(|id| !retention.node.is_zero() || !may_still_serve(&catalog, *id));
        garbage
    };
    let found = tokio::task::spawn_blocking(find).await;
    found.unwrap_or_else(|_| Garbage::none(retention))
}

/// Whether nobody could probe the node, and its allocations would go on if its agent returned. A forced collection leaves it.
fn may_still_serve(catalog: &Catalog, id: NodeId) -> bool {
    let is_wanted = |job| catalog.jobs().get(job).is_some_and(|job| !job.stopped);
    liveness::is_unconfirmed(catalog.nodes().status_reason(id))
        && catalog.allocs().of_node(id).any(|alloc| alloc.client == ClientStatus::Lost && is_wanted(alloc.job_id()))
}
