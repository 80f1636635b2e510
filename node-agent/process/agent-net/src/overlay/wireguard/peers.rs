//! Decides which peers the WireGuard device has, and which of them lack a session. Pure: the time is an argument.

use super::key;
use agent_core::datapath::{WIREGUARD_META_KEY, WIREGUARD_PORT};
use model::{NodeStatus, RoutedNode};
use netlink::{WireguardKey, WireguardState};
use ordered::SharedSort;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::time::{Duration, SystemTime};

/// How long a new peer has for its first handshake, which is retried every five seconds.
const FIRST_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);
/// WireGuard's `REJECT_AFTER_TIME`. With keepalives, a working peer has had a new handshake before.
const SESSION_LIFETIME: Duration = Duration::from_secs(180);

#[derive(Debug)]
pub struct Peers(BTreeMap<WireguardKey, Peer>);

#[derive(Debug)]
struct Peer {
    name: String,
    address: Ipv4Addr,
    since: SystemTime,
}

pub fn has_wireguard(node: &RoutedNode) -> bool {
    node.meta.contains_key(WIREGUARD_META_KEY)
}

impl Peers {
    /// Also returns the names of nodes that get no peer. A key or an address can belong to only one: a node that is
    /// ready goes before the one that it has replaced.
    pub fn of<'a>(mut nodes: Vec<&'a RoutedNode>, before: Option<&Self>, now: SystemTime) -> (Self, Vec<&'a str>) {
        nodes.shared_sort_by_key(|node| node.status != NodeStatus::Ready);
        let mut peers = BTreeMap::new();
        let mut addresses = BTreeSet::new();
        let mut left_out = Vec::new();
        for node in nodes {
            match (node.meta.get(WIREGUARD_META_KEY).and_then(|text| key::decode(text)), node.address) {
                (Some(key), IpAddr::V4(address)) if !peers.contains_key(&key) && addresses.insert(address) => {
                    let since = before.and_then(|before| before.0.get(&key)).map_or(now, |peer| peer.since);
                    peers.insert(key, Peer { name: node.name.clone(), address, since });
                }
                _ => left_out.push(node.name.as_str()),
            }
        }
        (Self(peers), left_out)
    }

    /// The peers to remove from the device, and those to set with their endpoints. Others keep their sessions.
    pub fn changes(&self, device: &WireguardState) -> Vec<(WireguardKey, Option<SocketAddrV4>)> {
        let surplus = device.peers.keys().filter(|key| !self.0.contains_key(*key)).map(|key| (*key, None));
        let differs = |(key, peer): &(&WireguardKey, &Peer)| {
            device.peers.get(*key).is_none_or(|present| present.allowed != [IpAddr::V4(peer.address)])
        };
        let endpoint = |peer: &Peer| SocketAddrV4::new(peer.address, WIREGUARD_PORT);
        surplus.chain(self.0.iter().filter(differs).map(|(key, peer)| (*key, Some(endpoint(peer))))).collect()
    }

    /// The names of the nodes whose handshake is overdue.
    pub fn without_session<'a>(&'a self, device: &'a WireguardState, now: SystemTime) -> impl Iterator<Item = &'a str> {
        let is_older = move |time, limit| now.duration_since(time).is_ok_and(|age| age > limit);
        let is_overdue = move |(key, peer): &(&WireguardKey, &Peer)| match device
            .peers
            .get(*key)
            .and_then(|present| present.last_handshake)
        {
            Some(handshake) => is_older(handshake, SESSION_LIFETIME),
            None => is_older(peer.since, FIRST_HANDSHAKE_TIMEOUT),
        };
        self.0.iter().filter(is_overdue).map(|(_, peer)| peer.name.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::NodeId;
    use netlink::WireguardPeer;
    use std::time::UNIX_EPOCH;

    fn address(number: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 0, number)
    }

    fn node(number: u8, key: u8) -> RoutedNode {
        RoutedNode {
            id: NodeId::from_random(number.into()),
            name: format!("n{number}"),
            address: address(number).into(),
            meta: [(WIREGUARD_META_KEY.to_owned(), key::encode(&[key; 32]))].into(),
            ..fixtures::routed_node()
        }
    }

    fn at(second: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(second)
    }

    /// A device with peers, each given by its key, its address and the second of its last handshake.
    fn device(peers: &[(u8, u8, Option<u64>)]) -> WireguardState {
        let peer = |&(key, number, handshake): &(u8, u8, Option<u64>)| {
            ([key; 32], WireguardPeer { allowed: vec![address(number).into()], last_handshake: handshake.map(at) })
        };
        WireguardState { public_key: None, peers: peers.iter().map(peer).collect() }
    }

    fn set(key: u8, number: u8) -> (WireguardKey, Option<SocketAddrV4>) {
        ([key; 32], Some(SocketAddrV4::new(address(number), WIREGUARD_PORT)))
    }

    #[test]
    fn only_peers_that_are_new_moved_or_gone_are_changed() {
        let nodes = [node(1, 1), node(2, 2), node(3, 3)];
        let (peers, _) = Peers::of(nodes.iter().collect(), None, at(0));
        let changes = peers.changes(&device(&[(1, 1, None), (2, 9, None), (4, 4, None)]));
        assert_eq!(changes, [([4; 32], None), set(2, 2), set(3, 3)]);
    }

    #[test]
    fn a_key_or_an_address_belongs_to_one_node() {
        let replaced = RoutedNode { status: NodeStatus::Suspect, address: address(2).into(), ..node(1, 1) };
        let invalid = RoutedNode { meta: [(WIREGUARD_META_KEY.to_owned(), "?".to_owned())].into(), ..node(4, 4) };
        let nodes = [replaced, node(2, 2), node(3, 2), invalid];
        let (peers, left_out) = Peers::of(nodes.iter().collect(), None, at(0));
        assert_eq!((peers.changes(&device(&[])), left_out), (vec![set(2, 2)], vec!["n3", "n4", "n1"]));
    }

    #[test]
    fn a_peer_is_reported_when_its_first_or_next_handshake_is_overdue() {
        let nodes = [node(1, 1), node(2, 2), node(3, 3), node(4, 4)];
        let (before, _) = Peers::of(nodes[..3].iter().collect(), None, at(0));
        let (peers, _) = Peers::of(nodes.iter().collect(), Some(&before), at(190));
        let device = device(&[(1, 1, Some(100)), (2, 2, Some(10)), (3, 3, None), (4, 4, None)]);
        assert_eq!(peers.without_session(&device, at(200)).collect::<Vec<_>>(), ["n2", "n3"]);
    }
}
