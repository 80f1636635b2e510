//! A hypothetical packet from a client to this node, and the keys of its flow in the node's tables.

use std::net::{IpAddr, SocketAddr};

use abi::{Be16, Be32, CacheEntry, FlowKey, Ip6, PROTO_TCP, Uplink, VipKey};
use packet::{
    FlowHash,
    ipv6::{self, Digest},
};

/// A packet to examine. Both addresses must belong to the same family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceQuery {
    pub src: SocketAddr,
    pub dst: SocketAddr,
    pub proto: u8,
    /// For TCP: a SYN packet, as opposed to one of an established connection.
    pub is_syn: bool,
}

/// The packet's fields in the form that the tables use.
pub(crate) struct FlowKeys {
    client: Client,
    client_port: Be16,
    pub original_dst: VipKey,
}

enum Client {
    V4(Be32),
    V6(Ip6, Digest),
}

impl FlowKeys {
    /// `external_addrs` looks up one of the node's additional IPv6 addresses by its surrogate.
    pub fn of(query: &TraceQuery, uplink: &Uplink, external_addrs: impl FnOnce(Be32) -> Option<Ip6>) -> Self {
        let client = match query.src.ip() {
            IpAddr::V4(address) => Client::V4(address.into()),
            IpAddr::V6(address) => Client::V6(address.into(), Digest::of(address.into(), uplink.seed)),
        };
        let addr = match query.dst.ip() {
            IpAddr::V4(address) => address.into(),
            // No service has the address 0.0.0.0, so it represents an unknown address.
            IpAddr::V6(address) => uplink.to_ipv4_key(address.into(), external_addrs).unwrap_or_default(),
        };
        let original_dst = VipKey { addr, port: Be16::new(query.dst.port()), proto: query.proto, pad: 0 };
        Self { client, client_port: Be16::new(query.src.port()), original_dst }
    }

    /// Hash of the flow, which selects the ring's slot.
    pub fn hash(&self) -> FlowHash {
        let VipKey { addr, port, .. } = self.original_dst;
        match self.client {
            Client::V4(client) => FlowHash::of(client, self.client_port, addr, port),
            Client::V6(client, _) => ipv6::flow_hash(client, self.client_port, addr, port),
        }
    }

    pub fn is_ipv6(&self) -> bool {
        matches!(self.client, Client::V6(..))
    }

    /// The client's key in frontends with affinity.
    pub fn affinity_client(&self) -> Be32 {
        match self.client {
            Client::V4(client) => client,
            Client::V6(client, _) => ipv6::client_surrogate(client),
        }
    }

    /// The address that identifies the client if it is one of this node's allocations.
    pub fn alloc(&self, uplink: &Uplink) -> Option<Be32> {
        match self.client {
            Client::V4(client) => Some(client),
            Client::V6(client, _) => client.has_same_prefix(uplink.ipv6_prefix).then(|| client.embedded_ipv4()),
        }
    }

    /// The flow's key in the backend cache.
    pub fn cache_key(&self, frontend: u16) -> u64 {
        match self.client {
            Client::V4(client) => CacheEntry::key_of(client, self.client_port, frontend),
            Client::V6(_, digest) => digest.cache_key(self.client_port, frontend),
        }
    }

    /// The hash that selects the flow's buckets in the backend cache.
    pub fn cache_hash(&self, cache_key: u64) -> FlowHash {
        match self.client {
            Client::V4(_) => self.hash(),
            Client::V6(..) => Digest::cache_hash(cache_key),
        }
    }

    /// Key of the flow on the backend's node.
    pub fn flow(&self, backend: Be32, backend_port: Be16) -> FlowKey {
        let client_port = self.client_port;
        let proto = self.original_dst.proto;
        match self.client {
            Client::V4(client) => FlowKey { client, backend, client_port, backend_port, proto, pad: [0; 3] },
            Client::V6(_, digest) => digest.flow(client_port, backend, backend_port, proto),
        }
    }
}

impl TraceQuery {
    /// Builds the frame with correct checksums, so that the program's changes to them can be verified.
    pub(crate) fn frame(&self) -> Vec<u8> {
        let mut transport = vec![0_u8; if self.proto == PROTO_TCP { 20 } else { 8 }];
        transport[0..2].copy_from_slice(&self.src.port().to_be_bytes());
        transport[2..4].copy_from_slice(&self.dst.port().to_be_bytes());
        let sum_at = if self.proto == PROTO_TCP {
            (transport[12], transport[13]) = (0x50, if self.is_syn { packet::TCP_SYN } else { packet::TCP_ACK });
            16
        } else {
            transport[5] = 8;
            6
        };
        let (ether, network, addresses) = self.network(transport.len() as u16);
        let pseudo = u32::from(self.proto) + transport.len() as u32 + u32::from(sum(&addresses, 0));
        let whole = !sum(&transport, pseudo);
        transport[sum_at..sum_at + 2].copy_from_slice(&whole.to_be_bytes());
        [&[2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1][..], &ether, &network, &transport].concat()
    }

    /// The EtherType, the IP header, and both addresses.
    fn network(&self, payload: u16) -> ([u8; 2], Vec<u8>, Vec<u8>) {
        let octets = |address: IpAddr| match address {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        let addresses = [octets(self.src.ip()), octets(self.dst.ip())].concat();
        if self.src.is_ipv6() {
            let [high, low] = payload.to_be_bytes();
            let header = [&[0x60, 0, 0, 0, high, low, self.proto, 64][..], &addresses].concat();
            return ([0x86, 0xdd], header, addresses);
        }
        let [high, low] = (payload + 20).to_be_bytes();
        let mut header = [&[0x45, 0, high, low, 0, 0, 0x40, 0, 64, self.proto, 0, 0][..], &addresses].concat();
        let checksum = !sum(&header, 0);
        header[10..12].copy_from_slice(&checksum.to_be_bytes());
        ([8, 0], header, addresses)
    }
}

fn sum(bytes: &[u8], start: u32) -> u16 {
    let words = bytes.chunks(2).map(|pair| u32::from(pair[0]) << 8 | u32::from(pair.get(1).copied().unwrap_or(0)));
    let mut sum = words.fold(start, |sum, word| sum + word);
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}
