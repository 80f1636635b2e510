//! The nodes of a region, as seen from one of them: which are in other networks, and which are gateways.

use ipnet::IpNet;
use model::node::topology::GatewayRole;
use model::{NodeChange, NodeId, NodeStatus, RoutedNodes};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The default is that of a region with one network and no gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Layout {
    /// This node's.
    pub network: String,
    /// The nodes of other networks.
    pub far: BTreeMap<NodeId, FarNode>,
    pub gateways: Vec<Gateway>,
    pub(super) unreachable: BTreeSet<NodeId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FarNode {
    pub network: String,
    /// It may be that of another machine in this network.
    pub address: IpAddr,
    pub blocks: Vec<IpNet>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gateway {
    pub id: NodeId,
    pub network: String,
    pub role: GatewayRole,
    /// Whether other nodes can send traffic to it.
    pub is_up: bool,
}

impl Layout {
    pub(super) fn of(own: NodeId, nodes: &RoutedNodes) -> Self {
        let network = nodes.iter().find(|node| node.id == own).map_or("", |node| node.network());
        let mut layout = Self { network: network.to_owned(), ..Self::default() };
        for node in nodes.iter() {
            // A node that cannot reach its servers goes on working.
            let is_up = node.id == own || node.status.is_reachable() && node.status != NodeStatus::Initializing;
            if let Some(role) = node.gateway() {
                layout.gateways.push(Gateway { id: node.id, network: node.network().to_owned(), role, is_up });
            }
            if node.network() != network {
                let network = node.network().to_owned();
                let blocks = node.blocks.clone();
                layout.far.insert(node.id, FarNode { network, address: node.address, blocks });
            }
            if !is_up {
                layout.unreachable.insert(node.id);
            }
        }
        if layout.far.is_empty() && layout.gateways.is_empty() { Self::default() } else { layout }
    }

    /// Whether a region with one network and no gateway still is one. Reads only the nodes that have changed.
    pub(super) fn stays_default(own: NodeId, older: &RoutedNodes, newer: &RoutedNodes) -> bool {
        let network = older.first().map_or("", |node| node.network());
        NodeChange::between(older, newer).iter().all(|change| match change.new {
            Some(node) => node.network() == network && node.gateway().is_none(),
            None => change.id != own,
        })
    }

    /// Whether any connection may take a gateway, so that every node needs its mesh proxy.
    pub fn has_gateways(&self) -> bool {
        !self.gateways.is_empty()
    }

    /// The gateways of a network that are up.
    pub fn gateways_of<'a>(&'a self, network: &'a str) -> impl Iterator<Item = &'a Gateway> {
        self.gateways.iter().filter(move |gateway| gateway.is_up && gateway.network == network)
    }

    /// The addresses of other networks' allocations.
    pub fn far_blocks(&self) -> impl Iterator<Item = IpNet> {
        self.far.values().flat_map(|node| node.blocks.iter().copied())
    }

    /// Whether this network's gateways can connect with some, given whether each of those advertises an address.
    pub(super) fn reaches(&self, mut advertising: impl Iterator<Item = bool>) -> bool {
        // It is enough that one of the two sides has an address to connect to.
        let own = || self.gateways_of(&self.network);
        let takes_calls = own().any(|gateway| gateway.role.advertise.is_some());
        own().next().is_some() && advertising.any(|advertises| advertises || takes_calls)
    }

    pub fn reaches_network(&self, network: &str) -> bool {
        self.reaches(self.gateways_of(network).map(|gateway| gateway.role.advertise.is_some()))
    }
}
