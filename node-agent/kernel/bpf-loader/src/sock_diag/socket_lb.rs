//! Lists the TCP connections that the socket hooks have translated, with their traffic so far. Their packets pass no
//! program that counts them, and `socket_stats` counts a connection only when it has ended.

use std::{
    collections::BTreeMap,
    io,
    mem::offset_of,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::{AsRawFd, OwnedFd},
    path::Path,
};

use abi::{Backend, BackendCounters, Be16, Be32, Ip6, PROTO_TCP, Peer, Peers};

use netlink_message::{DUMP, NESTED, REQUEST, attribute, find, message};

use crate::{
    FlowPhase, InterfaceError,
    netdev::in_netns,
    sock_diag::{
        AF_INET, AF_INET6, DIAG_MSG_LEN, REQ_SK_BPF_STORAGES, REQ_STORAGE_MAP_FD, SOCK_DIAG_BY_FAMILY, SOCKID_LEN,
        STORAGE, STORAGE_VALUE, STORAGES, exchange, open_sock_diag,
    },
};

/// `INET_DIAG_INFO`: the attribute with `struct tcp_info` (linux/tcp.h), and the bit that asks for it.
const INFO: u16 = 2;
const REQUEST_INFO: u8 = 1 << (INFO - 1);

// include/net/tcp_states.h
const ESTABLISHED: u8 = 1;
const SYN_SENT: u8 = 2;
/// Excludes closed connections, which are already counted.
const STATES: u32 = 1 << ESTABLISHED | 1 << SYN_SENT | 1 << 4 | 1 << 5 | 1 << 8 | 1 << 9 | 1 << 11;

/// Reads sockets, independently of the data path and its thread.
#[derive(Debug)]
pub struct SocketLbConnections {
    pub(crate) peers: OwnedFd,
    pub(crate) backends: BTreeMap<u32, Backend>,
}

/// A TCP connection of a process in the overlay to a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SocketLbConnection {
    pub client: SocketAddr,
    /// The original destination; for an IPv6 one, its IPv4 key.
    pub original_dst: Ipv4Addr,
    pub original_dst_port: u16,
    pub backend: SocketAddr,
    pub phase: FlowPhase,
    /// Bytes of payload that arrived at the backend, and that came from it.
    pub sent: u64,
    pub received: u64,
    /// Milliseconds since either side has last sent something.
    pub idle_ms: u32,
    /// The id of the backend, and what will be added to its counters when the connection ends. `None` if the connection
    /// will not be counted, because an older release translated it.
    pub uncounted: Option<(u32, BackendCounters)>,
}

impl SocketLbConnections {
    /// The connections from a network namespace, in no order.
    pub fn list(&self, netns: &Path) -> Result<Vec<SocketLbConnection>, InterfaceError> {
        in_netns(netns, || self.list_here())?.map_err(InterfaceError::Sockets)
    }

    fn list_here(&self) -> io::Result<Vec<SocketLbConnection>> {
        let diag = open_sock_diag()?;
        let mut found = Vec::new();
        let attributes = attribute(
            REQ_SK_BPF_STORAGES | NESTED,
            &attribute(REQ_STORAGE_MAP_FD, &self.peers.as_raw_fd().to_ne_bytes()),
        );
        for family in [AF_INET, AF_INET6] {
            let kind = [family, PROTO_TCP, REQUEST_INFO, 0];
            let request = message(
                SOCK_DIAG_BY_FAMILY,
                REQUEST | DUMP,
                &[&kind, &STATES.to_ne_bytes(), &[0; SOCKID_LEN], &attributes],
            );
            exchange(&diag, &request, |socket| found.extend(read(socket, &self.backends)))?;
        }
        Ok(found)
    }
}

/// Reads an `inet_diag_msg` with its attributes. `None` if the socket's peer is not the result of a translation.
fn read(socket: &[u8], backends: &BTreeMap<u32, Backend>) -> Option<SocketLbConnection> {
    let attributes = socket.get(DIAG_MSG_LEN..)?;
    let storage = find(find(find(attributes, STORAGES)?, STORAGE)?, STORAGE_VALUE)?;
    let local = endpoint(socket, 4, 8)?;
    let remote = endpoint(socket, 6, 24)?;
    let names = ipv4_keys(remote.ip());
    let peer = peers(storage).find(|peer| names.contains(&peer.backend) && peer.backend_port.get() == remote.port())?;
    let next = u32::from_ne_bytes(chunk(storage, offset_of!(Peers, next))?);
    let id = Peers { next, ..Peers::default() }.backend_id();
    let is_known = backends.get(&id).is_some_and(|backend| backend.is_at(peer.backend, peer.backend_port));

    let info = find(attributes, INFO)?;
    let [acked, received] = [120, 128].map(|at| chunk(info, at).map(u64::from_ne_bytes));
    let [last_sent, last_received, segments] = [44, 52, 136].map(|at| chunk(info, at).map(u32::from_ne_bytes));
    let counted = BackendCounters::of_connection(segments?, acked?);
    Some(SocketLbConnection {
        client: local,
        original_dst: peer.original_dst.into(),
        original_dst_port: peer.original_dst_port.get(),
        backend: remote,
        phase: phase(*socket.get(1)?),
        sent: counted.bytes,
        received: received?,
        idle_ms: last_sent?.min(last_received?),
        uncounted: is_known.then_some((id, counted)),
    })
}

fn phase(state: u8) -> FlowPhase {
    match state {
        ESTABLISHED => FlowPhase::Open,
        SYN_SENT => FlowPhase::Opening,
        _ => FlowPhase::Closing,
    }
}

/// One end of a socket, by the offsets of its port and address.
fn endpoint(socket: &[u8], port: usize, address: usize) -> Option<SocketAddr> {
    let ip = match *socket.first()? {
        AF_INET6 => IpAddr::V6(Ipv6Addr::from(chunk::<16>(socket, address)?)).to_canonical(),
        _ => IpAddr::V4(Ipv4Addr::from(chunk::<4>(socket, address)?)),
    };
    Some(SocketAddr::new(ip, u16::from_be_bytes(chunk(socket, port)?)))
}

/// The IPv4 addresses by which a backend at this address may be known.
fn ipv4_keys(ip: IpAddr) -> [Be32; 2] {
    match ip {
        IpAddr::V4(ip) => [ip.into(); 2],
        IpAddr::V6(ip) => Ip6::from(ip).ipv4_keys(),
    }
}

/// The reverse NAT entries in a socket's storage.
fn peers(storage: &[u8]) -> impl Iterator<Item = Peer> + '_ {
    const { assert!(offset_of!(Peers, peers) == 0) };
    storage.as_chunks::<{ size_of::<Peer>() }>().0.iter().take(4).filter_map(|peer| {
        Some(Peer {
            original_dst: Be32::from_bytes(chunk(peer, offset_of!(Peer, original_dst))?),
            backend: Be32::from_bytes(chunk(peer, offset_of!(Peer, backend))?),
            original_dst_port: Be16::from_bytes(chunk(peer, offset_of!(Peer, original_dst_port))?),
            backend_port: Be16::from_bytes(chunk(peer, offset_of!(Peer, backend_port))?),
        })
    })
}

fn chunk<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}
