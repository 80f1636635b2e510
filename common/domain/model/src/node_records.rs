//! What a node has on its disk from its last session.

use crate::alloc::Allocation;
use crate::routing::RoutingSnapshot;

/// A node shows these to the servers that replace lost ones, whose snapshot may be older.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct NodeRecords {
    /// Each as the servers last sent it, with the state that the node last reported.
    pub allocs: Vec<Allocation>,
    /// `None` if the node has not saved any, or the file is damaged.
    pub routing: Option<RoutingSnapshot>,
}
