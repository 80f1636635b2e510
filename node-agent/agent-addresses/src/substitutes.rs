//! Asks the other nodes of a routed pool whether they can serve its addresses, and answers their questions. See
//! [`failover::routed`].

use crate::plan::Plan;
use failover::routed::{Message, PORT, Substitutes};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, UdpSocket};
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
    pub fn new(own: IpAddr) -> Self {
        Self { own, socket: None, has_failed: false, substitutes: Substitutes::default(), started: Instant::now() }
    }

    /// Asks about those of `addresses` that this node serves badly. Returns the ones that it should leave to others.
    pub fn check(
        &mut self,
        plan: &Plan,
        addresses: &BTreeSet<IpAddr>,
        is_impaired: impl Fn(IpAddr) -> bool,
    ) -> BTreeSet<IpAddr> {
        self.keep_open(!addresses.is_empty());
        self.substitutes.begin_round(self.started.elapsed());
        let Some(socket) = &self.socket else { return BTreeSet::new() };
        let impaired: Vec<IpAddr> = addresses.iter().copied().filter(|address| is_impaired(*address)).collect();
        for &address in &impaired {
            let question = Message { is_answer: false, cluster: plan.cluster, address }.encode();
            for peer in self.substitutes.to_ask(address, plan.peers_for(address)) {
                // A failure counts as a lost question.
                let _ = socket.send_to(&question, (peer, PORT));
            }
        }
        impaired.into_iter().filter(|address| self.substitutes.has_substitute(*address)).collect()
    }

    /// Reads answers and questions. `can_substitute` says whether this node announces an address and has the servers.
    pub fn receive(&mut self, plan: &Plan, can_substitute: impl Fn(IpAddr) -> bool) {
        let Some(socket) = &self.socket else { return };
        let mut datagram = [0; 64];
        for _ in 0..READS_MAX {
            let Ok((length, from)) = socket.recv_from(&mut datagram) else { return };
            let message = Message::decode(&datagram[..length]).filter(|message| message.cluster == plan.cluster);
            match message {
                Some(answer) if answer.is_answer && plan.peers_for(answer.address).contains(&from.ip()) => {
                    self.substitutes.on_answer(self.started.elapsed(), answer.address, from.ip());
                }
                Some(question) if !question.is_answer && can_substitute(question.address) => {
                    let _ = socket.send_to(&Message { is_answer: true, ..question }.encode(), from);
                }
                _ => {}
            }
        }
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
