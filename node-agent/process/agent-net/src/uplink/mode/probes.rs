//! Sends the probes that test native XDP, and reads their answers, without ever blocking.
//! `ebpf/programs/src/uplink/proof.rs` shows the way of the one that is wrapped.

use super::choice::Answers;
use agent_core::cluster::probes::{PROBE_BYTES, datagram, parse_answer};
use agent_core::datapath::{TUNNEL_OVERHEAD, TUNNEL_PORT};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use std::io;
use std::net::{IpAddr, UdpSocket};

/// How many probes of each size show that the peer and the network work.
pub const PLAIN_PROBES: u32 = 4;
const PLAIN_NONCE: u64 = 1;
/// The number that the program gives the probe around a wrapped one.
const WRAPPED_NONCE: u64 = 0;
const SMALL_PACKET_BYTES: u32 = 128;
/// IPv4 and UDP.
const HEADER_BYTES: u32 = 28;
const READS_MAX: usize = 256;

/// Each test has its own socket, so that it gets no answers of an earlier one.
#[derive(Debug)]
pub struct ProbeSocket(UdpSocket);

impl ProbeSocket {
    pub fn open(address: IpAddr) -> io::Result<Self> {
        let socket = UdpSocket::bind((address, 0))?;
        socket.set_nonblocking(true)?;
        // Neither fragment a probe, nor believe an earlier ICMP error about the path.
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
        Ok(Self(socket))
    }

    pub fn send_round(&self, peer: IpAddr, mtu: u32) {
        for size in [SMALL_PACKET_BYTES, mtu] {
            self.send(peer, bpf_loader::PROOF_NONCE, size - TUNNEL_OVERHEAD);
            for _ in 0..PLAIN_PROBES {
                self.send(peer, PLAIN_NONCE, size);
            }
        }
    }

    /// The answers since the last call, for small frames and for those of full size.
    pub fn read_round(&self) -> [Answers; 2] {
        let mut nonces = [Vec::new(), Vec::new()];
        // Only a large answer fills the buffer.
        let mut buffer = [0; SMALL_PACKET_BYTES as usize];
        for _ in 0..READS_MAX {
            let Ok((length, from)) = self.0.recv_from(&mut buffer) else { break };
            if from.port() == TUNNEL_PORT {
                nonces[usize::from(length == buffer.len())].extend(parse_answer(&buffer[..length.min(PROBE_BYTES)]));
            }
        }
        nonces.map(|nonces| classify(&nonces))
    }

    /// A probe that cannot be sent counts as lost.
    fn send(&self, peer: IpAddr, nonce: u64, packet_bytes: u32) {
        let mut probe = datagram(nonce).to_vec();
        probe.resize((packet_bytes - HEADER_BYTES) as usize, 0);
        let _ = self.0.send_to(&probe, (peer, TUNNEL_PORT));
    }
}

fn classify(nonces: &[u64]) -> Answers {
    let plain = nonces.iter().filter(|nonce| **nonce == PLAIN_NONCE).count();
    if nonces.contains(&WRAPPED_NONCE) {
        Answers::Wrapped
    } else if plain < PLAIN_PROBES as usize {
        Answers::Incomplete
    } else if nonces.contains(&bpf_loader::PROOF_NONCE) {
        Answers::Unwrapped
    } else {
        Answers::OnlyPlain
    }
}
