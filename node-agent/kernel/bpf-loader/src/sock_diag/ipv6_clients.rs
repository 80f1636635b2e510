//! Resolves the IPv6 clients of flows. The flow table only has their digests, but the sockets of instances know their
//! clients, and the digests of a given client can be computed.

use std::{
    collections::BTreeMap,
    fs,
    net::{Ipv4Addr, Ipv6Addr, SocketAddrV6},
    path::Path,
};

use abi::{Backend, Be16, Flow, FlowKey, Ip6, PROTO_TCP, Uplink, is_surrogate};
use packet::ipv6::Digest;

use crate::netdev::in_netns;

/// The TCP sockets over IPv6 in the thread's network namespace.
const LIST: &str = "/proc/thread-self/net/tcp6";

/// A client as its instance sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ipv6Client {
    pub client: SocketAddrV6,
    pub backend_port: u16,
}

pub type Ipv6Clients = BTreeMap<FlowKey, Ipv6Client>;

pub(crate) fn is_digest(key: &FlowKey) -> bool {
    Ipv4Addr::from(key.client).is_multicast()
}

/// The clients of TCP connections to instances in these network namespaces. A namespace that has just been removed is
/// skipped.
pub(crate) fn from_sockets<'a>(uplink: &Uplink, namespaces: impl Iterator<Item = &'a Path>) -> Ipv6Clients {
    let lists = namespaces.filter_map(|netns| in_netns(netns, || fs::read_to_string(LIST)).ok()?.ok());
    lists.flat_map(|list| connections(&list).map(|ends| flow_of_socket(uplink, ends)).collect::<Vec<_>>()).collect()
}

/// Source and destination of each socket's incoming packets.
fn connections(list: &str) -> impl Iterator<Item = [SocketAddrV6; 2]> + '_ {
    list.lines().skip(1).filter_map(|line| {
        let mut words = line.split_whitespace().skip(1);
        let local = parse_endpoint(words.next()?)?;
        let peer = parse_endpoint(words.next()?)?;
        (!peer.ip().is_unspecified()).then_some([peer, local])
    })
}

/// Reads an address and port as the kernel writes them: four words in this machine's byte order.
fn parse_endpoint(text: &str) -> Option<SocketAddrV6> {
    let (address, port) = text.split_once(':')?;
    let mut octets = [0; 16];
    for (at, chunk) in octets.as_chunks_mut::<4>().0.iter_mut().enumerate() {
        let word = u32::from_str_radix(address.get(at * 8..at * 8 + 8)?, 16).ok()?;
        chunk.copy_from_slice(&word.to_ne_bytes());
    }
    Some(SocketAddrV6::new(octets.into(), u16::from_str_radix(port, 16).ok()?, 0, 0))
}

fn flow_of_socket(uplink: &Uplink, [client, local]: [SocketAddrV6; 2]) -> (FlowKey, Ipv6Client) {
    let digest = Digest::of((*client.ip()).into(), uplink.seed);
    let backend = Ip6::from(*local.ip()).embedded_ipv4();
    let key = digest.flow(Be16::new(client.port()), backend, Be16::new(local.port()), PROTO_TCP);
    (key, Ipv6Client { client, backend_port: local.port() })
}

/// The flows of one client, except for those whose source port was replaced.
pub(crate) fn of_client(
    uplink: &Uplink,
    client: Ipv6Addr,
    flows: &BTreeMap<FlowKey, Flow>,
    backends: impl Iterator<Item = Backend>,
) -> Ipv6Clients {
    let mut ports: BTreeMap<_, Vec<Be16>> = BTreeMap::new();
    backends.for_each(|backend| ports.entry((backend.addr, backend.proto)).or_default().push(backend.port));
    let digest = Digest::of(client.into(), uplink.seed);
    let is_its = |(key, flow): (&FlowKey, &Flow)| {
        let mut ports = ports.get(&(key.backend, key.proto))?.iter();
        // A backend without a port listens at the original destination port.
        let port = ports.find_map(|port| {
            let port = if port.is_zero() { flow.original_dst_port } else { *port };
            (digest.flow(flow.original_src_port, key.backend, port, key.proto) == *key).then_some(port)
        })?;
        let client = SocketAddrV6::new(client, flow.original_src_port.get(), 0, 0);
        Some((*key, Ipv6Client { client, backend_port: port.get() }))
    };
    flows.iter().filter_map(is_its).collect()
}

/// The clients of flows to external backends, as `known` returns them.
pub(crate) fn of_external_backends(
    flows: &BTreeMap<FlowKey, Flow>,
    known: impl Fn(&FlowKey) -> Option<Ip6>,
) -> Ipv6Clients {
    let external = flows.iter().filter(|(key, _)| is_surrogate(key.backend));
    let seen = |(key, flow): (&FlowKey, &Flow)| {
        let client = SocketAddrV6::new(known(key)?.into(), flow.original_src_port.get(), 0, 0);
        Some((*key, Ipv6Client { client, backend_port: key.backend_port.get() }))
    };
    external.filter_map(seen).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_and_client_lookups_find_the_same_flow() {
        let list = "  sl  local_address remote_address st\n   \
                    0: 00000000000000000000000000000000:1F90 00000000000000000000000000000000:0000 0A\n   \
                    1: 563412FD00009A78000000000200400A:1F90 B80D0120000000000000000001000000:9C40 01\n";
        let found: Vec<_> = connections(list).collect();
        let client = "[2001:db8::1]:40000".parse().unwrap();
        assert_eq!(found, [[client, "[fd12:3456:789a::a40:2]:8080".parse().unwrap()]]);
        let uplink = Uplink { seed: 7, ..Uplink::default() };
        let (key, by_socket) = flow_of_socket(&uplink, found[0]);
        assert!(is_digest(&key) && by_socket == Ipv6Client { client, backend_port: 8080 });

        let flow = Flow { original_src_port: Be16::new(40_000), ..Flow::default() };
        let backend =
            |port| Backend { addr: key.backend, port: Be16::new(port), proto: PROTO_TCP, ..Backend::default() };
        let flows = BTreeMap::from([(key, flow)]);
        let lookup =
            |client: &SocketAddrV6| of_client(&uplink, *client.ip(), &flows, [backend(80), backend(8080)].into_iter());
        assert_eq!(lookup(&client), [(key, by_socket)].into());
        assert_eq!(lookup(&"[2001:db8::2]:40000".parse().unwrap()), Ipv6Clients::new());
    }
}
