//! Lists the sockets that wait for clients. Unlike `/proc/net/tcp`, this does not make the kernel search its table of
//! all connections.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
    sync::LazyLock,
};

use abi::{PROTO_TCP, PROTO_UDP};

use super::{
    AF_INET, AF_INET6, DIAG_MSG_LEN, SOCK_DIAG_BY_FAMILY, SOCKID_LEN, exchange, local_address, open_sock_diag, request,
};
use netlink_message::{DUMP, REQUEST, find};

use crate::{InterfaceError, netdev::in_netns};

// States in linux/tcp_states.h, as bits. A UDP socket that is not connected counts as closed.
const UNCONNECTED: u32 = 1 << 7;
const LISTEN: u32 = 1 << 10;
/// `INET_DIAG_SKV6ONLY`.
const V6_ONLY: u16 = 11;
const ALL_PORTS: u16 = 0;
/// The offset of `idiag_rqueue`, which for a listener counts the connections that wait for `accept`.
const QUEUE_AT: usize = 56;

/// The addresses at which TCP sockets listen in the calling thread's network namespace.
pub fn tcp_listeners() -> io::Result<Vec<SocketAddr>> {
    let mut found = Vec::new();
    each_listener(PROTO_TCP, ALL_PORTS, |socket| found.extend(local_address(socket)))?;
    Ok(found)
}

/// Whether the kernel has the optional module `udp_diag`.
pub fn lists_udp_sockets() -> bool {
    static HAS_MODULE: LazyLock<bool> = LazyLock::new(|| each_listener(PROTO_UDP, u16::MAX, |_| {}).is_ok());
    *HAS_MODULE
}

/// Where an allocation listens: its TCP and UDP sockets at these ports. In a network namespace of its own, its other
/// TCP listeners follow if one of the ports has no socket that others can reach. A dual-stack socket appears once for
/// each family.
pub fn alloc_listeners(netns: Option<&Path>, ports: &BTreeSet<u16>) -> Result<Vec<SocketAddr>, InterfaceError> {
    alloc_listeners_where(netns, ports, |_, _| true)
}

/// Like [`alloc_listeners`], but only with the sockets whose port and IP protocol `counts` accepts.
pub fn alloc_listeners_where(
    netns: Option<&Path>,
    ports: &BTreeSet<u16>,
    counts: impl Fn(u16, u8) -> bool + Sync,
) -> Result<Vec<SocketAddr>, InterfaceError> {
    let list = || {
        let mut found = BTreeSet::new();
        for &port in ports.iter().filter(|port| **port != ALL_PORTS) {
            if counts(port, PROTO_TCP) || !lists_udp_sockets() {
                each_listener(PROTO_TCP, port, |socket| found.extend(accepted_addresses(socket)))?;
            }
            // The module `udp_diag` is optional. Without it, a service is taken to listen as it does for TCP.
            if counts(port, PROTO_UDP) {
                let _ = each_listener(PROTO_UDP, port, |socket| found.extend(accepted_addresses(socket)));
            }
        }
        let is_reachable = |port: &u16| found.iter().any(|one| one.port() == *port && !one.ip().is_loopback());
        let mut others = BTreeSet::new();
        if netns.is_some() && !ports.iter().all(is_reachable) {
            each_listener(PROTO_TCP, ALL_PORTS, |socket| others.extend(accepted_addresses(socket)))?;
        }
        others.retain(|one| !ports.contains(&one.port()) && !is_mesh_listener(one));
        Ok(found.into_iter().chain(others).collect())
    };
    match netns {
        Some(netns) => in_netns(netns, list)?,
        None => list(),
    }
    .map_err(InterfaceError::Sockets)
}

/// Those of these ports at which a UDP socket receives datagrams from other machines.
pub fn udp_ports(netns: Option<&Path>, ports: &BTreeSet<u16>) -> Result<BTreeSet<u16>, InterfaceError> {
    let list = || {
        let mut found = BTreeSet::new();
        for &port in ports.iter().filter(|port| **port != ALL_PORTS && lists_udp_sockets()) {
            each_listener(PROTO_UDP, port, |socket| {
                found.extend(accepted_addresses(socket).filter(|at| !at.ip().is_loopback()).map(|at| at.port()));
            })?;
        }
        Ok(found)
    };
    match netns {
        Some(netns) => in_netns(netns, list)?,
        None => list(),
    }
    .map_err(InterfaceError::Sockets)
}

/// How many TCP connections the kernel has established at each of these ports that no process has accepted yet. Ports
/// without any are left out.
pub fn accept_queues(netns: Option<&Path>, ports: &BTreeSet<u16>) -> Result<BTreeMap<u16, u32>, InterfaceError> {
    let count = || {
        let mut queues = BTreeMap::new();
        for &port in ports.iter().filter(|port| **port != ALL_PORTS) {
            each_listener(PROTO_TCP, port, |socket| {
                let bytes = socket.get(QUEUE_AT..).and_then(<[u8]>::first_chunk);
                *queues.entry(port).or_default() += bytes.map_or(0, |bytes| u32::from_ne_bytes(*bytes));
            })?;
        }
        queues.retain(|_, waiting| *waiting > 0);
        Ok(queues)
    };
    match netns {
        Some(netns) => in_netns(netns, count)?,
        None => count(),
    }
    .map_err(InterfaceError::Sockets)
}

/// Whether it is one of the listeners to which the mesh redirects connections.
fn is_mesh_listener(listener: &SocketAddr) -> bool {
    listener.ip().is_loopback() && abi::mesh::LISTENER_PORTS.contains(&listener.port())
}

fn each_listener(proto: u8, port: u16, mut visit: impl FnMut(&[u8])) -> io::Result<()> {
    let diag = open_sock_diag()?;
    let states = if proto == PROTO_TCP { LISTEN } else { UNCONNECTED };
    let mut identity = [0; SOCKID_LEN];
    identity[..2].copy_from_slice(&port.to_be_bytes());
    [AF_INET, AF_INET6].into_iter().try_for_each(|family| {
        exchange(
            &diag,
            &request(SOCK_DIAG_BY_FAMILY, REQUEST | DUMP, [family, proto], states, &identity, &[]),
            &mut visit,
        )
    })
}

fn accepted_addresses(socket: &[u8]) -> impl Iterator<Item = SocketAddr> {
    let address = local_address(socket);
    let is_v6_only = socket.get(DIAG_MSG_LEN..).and_then(|attributes| find(attributes, V6_ONLY)) == Some(&[1][..]);
    let dual_stack = address.filter(|address| address.ip() == Ipv6Addr::UNSPECIFIED && !is_v6_only);
    dual_stack.map(|address| SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port()))).into_iter().chain(address)
}
