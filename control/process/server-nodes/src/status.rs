//! Changes of a node's status, with the evaluations that they cause.

use catalog::Catalog;
use cluster_state::{Command, EvalTrigger, Refusal};
use futures::future::join_all;
use model::{Node, NodeId, NodeStatus, NodeStatusChange};
use server_core::auth::revocation;
use server_core::raft::{ProposeError, Replica};
use server_core::state::evals;

/// Maximum number of status changes proposed concurrently when many nodes are lost together.
const CONCURRENT_MAX: usize = 64;
/// Maximum number of status changes in one command.
const BATCH_MAX: usize = 1024;

/// Proposes new statuses in batches, because thousands of nodes may be lost at once. The failure detector repeats
/// changes that fail.
pub async fn set_statuses(replica: &Replica, catalog: &Catalog, changes: &[NodeStatusChange]) {
    for batch in changes.chunks(BATCH_MAX) {
        if batch.len() > 1 && !is_too_large(&set_statuses_batched(replica, catalog, batch).await) {
            continue;
        }
        for group in batch.chunks(CONCURRENT_MAX) {
            join_all(group.iter().map(|change| set_status(replica, catalog, change))).await;
        }
    }
}

fn is_too_large(result: &Result<(), ProposeError>) -> bool {
    matches!(result, Err(ProposeError::TooLarge { .. }))
}

async fn set_statuses_batched(
    replica: &Replica,
    catalog: &Catalog,
    changes: &[NodeStatusChange],
) -> Result<(), ProposeError> {
    for change in changes {
        log_change(catalog, change);
    }
    let affected = changes.iter().filter(|change| needs_evals(catalog, change)).map(|change| change.id);
    let evals = evals::for_nodes(catalog, affected, EvalTrigger::NodeUpdate);
    if let Err(error) = replica.propose(Command::SetNodeStatuses { changes: changes.to_vec(), evals }).await {
        tracing::warn!(%error, "failed to update the status of several nodes; will retry");
        return Err(error);
    }
    Ok(())
}

/// Proposes a node's new status, with evaluations for the affected jobs.
async fn set_status(replica: &Replica, catalog: &Catalog, change: &NodeStatusChange) -> Result<(), ProposeError> {
    log_change(catalog, change);
    let evals = if needs_evals(catalog, change) {
        evals::for_node(catalog, change.id, EvalTrigger::NodeUpdate)
    } else {
        Vec::new()
    };
    let NodeStatusChange { id: node_id, epoch, status, reason } = change.clone();
    let command = Command::SetNodeStatusWithReason { node_id, epoch, status, reason, evals };
    if let Err(error) = replica.propose(command).await {
        tracing::warn!(node = %node_id, %error, "failed to update the node's status");
        return Err(error);
    }
    Ok(())
}

/// Whether the jobs on the node have to be evaluated for the change.
fn needs_evals(catalog: &Catalog, change: &NodeStatusChange) -> bool {
    let was = catalog.nodes().get(change.id).map(|node| node.status);
    let was_held = liveness::is_held(catalog.nodes().status_reason(change.id));
    match change.status {
        // Some jobs specify what to do while a node is disconnected, and when it returns.
        NodeStatus::Down | NodeStatus::Disconnected if was != Some(change.status) => true,
        NodeStatus::Disconnected => was_held && !liveness::is_held(&change.reason),
        NodeStatus::Ready | NodeStatus::Suspect => was.is_some_and(|was| !was.is_reachable()),
        NodeStatus::Down | NodeStatus::Initializing => false,
    }
}

fn log_change(catalog: &Catalog, NodeStatusChange { id, status, reason, .. }: &NodeStatusChange) {
    let name = catalog.nodes().get(*id).map(|node| node.name.as_str()).unwrap_or_default();
    tracing::warn!(node = name, %id, status = status.as_str(), reason, "updating node status");
}

/// Replaces the work of nodes of a lost cluster that have not joined this one and for which `is_gone` holds. Returns
/// their ids.
pub async fn give_up_awaited(replica: &Replica, is_gone: impl Fn(&Node) -> bool) -> Result<Vec<NodeId>, ProposeError> {
    let catalog = replica.snapshot();
    let mut changes = Vec::new();
    for node in catalog.nodes().awaiting_rejoin() {
        if is_gone(node) {
            let reason = model::node::NO_LONGER_AWAITED.to_owned();
            changes.push(NodeStatusChange { id: node.id, epoch: node.epoch, status: NodeStatus::Down, reason });
        }
    }

    let mut given_up = Vec::new();
    for batch in changes.chunks(CONCURRENT_MAX) {
        let results = join_all(batch.iter().map(|change| set_status(replica, &catalog, change))).await;
        for (change, result) in batch.iter().zip(results) {
            match result {
                Ok(()) => given_up.push(change.id),
                // The node joined in the meantime.
                Err(ProposeError::Refused(Refusal::EpochStale { .. })) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(given_up)
}

/// Revokes the node permanently: its certificates are neither accepted nor renewed, and its allocations are replaced.
pub async fn revoke(replica: &Replica, id: NodeId) -> Result<(), ProposeError> {
    match replica.propose(Command::CreateToken(revocation::marker(id))).await {
        Ok(_) | Err(ProposeError::Refused(Refusal::TokenExists)) => {}
        Err(error) => return Err(error),
    }
    tracing::warn!(node = %id, "node revoked");
    loop {
        let catalog = replica.snapshot();
        let Some(node) = catalog.nodes().get(id).filter(|node| node.status != NodeStatus::Down) else { return Ok(()) };
        let reason = "its certificate was revoked".to_owned();
        let change = NodeStatusChange { id, epoch: node.epoch, status: NodeStatus::Down, reason };
        match set_status(replica, &catalog, &change).await {
            // If the node's agent has connected in the meantime, the node has a new epoch and must be marked down
            // again.
            Ok(()) | Err(ProposeError::Refused(Refusal::EpochStale { .. })) => {}
            Err(error) => return Err(error),
        }
    }
}
