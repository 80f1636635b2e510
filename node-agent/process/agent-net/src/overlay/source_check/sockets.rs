//! Sends the probes and receives their answers, without ever blocking.

use super::prober::{BURST_MAX, Path};
use agent_core::cluster::probes;
use agent_core::datapath::TUNNEL_PORT;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::BindToDevice;
use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType, bind, ipproto, socket_with};
use std::io;
use std::iter::from_fn;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};

const IP_HEADER: usize = 20;
const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;
/// Most packets that are read from a socket at once. Allocations can send ICMP to the overlay address, too.
const READS_MAX: usize = 8 * BURST_MAX;

/// This node's end of the paths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    pub uplink: String,
    pub ifindex: u32,
    pub address: Ipv4Addr,
    pub overlay_address: Ipv4Addr,
}

/// The raw sockets are held as `UdpSocket`s for their methods.
#[derive(Debug)]
pub struct Sockets {
    pub origin: Origin,
    /// Takes whole IP packets, and routes them by the address that they are sent to rather than by their header.
    requests: UdpSocket,
    /// Receives all ICMP for the overlay address.
    replies: UdpSocket,
    control: UdpSocket,
}

impl Sockets {
    pub fn open(origin: Origin) -> io::Result<Self> {
        let requests = raw(ipproto::RAW)?;
        let replies = raw(ipproto::ICMP)?;
        setsockopt(&requests, BindToDevice, &origin.uplink.clone().into())?;
        bind(&replies, &SocketAddrV4::new(origin.overlay_address, 0))?;
        let control = UdpSocket::bind((origin.address, 0))?;
        control.set_nonblocking(true)?;
        Ok(Self { origin, requests, replies, control })
    }

    /// Sends a probe and its control. One that cannot be sent counts as lost.
    pub fn send(&self, path: Path, nonce: u64) {
        let request = echo_request(self.origin.overlay_address, path.destination, nonce);
        let _ = self.requests.send_to(&request, (path.node, 0));
        let _ = self.control.send_to(&probes::datagram(nonce), (path.node, TUNNEL_PORT));
    }

    /// Nonces of the probes that were answered.
    pub fn answers(&self) -> impl Iterator<Item = u64> {
        received(&self.replies, echo_reply)
    }

    /// Nonces of the controls that were answered.
    pub fn control_answers(&self) -> impl Iterator<Item = u64> {
        received(&self.control, probes::parse_answer)
    }
}

fn raw(protocol: Protocol) -> io::Result<UdpSocket> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    Ok(socket_with(AddressFamily::INET, SocketType::RAW, flags, Some(protocol))?.into())
}

fn received(socket: &UdpSocket, nonce_of: fn(&[u8]) -> Option<u64>) -> impl Iterator<Item = u64> {
    let mut packet = [0; 64];
    from_fn(move || socket.recv(&mut packet).ok().map(|length| nonce_of(&packet[..length]))).take(READS_MAX).flatten()
}

/// The kernel fills in the length, the id and the checksum of the IP header.
fn echo_request(source: Ipv4Addr, destination: Ipv4Addr, nonce: u64) -> Vec<u8> {
    const HEADER_START: [u8; 12] = [0x45, 0, 0, 0, 0, 0, 0, 0, 64, 1, 0, 0];
    let nonce = nonce.to_be_bytes();
    // The id stays the same for long, so that connection tracking needs few entries.
    let mut icmp = [&[ECHO_REQUEST, 0, 0, 0], &nonce[..2], &nonce[6..], &nonce[..]].concat();
    let sum: u32 = icmp.as_chunks().0.iter().map(|word| u32::from(u16::from_be_bytes(*word))).sum();
    let sum = (sum & 0xffff) + (sum >> 16);
    icmp[2..4].copy_from_slice(&(!((sum + (sum >> 16)) as u16)).to_be_bytes());
    [&HEADER_START[..], &source.octets(), &destination.octets(), &icmp].concat()
}

/// The nonce, if the IP packet is a reply to [`echo_request`].
fn echo_reply(packet: &[u8]) -> Option<u64> {
    let (header, nonce) = packet.get(IP_HEADER..)?.split_first_chunk::<8>()?;
    nonce.try_into().ok().filter(|_| header[0] == ECHO_REPLY).map(u64::from_be_bytes)
}
