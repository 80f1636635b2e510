//! Prepares the state of a server that goes on without the others, whose last changes it may have missed.

use crate::features;
use crate::{ApplyContext, Catalog};
use cluster_state::JobRecord;
use model::node::NO_LONGER_AWAITED;
use model::{AWAITING_REJOIN, Drain, Index, Node, NodeStatus, Timestamp};

impl Catalog {
    /// Continues at `index`, and has every node show its records as after a restore.
    pub fn recover_at(&mut self, index: Index, time: Timestamp) {
        let known = self.index;
        self.advance_indexes_to(index);
        if self.feature_level < features::ADOPTING_RECOVERY {
            return;
        }
        let at = ApplyContext { index, time, feature_level: self.feature_level };
        self.cluster.succeed_own_log(at, known);

        for node in self.nodes.iter().cloned().collect::<Vec<_>>() {
            let (status, reason) = match node.status {
                NodeStatus::Down => (NodeStatus::Down, NO_LONGER_AWAITED),
                NodeStatus::Disconnected => (NodeStatus::Disconnected, AWAITING_REJOIN),
                _ => (NodeStatus::Suspect, AWAITING_REJOIN),
            };
            // This is refused only for a node that is down, and whose name or address another one has taken.
            _ = self.set_node_status(at, node.id, node.epoch, status, reason);
        }

        self.lift_drain_deadlines(at);

        // The lost servers may have made the launches that seem due.
        let periodic = self.jobs.records().filter(|record| record.newest().schedule().is_some());
        for record in periodic.cloned().collect::<Vec<_>>() {
            self.put_job(at, JobRecord { last_launch: time, ..JobRecord::clone(&record) });
        }
    }

    /// The lost servers may have canceled the drain of an awaited node. It goes on, but forces nothing to stop.
    pub(crate) fn lift_drain_deadlines(&mut self, at: ApplyContext) {
        let awaited = self.nodes.iter().filter(|node| self.nodes.status_reason(node.id) == AWAITING_REJOIN);
        for node in awaited.cloned().collect::<Vec<_>>() {
            let Some(drain) = node.drain else { continue };
            let drain = Some(Drain { deadline: Timestamp::NEVER, ..drain });
            self.put_node(at, Node { drain, ..Node::clone(&node) });
        }
    }
}
