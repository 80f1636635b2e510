//! Tells peers the node's further addresses, so that they can fence the programs that connect from those.

use avoidance::{Action, Body, Fencer};
use model::{NodeId, RoutedNode, RoutingSnapshot};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};

const INTERVAL_TICKS: usize = 20;
const PEERS_PER_ROUND: usize = 32;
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

        let further = match further_addresses(own) {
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
            let mut sources: Vec<Ipv4Addr> = further.iter().copied().take(ADDRESSES_MAX).collect();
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

/// The machine's addresses that peers do not know from the routing.
fn further_addresses(own: &RoutedNode) -> nix::Result<Vec<Ipv4Addr>> {
    let mut addresses = Vec::new();
    for entry in nix::ifaddrs::getifaddrs()? {
        let Some(address) = entry.address.and_then(|address| Some(address.as_sockaddr_in()?.ip())) else { continue };
        let is_known = address == own.address || own.blocks.iter().any(|block| block.contains(&IpAddr::V4(address)));
        if !is_known && !address.is_loopback() && !address.is_link_local() && !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    Ok(addresses)
}

/// `None` without a route. Connecting a UDP socket sends nothing.
fn source_for(peer: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((peer, agent_core::datapath::PEER_PORT)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
