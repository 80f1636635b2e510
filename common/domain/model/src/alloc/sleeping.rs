//! What ties a group that is scaled to zero to the node of its last allocation.

use crate::{Allocation, Node, NodeStatus, SCALED_DOWN, VOLUME_MOVING};

impl Allocation {
    /// Whether this was the last allocation of a group that went to zero, and has left its data on its node.
    pub fn is_asleep_with_data(&self) -> bool {
        self.slot == 0
            && self.desired_description == SCALED_DOWN
            && self.task_group().is_some_and(|group| group.scales_to_zero() && group.has_sticky_data())
    }
}

impl Node {
    /// Whether the successor of `last` may be placed here even if the node is ineligible. An instance that had not been
    /// stopped as idle, or for a move of its volume that has failed, would still run here.
    pub fn takes_back(&self, last: &Allocation) -> bool {
        let is_working = self.status == NodeStatus::Ready && self.runs_tasks() && !self.pressure.blocks_placements;
        let wakes = last.is_asleep_with_data() && !self.is_drained();
        last.node_id == self.id && is_working && (wakes || last.desired_description == VOLUME_MOVING)
    }
}
