//! Asks the other nodes of a routed pool whether they can serve its addresses, and answers their questions. See
//! [`failover::routed`].

use crate::plan::Plan;
use failover::Fitness;
use failover::routed::{Message, PORT, Substitutes};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;
use tokio::time::Instant;

/// Per tick. A flood then overflows the socket, and cannot occupy the agent.
const READS_MAX: usize = 1024;

pub struct SubstituteSearch {
    own: IpAddr,
    /// Open only while the node has routed addresses. It does not block.
    socket: Option<UdpSocket>,
    has_failed: bool,
    substitutes: Substitutes,
    started: Instant,
}

impl SubstituteSearch {
    /// `withdrawn` has the addresses that an earlier agent has left to other nodes.
    pub fn new(own: IpAddr, withdrawn: &BTreeSet<IpAddr>) -> Self {
        let mut substitutes = Substitutes::default();
        for address in withdrawn {
            substitutes.resume_withdrawal(Duration::ZERO, *address);
        }
        Self { own, socket: None, has_failed: false, substitutes, started: Instant::now() }
    }

    /// Asks about the addresses that this node serves badly. Returns the ones that it should leave to others.
    pub fn check(&mut self, plan: &Plan, addresses: &BTreeMap<IpAddr, Fitness>) -> BTreeSet<IpAddr> {
        self.keep_open(!addresses.is_empty());
        self.substitutes.begin_round(self.started.elapsed());
        let mut withdrawn = BTreeSet::new();
        for (&address, &fitness) in addresses.iter().filter(|(_, fitness)| **fitness != Fitness::Ready) {
            if self.substitutes.should_withdraw(address, fitness) {
                withdrawn.insert(address);
            }
            let Some(socket) = &self.socket else { continue };
            let question = Message { is_answer: false, cluster: plan.cluster, address, fitness }.encode();
            for peer in self.substitutes.to_ask(address, plan.peers_for(address)) {
                // A failure counts as a lost question.
                let _ = socket.send_to(&question, (peer, PORT));
            }
        }
        withdrawn
    }

    /// Reads answers and questions about the addresses that this node could announce.
    pub fn receive(&mut self, plan: &Plan, addresses: &BTreeMap<IpAddr, Fitness>) {
        let Some(socket) = &self.socket else { return };
        let mut datagram = [0; 64];
        for _ in 0..READS_MAX {
            let Ok((length, from)) = socket.recv_from(&mut datagram) else { return };
            let message = Message::decode(&datagram[..length]).filter(|message| message.cluster == plan.cluster);
            let Some(message) = message else { continue };
            let Some(&fitness) = addresses.get(&message.address) else { continue };
            if message.is_answer && plan.peers_for(message.address).contains(&from.ip()) {
                self.substitutes.on_answer(self.started.elapsed(), from.ip(), message, fitness);
            } else if !message.is_answer && fitness != message.fitness {
                let _ = socket.send_to(&Message { is_answer: true, fitness, ..message }.encode(), from);
            }
        }
    }

    pub fn hears_ready_node(&self) -> bool {
        self.substitutes.hears_ready_node()
    }

    fn keep_open(&mut self, is_needed: bool) {
        if !is_needed {
            self.socket = None;
        } else if self.socket.is_none() {
            let opened = open_socket(self.own);
            if let (Err(error), false) = (&opened, self.has_failed) {
                tracing::warn!(%error, "failed to bind UDP port {PORT}; this node keeps its routes if it loses the servers");
            }
            self.has_failed = opened.is_err();
            self.socket = opened.ok();
        }
    }
}

fn open_socket(own: IpAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((own, PORT))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}
