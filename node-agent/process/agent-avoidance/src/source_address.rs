//! Tells peers if the kernel reaches them from another address than the node's advertised one, so that they can fence it.

use avoidance::{Action, Body};
use model::{NodeId, RoutingSnapshot};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};

const INTERVAL_TICKS: usize = 20;
const PEERS_PER_ROUND: usize = 32;

#[derive(Default)]
pub struct SourceAnnouncer {
    ticks: usize,
    /// The peers that have been looked at in this turn through all of them.
    done: usize,
}

impl SourceAnnouncer {
    pub fn on_tick(&mut self, routing: &RoutingSnapshot, own: NodeId) -> Vec<Action> {
        self.ticks = (self.ticks + 1) % INTERVAL_TICKS;
        let Some(own) = routing.nodes.get(own).filter(|_| self.ticks == 0) else { return Vec::new() };
        let peers: Vec<_> = avoidance::peers(routing, own.id).skip(self.done).take(PEERS_PER_ROUND).collect();
        self.done = if peers.len() == PEERS_PER_ROUND { self.done + PEERS_PER_ROUND } else { 0 };

        let mut actions = Vec::new();
        for peer in peers {
            if let Some(IpAddr::V4(source)) = source_for(peer.address).filter(|source| *source != own.address) {
                actions.push(Action::Send(peer.id, Body::Source(source)));
            }
        }
        actions
    }
}

/// `None` without a route. Connecting a UDP socket sends nothing.
fn source_for(peer: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((peer, agent_core::datapath::PEER_PORT)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
