//! Lists and closes sockets with sock_diag(7). This file closes TCP connections to
//! removed backends.
//!
//! An idle connection would not notice the removal for hours, so the kernel is asked to abort it (`SOCK_DESTROY`). Each
//! translated socket records its backend in its socket storage, which the kernel includes when listing TCP sockets.
//! Sockets that connected to an instance directly are not affected.

pub(crate) mod accepted;
pub(crate) mod closed;
pub(crate) mod ipv6_clients;
pub(crate) mod listeners;
pub(crate) mod socket_lb;
pub(crate) mod udp_reconnect;

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4},
    os::fd::{AsRawFd, OwnedFd},
    path::Path,
};

use abi::{Ip6, PROTO_TCP, Peer, Peers};

use netlink_message::{ACK, DUMP, NESTED, REQUEST, Socket, attribute, exchange, find, message};

use crate::{InterfaceError, netdev::in_netns};

// linux/sock_diag.h
pub(crate) const SOCK_DIAG_BY_FAMILY: u16 = 20;
const DESTROY: u16 = 21;

// linux/inet_diag.h: attributes of requests and responses, and those nested in them.
pub(crate) const REQ_SK_BPF_STORAGES: u16 = 2;
pub(crate) const REQ_STORAGE_MAP_FD: u16 = 1;
pub(crate) const STORAGES: u16 = 20;
const CGROUP_ID: u16 = 21;
pub(crate) const STORAGE: u16 = 1;
pub(crate) const STORAGE_VALUE: u16 = 3;

/// `struct inet_diag_msg`. The four bytes before the socket's identity contain its type.
pub(crate) const DIAG_MSG_LEN: usize = 72;
/// `struct inet_diag_sockid`: ports, addresses, interface, cookie.
pub(crate) const SOCKID_LEN: usize = 48;

pub(crate) const AF_INET: u8 = 2;
pub(crate) const AF_INET6: u8 = 10;
/// States connected, connecting, or waiting for the other side to finish. In all others the process
/// already knows that the connection has ended.
const TCP_STATES: u32 = 1 << 1 | 1 << 2 | 1 << 4 | 1 << 5;

/// Closes sockets, independently of the data path and its thread.
#[derive(Debug)]
pub struct SocketTerminator {
    pub(crate) peers: OwnedFd,
}

impl SocketTerminator {
    /// Closes the sockets in a network namespace that were redirected to one of these backends. Port 0 stands for every
    /// port. Returns the number of closed sockets. The kernel searches its tables of all sockets on the machine, which
    /// takes a millisecond or more.
    pub fn terminate(&self, netns: &Path, gone: &BTreeSet<SocketAddrV4>) -> Result<u32, InterfaceError> {
        in_netns(netns, || terminate_in_current_netns(&self.peers, gone))?.map_err(InterfaceError::Sockets)
    }
}

fn terminate_in_current_netns(peers: &OwnedFd, gone: &BTreeSet<SocketAddrV4>) -> io::Result<u32> {
    let diag = open_sock_diag()?;
    let mut closed = 0;
    let is_gone = |to: &SocketAddrV4| gone.contains(to) || gone.contains(&SocketAddrV4::new(*to.ip(), 0));
    let attributes =
        attribute(REQ_SK_BPF_STORAGES | NESTED, &attribute(REQ_STORAGE_MAP_FD, &peers.as_raw_fd().to_ne_bytes()));
    for family in [AF_INET, AF_INET6] {
        let request = request(
            SOCK_DIAG_BY_FAMILY,
            REQUEST | DUMP,
            [family, PROTO_TCP],
            TCP_STATES,
            &[0; SOCKID_LEN],
            &attributes,
        );
        let mut found = Vec::new();
        exchange(&diag, &request, |socket| found.extend(sockid_if_gone(socket, is_gone)))?;
        for identity in found {
            closed += u32::from(destroy(&diag, [family, PROTO_TCP], &identity)?);
        }
    }
    Ok(closed)
}

/// Closes the TCP connections that processes have opened in the calling thread's network namespace, and that `is_chosen`
/// picks by the id of the process's cgroup and by their peer. An IPv6 peer is given by its last 32 bits, which in the
/// overlay are its IPv4 address. Returns the number of closed sockets.
pub fn close_outgoing(mut is_chosen: impl FnMut(u64, SocketAddrV4) -> bool) -> io::Result<u32> {
    let listening: BTreeSet<u16> = listeners::tcp_listeners()?.iter().map(SocketAddr::port).collect();
    let mut chosen = |socket: &[u8]| {
        let identity: [u8; SOCKID_LEN] = *socket.get(4..)?.first_chunk()?;
        let cgroup = u64::from_ne_bytes(*find(socket.get(DIAG_MSG_LEN..)?, CGROUP_ID)?.first_chunk()?);
        let [ip, _] = ipv4_keys(socket[0], identity.get(20..)?.first_chunk()?);
        let peer = SocketAddrV4::new(ip, u16::from_be_bytes([identity[2], identity[3]]));
        let is_outgoing = !listening.contains(&local_address(socket)?.port());
        (is_outgoing && is_chosen(cgroup, peer)).then_some(identity)
    };
    let diag = open_sock_diag()?;
    let mut closed = 0;
    for family in [AF_INET, AF_INET6] {
        let kind = [family, PROTO_TCP];
        let mut found = Vec::new();
        let request = request(SOCK_DIAG_BY_FAMILY, REQUEST | DUMP, kind, TCP_STATES, &[0; SOCKID_LEN], &[]);
        exchange(&diag, &request, |socket| found.extend(chosen(socket)))?;
        for identity in found {
            closed += u32::from(destroy(&diag, kind, &identity)?);
        }
    }
    Ok(closed)
}

/// Reads the local address of an `inet_diag_msg`.
fn local_address(socket: &[u8]) -> Option<SocketAddr> {
    let port = u16::from_be_bytes(*socket.get(4..)?.first_chunk()?);
    let address = match *socket.first()? {
        AF_INET => IpAddr::from(*socket.get(8..)?.first_chunk::<4>()?),
        _ => IpAddr::from(*socket.get(8..)?.first_chunk::<16>()?).to_canonical(),
    };
    Some(SocketAddr::new(address, port))
}

/// Returns `false` if the socket has ended meanwhile.
pub(crate) fn destroy(diag: &Socket, kind: [u8; 2], identity: &[u8; SOCKID_LEN]) -> io::Result<bool> {
    match exchange(diag, &request(DESTROY, REQUEST | ACK, kind, u32::MAX, identity, &[]), |_| {}) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// The identity of a socket that was redirected to a backend that is gone.
fn sockid_if_gone(socket: &[u8], is_gone: impl Fn(&SocketAddrV4) -> bool) -> Option<[u8; SOCKID_LEN]> {
    let identity: [u8; SOCKID_LEN] = *socket.get(4..)?.first_chunk()?;
    let port = u16::from_be_bytes([identity[2], identity[3]]);
    let names = ipv4_keys(socket[0], identity.get(20..)?.first_chunk()?).map(|name| SocketAddrV4::new(name, port));
    let to = names.into_iter().find(is_gone)?;
    let storages = find(socket.get(DIAG_MSG_LEN..)?, STORAGES)?;
    let value = find(find(storages, STORAGE)?, STORAGE_VALUE)?;
    backends(value).any(|backend| backend == to).then_some(identity)
}

/// The IPv4 addresses by which backends at a socket's peer address may be known.
pub(crate) fn ipv4_keys(family: u8, address: &[u8; 16]) -> [Ipv4Addr; 2] {
    match (family, address) {
        (AF_INET, &[a, b, c, d, ..]) => [[a, b, c, d].into(); 2],
        _ => Ip6::from_bytes(*address).ipv4_keys().map(Into::into),
    }
}

/// Backends in a socket's storage.
fn backends(value: &[u8]) -> impl Iterator<Item = SocketAddrV4> + '_ {
    const { assert!(std::mem::offset_of!(Peers, peers) == 0) };
    let peers = value.as_chunks::<{ size_of::<Peer>() }>().0.iter().take(4);
    peers.filter_map(|peer| {
        let address: [u8; 4] = *peer.get(std::mem::offset_of!(Peer, backend)..)?.first_chunk()?;
        let port: [u8; 2] = *peer.get(std::mem::offset_of!(Peer, backend_port)..)?.first_chunk()?;
        Some(SocketAddrV4::new(address.into(), u16::from_be_bytes(port)))
    })
}

fn request(
    kind: u16,
    flags: u16,
    [family, proto]: [u8; 2],
    states: u32,
    identity: &[u8; SOCKID_LEN],
    attributes: &[u8],
) -> Vec<u8> {
    message(kind, flags, &[&[family, proto, 0, 0], &states.to_ne_bytes(), identity, attributes])
}

pub(crate) fn open_sock_diag() -> io::Result<Socket> {
    Socket::new(nix::libc::NETLINK_SOCK_DIAG)
}
