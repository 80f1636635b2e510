//! Gives nodes the blocks of the allocation range from which their allocations get addresses.

use super::Nodes;
use crate::{ApplyContext, Catalog, Cluster};
use cluster_state::Refusal;
use cluster_state::scheduling::capacity;
use ipnet::IpNet;
use model::{Node, NodeId};
use std::collections::BTreeSet;

/// A node with fewer free addresses than this gets another block, before an allocation has to wait for
/// one.
const FREE_ADDRESSES_MIN: u64 = 16;

impl Catalog {
    /// Gives further address blocks to those of the nodes that run out of addresses.
    pub(crate) fn grow_address_blocks(&mut self, at: ApplyContext, ids: BTreeSet<NodeId>) {
        if self.rules().grows_address_blocks {
            for id in ids {
                // One plan may bring more containers than a block has addresses.
                while self.grow_blocks_of(at, id) && self.rules().attaches_containers {}
            }
        }
    }

    /// Gives the node another address block if it needs one, and returns whether it has got one. Half of the range is
    /// reserved for future nodes.
    fn grow_blocks_of(&mut self, at: ApplyContext, id: NodeId) -> bool {
        let Some(node) = self.nodes.get(id).cloned() else { return false };
        // A node without blocks is not in the overlay, and needs none.
        if node.blocks.is_empty() {
            return false;
        }
        let used = self.allocs.on_node(id).map_or(0, |on_node| {
            let of_containers = if self.rules().attaches_containers { on_node.usage.container_addresses } else { 0 };
            on_node.usage.addresses + of_containers
        });
        if used.saturating_add(FREE_ADDRESSES_MIN) <= capacity::addresses_of(&node) {
            return false;
        }

        let Some(IpNet::V4(range)) = self.cluster.bootstrap_record().map(|bootstrap| bootstrap.alloc_range) else {
            return false;
        };
        if self.nodes.index.is_half_allocated(range) {
            return false;
        }
        let Ok(block) = self.nodes.index.free_block(range) else { return false };
        let blocks = node.blocks.iter().copied().chain([block]).collect();
        self.put_node(at, Node { blocks, ..Node::clone(&node) });
        true
    }
}

impl Nodes {
    pub(super) fn free_block(&mut self, cluster: &Cluster) -> Result<IpNet, Refusal> {
        match cluster.bootstrap_record().map(|bootstrap| bootstrap.alloc_range) {
            Some(IpNet::V4(range)) => self.index.free_block(range),
            _ => Err(Refusal::NotBootstrapped),
        }
    }
}
