//! What a cluster takes over from a node of the lost cluster that it replaces.

use model::{AllocId, Allocation, NodeId, RoutedNode};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// What a node knows and the restored snapshot lacks. Applying it twice changes nothing more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Adoption {
    pub node_id: NodeId,
    /// The nodes that are newer than the snapshot, or have got address blocks since.
    pub nodes: Vec<RoutedNode>,
    /// The virtual addresses of services that are newer than the snapshot.
    pub vips: BTreeMap<String, IpAddr>,
    /// The services at the addresses from pools that were assigned after the snapshot.
    pub pool_addresses: BTreeMap<IpAddr, BTreeSet<String>>,
    /// The node's allocations that were placed, updated or stopped after the snapshot.
    pub allocs: Vec<Allocation>,
    /// The allocations that the snapshot has on the node, and that are gone from it.
    pub ended: Vec<AllocId>,
}

/// Why the scheduler leaves a job as it is after the loss of all servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecoveryHold {
    /// Its allocations have changed since the snapshot, so nodes that have not joined may run others. This ends by
    /// itself.
    AwaitsNodes,
    /// It waits for a user to submit it. Either its newest version is known only from a node, which must not be able to
    /// start code on other nodes, or it is batch work whose results are lost.
    AwaitsUser,
}

impl Adoption {
    /// Splits off half of the allocations, for a command that is too large. `None` if there are too few.
    pub fn split_off(&mut self) -> Option<Self> {
        if self.allocs.len() < 2 {
            return None;
        }
        Some(Self {
            node_id: self.node_id,
            nodes: Vec::new(),
            vips: BTreeMap::new(),
            pool_addresses: self.pool_addresses.clone(),
            allocs: self.allocs.split_off(self.allocs.len() / 2),
            ended: Vec::new(),
        })
    }
}
