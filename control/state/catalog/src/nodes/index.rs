//! Which node has which name, address and address blocks. With this index, a registering node need
//! not be compared with every other node.

use crate::cluster::BLOCK_PREFIX;
use crate::features::NETWORKS_LEVEL;
use cluster_state::Refusal;
use imbl::{OrdMap, OrdSet};
use ipnet::{IpNet, Ipv4Net};
use model::routing::limits::NODES_MAX;
use model::{Node, NodeId, NodeStatus};
use std::net::{IpAddr, Ipv4Addr};

/// Derived from the nodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeIndex {
    /// Names of nodes that are not down.
    names: OrdMap<String, NodeId>,
    /// Addresses of those of them that have address blocks, with their networks.
    addresses: OrdMap<(IpAddr, String), NodeId>,
    blocks: OrdSet<IpNet>,
    /// The nodes that are configured as gateways, whatever their status.
    gateways: OrdSet<NodeId>,
    /// All blocks below this address are taken.
    free_from: u32,
}

impl NodeIndex {
    pub(crate) fn insert(&mut self, node: &Node) {
        if node.status != NodeStatus::Down {
            self.names.insert(node.name.clone(), node.id);
            if !node.blocks.is_empty() {
                self.addresses.insert(endpoint(node), node.id);
            }
        }
        self.blocks.extend(node.blocks.iter().copied());
        if node.gateway().is_some() {
            self.gateways.insert(node.id);
        }
    }

    pub(crate) fn remove(&mut self, node: &Node) {
        // While the node was down, another one may have taken its name or address.
        if self.names.get(&node.name) == Some(&node.id) {
            self.names.remove(&node.name);
        }
        if self.addresses.get(&endpoint(node)) == Some(&node.id) {
            self.addresses.remove(&endpoint(node));
        }
        self.gateways.remove(&node.id);
        for block in &node.blocks {
            self.blocks.remove(block);
            if let IpNet::V4(block) = block {
                self.free_from = self.free_from.min(block.network().into());
            }
        }
    }

    pub(crate) fn has_block(&self, block: &IpNet) -> bool {
        self.blocks.contains(block)
    }

    pub(crate) fn has_gateways(&self) -> bool {
        !self.gateways.is_empty()
    }

    /// The node with this name, among those that are not down.
    pub(crate) fn named(&self, name: &str) -> Option<NodeId> {
        self.names.get(name).copied()
    }

    /// Checks that no other node that is not down has the same name or address. Names are used for
    /// DNS, addresses as tunnel endpoints, so nodes without address blocks may share theirs, and so may nodes of
    /// different networks.
    pub(crate) fn check(&self, node: &Node, feature_level: u32) -> Result<(), Refusal> {
        self.check_new(node, !node.blocks.is_empty(), feature_level)
    }

    /// Like [`Self::check`], for a node that has not got its blocks yet.
    pub(crate) fn check_new(&self, node: &Node, is_in_overlay: bool, feature_level: u32) -> Result<(), Refusal> {
        let by_another = |holder: Option<&NodeId>| holder.is_some_and(|id| *id != node.id);
        if by_another(self.names.get(&node.name)) {
            return Err(Refusal::NameTaken { name: node.name.clone() });
        }

        // The entries of one address are adjacent, with one for each network.
        let from_address = self.addresses.range((node.address, String::new())..);
        let mut holders = from_address.take_while(|((address, _), _)| *address == node.address);
        let is_same_network = |network: &str| feature_level < NETWORKS_LEVEL || network == node.network();
        if is_in_overlay && holders.any(|((_, network), id)| is_same_network(network) && *id != node.id) {
            return Err(Refusal::AddressTaken { address: node.address });
        }
        Ok(())
    }

    /// Checks that the nodes' kernel tables have room for this one. A node that is not down has its place already.
    pub(crate) fn check_room(&self, existing: Option<&Node>) -> Result<(), Refusal> {
        let has_place = existing.is_some_and(|node| self.addresses.get(&endpoint(node)) == Some(&node.id));
        if has_place || self.addresses.len() < NODES_MAX {
            return Ok(());
        }
        Err(Refusal::TooManyNodes { max: NODES_MAX as u32 })
    }

    pub(crate) fn is_half_allocated(&self, range: Ipv4Net) -> bool {
        let all = 1_usize << BLOCK_PREFIX.saturating_sub(range.prefix_len());
        self.blocks.len() >= all / 2
    }

    /// Finds the lowest block of the range that no node holds.
    pub(crate) fn free_block(&mut self, range: Ipv4Net) -> Result<IpNet, Refusal> {
        let first = self.free_from.max(range.network().into());
        let last = u32::from(range.broadcast());
        for start in (first..=last).step_by(1 << (32 - BLOCK_PREFIX)) {
            let Ok(block) = Ipv4Net::new(Ipv4Addr::from(start), BLOCK_PREFIX).map(IpNet::V4) else { continue };
            if !self.blocks.contains(&block) {
                self.free_from = start;
                return Ok(block);
            }
        }
        Err(Refusal::AddressesExhausted { range: range.to_string() })
    }
}

fn endpoint(node: &Node) -> (IpAddr, String) {
    (node.address, node.network().to_owned())
}
