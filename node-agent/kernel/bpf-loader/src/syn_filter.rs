//! Delays the TCP handshakes of a loopback listener until its owner has decided on them
//! (`ebpf/programs/src/bin/syn.rs`).
//!
//! ```text
//! client ─SYN─> filter ─> SynQueue ─> the owner decides ─> SynResponder ─┬─ the SYN again ─> listener
//!                                                                        └─ a reset ───────> client
//! ```

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    os::fd::{AsFd, AsRawFd, OwnedFd, RawFd},
};

use abi::mesh::{HELD_SYNS, HeldSyn, RELEASED_PRIORITY, SYN_FILTER};
use abi::{Ip6, PROTO_TCP};
use aya::{
    Ebpf, EbpfLoader,
    maps::{MapData, RingBuf},
    programs::SocketFilter,
};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrStorage, sendto, setsockopt, socket,
    sockopt::Priority,
};
use packet::{IPV4, TCP, TCP_ACK, TCP_RST};

use crate::{Aligned, KernelError, error, loading, sys};

pub(crate) static OBJECT: &Aligned<[u8]> = &Aligned(*include_bytes!("../objects/syn.bpf.o"));

const HOP_LIMIT: u8 = 64;

// Offsets in a TCP header.
const SEQUENCE_AT: usize = 4;
const LENGTH_AT: usize = 12;
const CHECKSUM_AT: usize = 16;

/// The loaded filter. One serves any number of listeners, in any network namespace.
pub struct SynFilter(Ebpf);

/// The SYNs that the filter has held. Its descriptor is readable while there are any.
pub struct SynQueue(RingBuf<MapData>);

/// Answers the held SYNs of one listener.
#[derive(Debug)]
pub struct SynResponder {
    /// The listener's socket cookie, as in [`Syn::listener`].
    pub listener: u64,
    /// The cookie of the listener's network namespace.
    pub netns: u64,
    /// It only sends. A raw socket that receives TCP would get a copy of every packet.
    raw_socket: OwnedFd,
}

/// The first packet of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Syn {
    pub listener: u64,
    pub client: SocketAddr,
    pub server: SocketAddr,
    tcp: [u8; 64],
}

impl SynFilter {
    pub fn load() -> Result<(Self, SynQueue), KernelError> {
        let mut object = loading::object("syn", &mut EbpfLoader::new(), &OBJECT.0)?;
        loading::program::<&mut SocketFilter>(&mut object, SYN_FILTER)?;
        let map = object.take_map(HELD_SYNS).ok_or(KernelError::Missing { what: "map", name: HELD_SYNS })?;
        let queue = RingBuf::try_from(map).map_err(error::on_map(HELD_SYNS))?;
        Ok((Self(object), SynQueue(queue)))
    }

    /// From now on, the listener gets only the SYNs that are released.
    pub fn attach(&self, listener: impl AsFd) -> io::Result<()> {
        let program = self.0.program(SYN_FILTER).ok_or(io::ErrorKind::NotFound)?;
        <&SocketFilter>::try_from(program).and_then(|filter| filter.attach(listener)).map_err(io::Error::other)
    }

    /// Lets the listener answer SYNs by itself again.
    pub fn detach(listener: impl AsFd) -> io::Result<()> {
        SocketFilter::detach(listener).map_err(io::Error::other)
    }
}

impl Iterator for SynQueue {
    type Item = Syn;

    /// `None` while the queue is empty.
    fn next(&mut self) -> Option<Syn> {
        loop {
            if let Some(syn) = Syn::parse(&self.0.next()?) {
                return Some(syn);
            }
        }
    }
}

impl AsRawFd for SynQueue {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

impl SynResponder {
    /// Must be called in the listener's network namespace.
    pub fn open(listener: &TcpListener) -> io::Result<Self> {
        let family = if listener.local_addr()?.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let raw_socket = socket(family, SockType::Raw, flags, SockProtocol::Raw)?;
        setsockopt(&raw_socket, Priority, &RELEASED_PRIORITY.cast_signed())?;
        Ok(Self { listener: sys::socket_cookie(listener)?, netns: sys::socket_netns_cookie(listener)?, raw_socket })
    }

    /// Lets the handshake go on. Data that came with the SYN is left out, and the client sends it again.
    pub fn release(&self, syn: &Syn) -> io::Result<()> {
        let length = usize::from(syn.tcp[LENGTH_AT] >> 4) * 4;
        self.send(syn.client.ip(), syn.server.ip(), &syn.tcp[..length])
    }

    /// Makes the client's `connect` fail with "connection refused".
    pub fn refuse(&self, syn: &Syn) -> io::Result<()> {
        let mut reset = Vec::with_capacity(TCP);
        reset.extend(syn.server.port().to_be_bytes());
        reset.extend(syn.client.port().to_be_bytes());
        reset.extend(0_u32.to_be_bytes());
        reset.extend(syn.sequence().wrapping_add(1).to_be_bytes());
        reset.extend([(TCP as u8 / 4) << 4, TCP_RST | TCP_ACK]);
        reset.resize(TCP, 0);
        self.send(syn.server.ip(), syn.client.ip(), &reset)
    }

    fn send(&self, from: IpAddr, to: IpAddr, tcp: &[u8]) -> io::Result<()> {
        let destination = SockaddrStorage::from(SocketAddr::new(to, 0));
        sendto(self.raw_socket.as_raw_fd(), &ip_packet(from, to, tcp), &destination, MsgFlags::empty())?;
        Ok(())
    }
}

impl Syn {
    /// A retransmission has the same sequence number, and a later connection from the same port has another.
    pub fn sequence(&self) -> u32 {
        u32::from_be_bytes(std::array::from_fn(|byte| self.tcp[SEQUENCE_AT + byte]))
    }

    /// Reads a [`HeldSyn`].
    fn parse(record: &[u8]) -> Option<Self> {
        let (listener, rest) = record.split_first_chunk()?;
        let (ip, tcp) = rest.split_first_chunk()?;
        let HeldSyn { listener, ip, tcp } = HeldSyn { listener: *listener, ip: *ip, tcp: *tcp.first_chunk()? };
        let address = |ipv4_at: usize, ipv6_at: usize| match ip[0] >> 4 {
            4 => ip[ipv4_at..].first_chunk().map(|bytes| IpAddr::from(Ipv4Addr::from_octets(*bytes))),
            _ => ip[ipv6_at..].first_chunk().map(|bytes| IpAddr::from(Ipv6Addr::from_octets(*bytes))),
        };
        Some(Self {
            listener: u64::from_ne_bytes(listener),
            client: SocketAddr::new(address(12, 8)?, u16::from_be_bytes([tcp[0], tcp[1]])),
            server: SocketAddr::new(address(16, 24)?, u16::from_be_bytes([tcp[2], tcp[3]])),
            tcp,
        })
    }
}

/// Puts an IP header before a TCP header, and fills in the TCP checksum. The kernel fills in that of IPv4.
fn ip_packet(from: IpAddr, to: IpAddr, tcp: &[u8]) -> Vec<u8> {
    let length = tcp.len() as u8;
    let (mut packet, addresses) = match (from, to) {
        (IpAddr::V4(from), IpAddr::V4(to)) => (
            vec![0x45, 0, 0, IPV4 as u8 + length, 0, 0, 0, 0, HOP_LIMIT, PROTO_TCP, 0, 0],
            [from.octets(), to.octets()].concat(),
        ),
        _ => (
            vec![0x60, 0, 0, 0, 0, length, PROTO_TCP, HOP_LIMIT],
            [Ip6::from(from).to_bytes(), Ip6::from(to).to_bytes()].concat(),
        ),
    };
    let before = &tcp[..CHECKSUM_AT];
    let after = &tcp[CHECKSUM_AT + 2..];
    // The pseudo-headers of both families have the same sum as these parts (RFC 9293, section 3.1).
    let covered = [&addresses[..], &[0, PROTO_TCP, 0, length], before, after].concat();
    let mut sum: u32 = covered.as_chunks().0.iter().map(|word| u32::from(u16::from_be_bytes(*word))).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    packet.extend([&addresses[..], before, &(!(sum as u16)).to_be_bytes(), after].concat());
    packet
}
