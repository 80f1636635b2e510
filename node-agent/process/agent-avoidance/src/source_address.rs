//! Tells peers the node's further addresses, so that they can fence the programs that connect from those.

use avoidance::{Action, Body, Fencer};
use dataplane::Fences;
use model::{MappedIpv6Prefix, NodeId, RoutedNode, RoutingSnapshot};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};

const INTERVAL_TICKS: usize = 20;
const PEERS_PER_ROUND: usize = 32;
/// Of each family.
const ADDRESSES_MAX: usize = 16;

#[derive(Default)]
pub struct SourceAnnouncer {
    ticks: usize,
    /// The peers that have been looked at in this turn through all of them.
    done: usize,
    /// Peers must also hear that the last address has gone.
    has_announced: bool,
}

impl SourceAnnouncer {
    pub fn on_tick(&mut self, routing: &RoutingSnapshot, own: NodeId, fencer: &mut Fencer) -> Vec<Action> {
        self.ticks = (self.ticks + 1) % INTERVAL_TICKS;
        let Some(own) = routing.nodes.get(own).filter(|_| self.ticks == 0) else { return Vec::new() };
        let peers: Vec<_> = avoidance::peers(routing, own.id).skip(self.done).take(PEERS_PER_ROUND).collect();
        self.done = if peers.len() == PEERS_PER_ROUND { self.done + PEERS_PER_ROUND } else { 0 };
        if peers.is_empty() {
            return Vec::new();
        }

        let further = match further_addresses(own, routing.ipv6_prefix) {
            Ok(further) => further,
            Err(error) => {
                tracing::warn!(%error, "failed to list the node's addresses; will retry");
                return Vec::new();
            }
        };
        // A peer may have the same ones, as on Docker's bridge, and this node must not fence itself.
        fencer.on_sources(own.id, further.clone());

        let mut actions = Vec::new();
        for peer in peers {
            let mut sources = further.clone();
            if let Some(IpAddr::V4(usual)) = source_for(peer.address)
                && usual != own.address
                && !sources.contains(&usual)
            {
                sources.push(usual);
            }
            self.has_announced |= !sources.is_empty();
            if self.has_announced {
                actions.push(Action::Send(peer.id, Body::Sources(sources)));
            }
        }
        actions
    }
}

/// The machine's addresses that peers do not know from the routing, IPv4 first. An IPv6 address is named by its surrogate,
/// as in the kernel's maps.
fn further_addresses(own: &RoutedNode, mapped: Option<MappedIpv6Prefix>) -> nix::Result<Vec<Ipv4Addr>> {
    let mut ipv4 = BTreeSet::new();
    let mut ipv6 = BTreeSet::new();
    for address in nix::ifaddrs::getifaddrs()?.filter_map(|entry| entry.address) {
        if let Some(address) = address.as_sockaddr_in().map(|address| address.ip()) {
            let is_known =
                address == own.address || own.blocks.iter().any(|block| block.contains(&IpAddr::V4(address)));
            if !is_known && !address.is_loopback() && !address.is_link_local() {
                ipv4.insert(address);
            }
        } else if let Some(address) = address.as_sockaddr_in6().map(|address| address.ip()) {
            let is_known = mapped.is_some_and(|prefix| prefix.network().contains(&address));
            if !is_known && !address.is_loopback() && !address.is_unicast_link_local() {
                ipv6.insert(Fences::source_of_ipv6(address));
            }
        }
    }
    Ok(ipv4.into_iter().take(ADDRESSES_MAX).chain(ipv6.into_iter().take(ADDRESSES_MAX)).collect())
}

/// `None` without a route. Connecting a UDP socket sends nothing.
fn source_for(peer: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((peer, agent_core::datapath::PEER_PORT)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
