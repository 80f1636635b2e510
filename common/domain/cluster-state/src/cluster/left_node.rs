//! Nodes that have left the cluster, which Consul's API still lists as members for a while.

use model::{Node, Timestamp};
use std::net::IpAddr;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeftNode {
    pub name: String,
    pub address: IpAddr,
    /// The datacenter and ID under which Consul's API knew the node.
    pub datacenter: String,
    pub consul_id: String,
    pub left_at: Timestamp,
}

impl LeftNode {
    /// How long a node stays listed, as in Consul.
    pub const LISTED_FOR: Duration = Duration::from_secs(24 * 3600);
    /// Beyond this number, the oldest are forgotten early.
    pub const KEPT_MAX: usize = 1024;

    pub fn new(node: &Node, left_at: Timestamp) -> Self {
        Self {
            name: node.name.clone(),
            address: node.address,
            datacenter: node.consul_datacenter().to_owned(),
            consul_id: node.consul_id(),
            left_at,
        }
    }

    pub fn is_listed(&self, now: Timestamp) -> bool {
        now.since(self.left_at) < Self::LISTED_FOR
    }
}
