//! A node as the routing data describes it to other nodes.

use crate::ids::NodeId;
use crate::node::NodeStatus;
use crate::node::consul_node::{DATACENTER_KEY, ID_KEY};
use crate::node::topology::{self, GatewayRole};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU32;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoutedNode {
    pub id: NodeId,
    pub name: String,
    pub datacenter: String,
    pub address: IpAddr,
    pub blocks: Vec<IpNet>,
    pub status: NodeStatus,
    /// The node's meta value `zone`; empty if it has none.
    pub zone: String,
    pub meta: BTreeMap<String, String>,
    /// MTU of the node's uplink. `None` if the node does not report it, or the server does not pass it on.
    pub mtu: Option<NonZeroU32>,
    /// The node is known only from a lost cluster, and is believed to work; see [`crate::AWAITING_REJOIN`].
    pub is_awaited: bool,
    /// The machine's addresses besides `address`, at which its host ports and its tasks may answer too.
    pub further_addresses: Vec<IpAddr>,
}

impl RoutedNode {
    /// Whether the node is a tunnel endpoint and answers probes. Exactly those nodes have address blocks.
    pub fn has_data_path(&self) -> bool {
        !self.blocks.is_empty()
    }

    /// See [`crate::Node::network`].
    pub fn network(&self) -> &str {
        topology::network(&self.meta)
    }

    pub fn gateway(&self) -> Option<GatewayRole> {
        topology::gateway(&self.meta)
    }

    pub fn consul_datacenter(&self) -> &str {
        self.meta.get(DATACENTER_KEY).unwrap_or(&self.datacenter)
    }

    pub fn consul_id(&self) -> String {
        self.meta.get(ID_KEY).cloned().unwrap_or_else(|| self.id.to_string())
    }

    /// The node attribute that [`Self::mtu`] comes from.
    pub const MTU_ATTRIBUTE: &str = "unique.network.mtu";

    /// The node attribute that [`Self::further_addresses`] come from, separated by commas.
    pub const FURTHER_ADDRESSES_ATTRIBUTE: &str = "unique.network.further_addresses";
    /// Each address costs every node an entry for each protected port of the machine.
    pub const FURTHER_ADDRESSES_MAX: usize = 32;

    /// Whether the address is the node's own, or in one of its blocks.
    pub fn owns_address(&self, address: IpAddr) -> bool {
        self.address == address || self.blocks.iter().any(|block| block.contains(&address))
    }

    /// 0 for the same node, 1 for one of the same zone, 2 for others of the same network, and 3 for the rest.
    pub fn distance_to(&self, other: &RoutedNode) -> u8 {
        match self {
            _ if self.id == other.id => 0,
            _ if self.network() != other.network() => 3,
            _ if !self.zone.is_empty() && self.zone == other.zone => 1,
            _ => 2,
        }
    }
}

/// A node's own address in the overlay: the first host address of its first block.
pub fn overlay_address(blocks: &[IpNet]) -> Option<IpAddr> {
    blocks.first()?.hosts().next()
}
