//! The contents of the maps that keep nodes with outdated routes away from retired addresses.

use crate::compile::{be32, split_block};
use model::RoutedNode;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};

/// A new flow is refused if its source's generation is below that of its destination.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fences {
    /// This node's addresses that a service has left. Port 0 stands for all.
    pub retired: BTreeMap<SocketAddrV4, u64>,
    /// By [`Self::sources_of`].
    pub stale: BTreeMap<Ipv4Addr, u64>,
}

impl Fences {
    /// The retired addresses at which some node may still expect an instance.
    pub fn contested(&self) -> BTreeSet<SocketAddrV4> {
        let oldest = self.stale.values().copied().min().unwrap_or(u64::MAX);
        self.retired.iter().filter(|(_, generation)| oldest < **generation).map(|(at, _)| *at).collect()
    }

    /// What the kernel knows the flows from an external IPv6 address by.
    pub fn source_of_ipv6(address: Ipv6Addr) -> Ipv4Addr {
        abi::Ip6::from(address).surrogate().into()
    }

    /// The addresses by which the kernel knows a node's flows: its own, and the first of each block.
    pub fn sources_of(node: &RoutedNode) -> impl Iterator<Item = Ipv4Addr> {
        be32(node.address).into_iter().chain(node.blocks.iter().flat_map(split_block)).map(Ipv4Addr::from)
    }
}
