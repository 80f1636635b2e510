//! Copies the resources that nodes are short of from their heartbeats to the catalog.

use cluster_state::Command;
use model::Node;
use server_core::raft::Replica;
use server_nodes::sessions::Sessions;
use std::time::Duration;

const TICK: Duration = Duration::from_secs(1);

pub(super) async fn run(replica: &Replica, sessions: &Sessions) {
    loop {
        tokio::time::sleep(TICK).await;
        let catalog = replica.snapshot();

        let nodes: Vec<&Node> = catalog.nodes().iter().map(AsRef::as_ref).collect();
        let changes = liveness::pressure_changes(&nodes, &sessions.pressure());
        if changes.is_empty() {
            continue;
        }

        for (node, pressure) in &changes {
            tracing::info!(%node, low_on = ?pressure.kinds, blocks_placements = pressure.blocks_placements, "node pressure changed");
        }
        if let Err(error) = replica.propose(Command::SetNodePressure(changes)).await {
            tracing::warn!(%error, "failed to record node pressure; will retry");
        }
    }
}
