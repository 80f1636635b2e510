//! Types and constants shared by user space and the eBPF programs: map keys and values, map names and sizes, and the
//! reasons that packets are counted for.
//!
//! Both sides compile this one definition, so programs read every field exactly as the agent wrote it. Addresses and
//! ports taken from packets stay in network byte order, which their types ([`Be16`], [`Be32`]) express. The *original
//! destination* of a flow is the address that its client connected to, before DNAT.
//!
//! ```text
//! vips[address] -> frontend, ring ──> ring_heads[ring] = one word ──> ring_slots[base + hash % size] ──> backends[id]
//!                      └> entry_flows: what was chosen before ────────────────────────────────────────────┘  └> nodes[node], tunnels[node]
//! ```
#![no_std]
#![cfg_attr(target_arch = "bpf", feature(asm_experimental_arch))]

mod attempt;
mod backend_cache;
mod barrier_var;
mod byte_order;
pub mod egress;
pub mod firewall;
mod flow_stamp;
pub mod http;
mod ipv6;
mod layout;
pub mod masquerade;
pub mod mesh;
mod reason;
mod ring;
#[cfg(test)]
mod tests;
pub mod traffic;
mod vip_table;

pub use attempt::Attempt;
pub use backend_cache::CachedBackend;
pub use barrier_var::{barrier_memory, barrier_var, barrier_var_u64};
pub use byte_order::{Be16, Be32};
pub use flow_stamp::Stamp;
pub use ipv6::{is_entry_node_addr, is_surrogate};
pub use reason::{Kind, Reason};
pub use ring::{RingHead, SLAB_SIZES, slab_class_for, slab_size};

/// IP protocol numbers, as map keys hold them.
pub const PROTO_ICMP: u8 = 1;
pub const PROTO_TCP: u8 = 6;
pub const PROTO_UDP: u8 = 17;

/// [`Backend::flags`]: the backend runs on this node.
pub const BACKEND_LOCAL: u8 = 1;
/// [`Backend::flags`]: the backend listens in the node's own network namespace.
pub const BACKEND_HOST: u8 = 2;
/// [`Backend::flags`]: the backend keeps its flows but gets no new ones; it is no longer in any ring.
pub const BACKEND_DRAINING: u8 = 4;
/// [`Backend::flags`]: the backend is gone. Packets of its old flows are dropped or reset, and counted.
pub const BACKEND_DOWN: u8 = 8;

/// [`Backend::flags`]: the backend is external and has no route back to clients, so this node applies SNAT to its
/// flows.
pub const BACKEND_EXTERNAL: u8 = 16;
/// [`Backend::flags`]: the backend drains because its health checks fail. Connections stay with it until they
/// end; UDP flows move to another backend at once.
pub const BACKEND_CRITICAL: u8 = 32;

/// The longest DNS name that the kernel answers, with the length before each label and the zero at the end.
pub const DNS_NAME_MAX: usize = size_of::<DnsName>();
/// The most addresses of a name that the kernel answers.
pub const DNS_ADDRESSES_MAX: usize = 16;
/// [`DnsAnswer::families`]: the name has IPv4 addresses.
pub const DNS_IPV4: u8 = 1;
/// [`DnsAnswer::families`]: the name has IPv6 addresses.
pub const DNS_IPV6: u8 = 2;

/// [`VipValue::flags`]: the address is the node's uplink address; its other ports belong to the node's network stack.
pub const VIP_NODE_ADDR: u16 = 1;
/// [`VipValue::flags`]: the frontend's ring is for IPv4 connections only. If some of its backends accept IPv6, new IPv6
/// connections follow the ring of another entry: [`VipKey::for_ipv6`].
pub const VIP_ONLY_IPV4: u16 = 2;
/// [`VipValue::flags`]: the frontend's backends accept IPv6 connections only.
pub const VIP_ONLY_IPV6: u16 = 4;
/// [`VipValue::flags`]: [`maps::POLICIES`] has an entry for it: allowed clients, affinity or direct replies.
pub const VIP_POLICY: u16 = 8;
/// [`VipValue::flags`]: the entry only enables replies to ICMP echo requests; it has no backend.
pub const VIP_ECHO: u16 = 16;
/// [`VipValue::flags`]: socket load balancing is off for allocations (`mesh.sockets = off`); their packets are balanced
/// at the veth instead.
pub const VIP_NO_SOCKET_LB: u16 = 32;

/// [`VipValue::flags`]: the entry has no port and matches every port of the address that has no entry of its own. Its
/// backends have no port either: they are reached at the original destination port.
pub const VIP_WILDCARD_PORT: u16 = 64;
/// [`VipValue::flags`]: a service's virtual address. Through the uplink, only nodes, allocations and clients
/// listed under [`SOURCE_OF_VIPS`] can reach it.
pub const VIP_CLUSTER_IP: u16 = 128;
/// [`VipValue::flags`]: an instance in this node's own network namespace listens at this very address and
/// port. The node's own sockets are not redirected, so that its health checks reach that instance.
pub const VIP_HOST_LISTENER: u16 = 256;
/// [`VipValue::flags`]: the service scales to zero. While it has no backend, a new flow is not refused: it is recorded in
/// [`maps::WAKE_REQUESTS`] and dropped, so that its retransmission finds an instance.
pub const VIP_WAKES: u16 = 512;
/// [`VipValue::flags`]: the address is from a pool, so every node has this frontend, and the port alone does not name
/// the service.
pub const VIP_POOL_ADDR: u16 = 1024;
/// [`VipValue::flags`]: a kernel port with several instances. A connection's first refusal is dropped, and its
/// retransmitted SYN passes over an instance that [seems dead](Attempt::seems_dead).
pub const VIP_REDISPATCH: u16 = 2048;

/// [`Policy::flags`]: replies go from the backend's node directly to the client (direct server return).
pub const POLICY_DSR: u32 = 1;
/// [`Policy::flags`]: only clients listed in [`maps::SOURCES`] may connect.
pub const POLICY_SOURCES: u32 = 2;
/// [`Policy::flags`]: this was an instance's host port, so nodes with outdated routes may not connect.
pub const POLICY_FENCED: u32 = 4;
/// [`Policy::flags`]: packets of clients that [`POLICY_SOURCES`] excludes go to the spare backend, instead of being dropped.
pub const POLICY_OTHERS_TO_SPARE: u32 = 8;
/// [`Policy::flags`]: the bits from this one on hold the id of a spare backend, or [`BACKEND_NONE`]. It has no slot in the
/// ring, and gets a repeated SYN for which the ring has only a dead backend. [`VIP_POLICY`] need not be set for it.
pub const POLICY_SPARE_SHIFT: u32 = 8;

/// The value of [`Source::frontend`] that matches all virtual addresses. No frontend has this number.
pub const SOURCE_OF_VIPS: u64 = u64::MAX;

/// [`Uplink::flags`]: the other fields are valid. Until this is set, every program lets all packets pass.
pub const UPLINK_READY: u32 = 1;
/// [`Uplink::flags`]: at least one frontend has [`VIP_WILDCARD_PORT`].
pub const UPLINK_WILDCARD_PORTS: u32 = 2;
/// [`Uplink::flags`]: packets from other nodes' allocations to local ones may arrive without a tunnel.
pub const UPLINK_ROUTED: u32 = 4;
/// [`Uplink::flags`]: clients may be behind one of the VLANs in [`maps::VLANS`]. The loader sets this itself;
/// the agent never does.
pub const UPLINK_VLANS: u32 = 8;
/// [`Uplink::flags`]: [`maps::INTENTIONS`] has entries, so the socket hooks check connections of allocations against
/// it.
pub const UPLINK_INTENTIONS: u32 = 16;
/// [`Uplink::flags`]: [`maps::EXTERNAL_ADDRS`] has entries.
pub const UPLINK_EXTERNAL_ADDRS: u32 = 32;
/// [`Uplink::flags`]: the network may drop packets with another node's source address, so replies go through their
/// entry node even if it requests DSR.
pub const UPLINK_NO_DSR: u32 = 64;
/// [`Uplink::flags`]: [`maps::MESH_PORTS`] has entries. The loader sets this itself; that of a release without these
/// maps clears it, so their stale contents do not apply after the next upgrade.
pub const UPLINK_MESH: u32 = 128;
/// [`Uplink::flags`]: the machine has addresses on other interfaces, so the way to a client may lead through one of them.
pub const UPLINK_OTHER_INTERFACES: u32 = 256;
/// [`Uplink::flags`]: [`maps::FIREWALL`] has entries for the node's ports. The loader sets this itself, like the next one.
pub const UPLINK_FIREWALL: u32 = 512;
/// [`Uplink::flags`]: [`maps::FIREWALL`] has entries for instances.
pub const UPLINK_ALLOWLISTS: u32 = 1024;
/// [`Node::flags`]: packets to this node's allocations follow the kernel's routes, without a tunnel.
pub const NODE_ROUTED: u16 = 1;
/// The bits of [`Node::flags`] above this many hold the node's MTU, if that is smaller than this node's; else zero.
const NODE_MTU_SHIFT: u32 = 1;
/// The smallest MTU that another node is taken to have: its tunnels carry the 576 bytes that every host accepts (RFC
/// 791).
pub const MTU_MIN: u16 = 638;
/// The MTU that every IPv6 network supports (RFC 8200, section 5).
pub const MTU_MIN_IPV6: u32 = 1_280;
/// Stands for the MAC addresses that a layer-3 device and its neighbours lack.
pub const LAYER_3_MAC: [u8; 6] = [2, 0, 0, 0, 0, 0];
/// The number of a probe whose reply this node's program wraps and sends to the peer again.
pub const PROOF_NONCE: u64 = u64::from_be_bytes(*b"meshwrap");

/// The identity of allocations without services, in [`maps::WORKLOADS`].
pub const WORKLOAD_NO_SERVICE: u32 = 0;
/// The identity of nodes, which may connect to everything.
pub const WORKLOAD_NODE: u32 = u32::MAX;

/// The node index that means "this node".
pub const NODE_SELF: u32 = 0;
/// The node index of external backends. No node has it.
pub const NODE_EXTERNAL: u32 = u32::MAX;
/// Default range of source ports for SNAT to external backends: above the kernel's ephemeral ports.
pub const SNAT_PORTS: core::ops::RangeInclusive<u16> = 61_000..=u16::MAX;
/// The backend id that means "no backend".
pub const BACKEND_NONE: u32 = 0;

/// Prefix length of the address blocks from which nodes assign addresses to their allocations.
pub const BLOCK_PREFIX_LEN: u32 = 26;

/// The first address of the block that contains `address`: the key of [`maps::BLOCKS`].
#[inline(always)]
pub const fn block_of(address: Be32) -> Be32 {
    Be32::new(address.get() & (u32::MAX << (32 - BLOCK_PREFIX_LEN)))
}

/// [`Flow::state`]: the client sent a FIN.
pub const FLOW_FIN_FORWARD: u8 = 1;
/// [`Flow::state`]: the backend sent a FIN.
pub const FLOW_FIN_REPLY: u8 = 2;
/// [`Flow::state`]: either end sent a RST; another flow may take over the key at once.
pub const FLOW_RST: u8 = 4;
/// [`Flow::state`]: the backend has sent a packet.
pub const FLOW_REPLIED: u8 = 8;
/// [`Flow::state`] and the state of a [`CacheEntry`]: the client sent more after a reply, so its address is real,
/// and new flows do not evict this one while it is active. A [`CacheEntry`] sees no replies; there it means that a
/// second packet came.
pub const FLOW_CONFIRMED: u8 = 16;
/// [`Flow::state`] and the state of a [`CacheEntry`]: the flow is UDP; without this bit it is TCP.
pub const FLOW_UDP: u8 = 32;

/// [`Flow::state`] and the state of a [`CacheEntry`]: the slot is in use.
pub const FLOW_USED: u8 = 64;
/// [`Flow::state`]: replies go directly to the client, not through the entry node.
pub const FLOW_DSR: u8 = 128;
/// State of a [`CacheEntry`]: the client sent a FIN or a RST. Shares its bit with [`FLOW_DSR`], which a [`CacheEntry`]
/// never has.
pub const FLOW_ENDED: u8 = FLOW_DSR;

macro_rules! shared {
    ($($(#[$doc:meta])* $name:ident { $($(#[$field_doc:meta])* $field:ident: $type:ty),+ $(,)? })+) => {
        $(
            $(#[$doc])*
            #[repr(C)]
            #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
            pub struct $name { $($(#[$field_doc])* pub $field: $type),+ }

            // Padding would hold leftover stack bytes: keys would not match, and the verifier rejects uninitialized
            // memory.
            const _: () = assert!(size_of::<$name>() == 0 $(+ size_of::<$type>())+);

            // SAFETY: repr(C), every field is Pod, and there is no padding (asserted above).
            #[cfg(feature = "user")]
            #[expect(unsafe_code, reason = "aya::Pod is an unsafe trait")]
            unsafe impl aya::Pod for $name {}
        )+

        /// Every shared type: its name and its fields, as text.
        const TYPES: &[(&str, &str)] =
            &[$((stringify!($name), concat!($(stringify!($field), ":", stringify!($type), ";",)+)),)+];
    };
}

shared! {
    /// An original destination: key of [`maps::VIPS`].
    VipKey { addr: Be32, port: Be16, proto: u8, pad: u8 }

    /// The frontend of an original destination.
    VipValue {
        /// The frontend's number, unique while its [`VipKey`] exists. The backend cache stores it instead of the key.
        frontend: u16,
        flags: u16,
        /// Index into [`maps::RING_HEADS`].
        ring: u32,
    }

    /// A service's policy for new flows, indexed by [`VipValue::frontend`] in [`maps::POLICIES`].
    Policy {
        /// For how many seconds a client's new flows go to the backend of its last one. Zero: no affinity.
        affinity: u32,
        flags: u32,
        /// [`Backend::service`] of its backends. A cached backend of another service is ignored.
        service: u32,
        /// Identifies the original destination in [`AffinityKey`]s.
        original_dst: u32,
    }

    /// A frontend and a client address that may connect to it: the data of [`maps::SOURCES`]' keys, whose prefix
    /// lengths count from its first bit. IPv4 addresses are in IPv4-mapped form.
    Source { frontend: u64, addr: Ip6 }

    /// A port that intentions protect, and the identity of an allocation that connects to it: the data of
    /// [`maps::INTENTIONS`]' keys. Port zero stands for all ports of the address.
    IntentionKey { addr: Be32, port: Be16, pad: u16, source: u32 }

    /// An allocation and a destination: the data of [`maps::EGRESS_RULES`]' keys. Port zero stands for all ports and
    /// protocols. An IPv4 address is in the first word.
    EgressKey { source: Be32, port: Be16, family: u16, addr: [Be32; 4] }

    /// A destination that an egress policy has denied, and when, in seconds of uptime. The zeroes after an IPv4
    /// address begin at a multiple of eight, because the compiler writes them in one store that must be aligned.
    #[repr(align(8))]
    EgressDenial { at_s: u32, to: EgressKey, pad: u32 }

    /// A client and its original destination ([`Policy::original_dst`]): key of [`maps::AFFINITIES`].
    #[repr(align(8))]
    AffinityKey { client: Be32, original_dst: u32 }

    /// The backend of the client's last flow. `seen` is in seconds of the node's uptime.
    #[repr(align(8))]
    Affinity { backend: u32, seen: u32, addr: Be32, port: Be16, pad: u16 }

    /// Identifies a fragmented datagram: key of [`maps::FRAGMENTS`].
    #[repr(align(8))]
    FragmentKey { src: Be32, dst: Be32, id: u32, proto: u32 }

    /// Where the first fragment of a datagram went. The others follow it, as they carry no ports.
    #[repr(align(8))]
    Fragment {
        /// For a backend's datagram: the original destination of its client; `entry` is the node that the flow came in
        /// by.
        original_dst: Be32,
        entry: Be32,
        /// For a client's datagram: the id of its backend. For a backend's datagram: zero.
        backend: u32,
        pad: u32,
    }

    /// Two neighbouring ring slots. The kernel gives every array element at least 8 bytes, so single slots would
    /// waste half of them.
    Slots { ids: [u32; 2] }

    /// A service instance, indexed by its id in [`maps::BACKENDS`].
    Backend {
        /// For an external IPv6 address, its surrogate ([`maps::EXTERNAL_BACKENDS`]).
        addr: Be32,
        port: Be16,
        proto: u8,
        flags: u8,
        /// Index into [`maps::NODES`]; [`NODE_SELF`] when the instance is on this node.
        node: u32,
        /// Number that identifies the service.
        service: u32,
    }

    /// Another node, at its index in [`maps::NODES`].
    Node {
        /// Address of the node's tunnel endpoint. Zero: there is no such node.
        addr: Be32,
        /// MAC address of the next hop towards the node. All zero: not resolved yet.
        dmac: [u8; 6],
        /// [`NODE_ROUTED`], and the node's MTU: see [`Node::mtu`].
        flags: u16,
    }

    /// The outer headers of frames to a node, at the node's index in [`maps::TUNNELS`]. They are computed from
    /// [`Uplink`] and [`Node`] in advance, which saves work for each packet.
    Tunnel {
        /// The Ethernet header and the first two bytes of the IPv4 header.
        start: [u64; 2],
        /// Source and destination IPv4 address.
        ends: u64,
        /// Checksum of the IPv4 header without its length field, folded to 16 bits.
        sum: u32,
        /// Length of the largest inner packet that fits. Zero: the node cannot be reached.
        len_max: u32,
    }

    /// The veth pair of a local allocation, keyed by the allocation's address in [`maps::ENDPOINTS`].
    Endpoint {
        /// Interface index of the host side.
        ifindex: u32,
        /// MAC address of the side inside the allocation.
        mac: [u8; 6],
        /// MAC address of the host side.
        host_mac: [u8; 6],
    }

    /// A copy of an [`Endpoint`], indexed by the low byte of its address in [`maps::ENDPOINT_CACHE`] to avoid a hash
    /// lookup for nearly every packet. Compare `addr`: another address with the same low byte may occupy the slot.
    CachedEndpoint { addr: Be32, ifindex: u32, mac: [u8; 6], host_mac: [u8; 6] }

    /// A node's index in [`maps::NODES`], indexed by the low bits of its address in [`maps::NODE_CACHE`] to avoid a
    /// hash lookup for nearly every packet. Compare `addr`: another address with the same low bits may occupy the slot.
    CachedNode { addr: Be32, index: u32 }

    /// The result of a FIB lookup for a client, cached briefly in [`maps::NEXT_HOPS`].
    NextHop {
        /// Source and destination address in one word.
        ends: u64,
        ifindex: u32,
        /// Time of the FIB lookup, in units of 64 jiffies.
        resolved_at: u32,
        dmac: [u8; 6],
        smac: [u8; 6],
        /// VLAN tag of the next hop. Zero: untagged.
        tag: u32,
    }

    /// A VLAN interface on top of the uplink. Programs send through the uplink itself and add the tag.
    Vlan { uplink: u32, tag: u32 }

    /// Three entries of [`maps::VIPS`] in one cache line: each a [`VipKey::word`] and a [`VipValue::word`]. The key of
    /// a free slot is zero.
    VipBucket {
        keys: [u64; 3],
        values: [u64; 3],
        /// Not zero: some entries that belong here are in their second bucket, so readers must look there, too.
        overflowed: u64,
        pad: u64,
    }

    /// An IPv6 address as two words in memory order, the unit in which programs compare and copy it.
    Ip6 { high: u64, low: u64 }

    /// What the programs need to know about this node: the only entry of [`maps::UPLINK`].
    Uplink {
        /// Source address of the node's tunnels.
        addr: Be32,
        /// The node's own address inside the overlay.
        overlay_addr: Be32,
        ifindex: u32,
        flags: u32,
        mac: [u8; 6],
        /// Length of the largest IP packet that the uplink takes.
        mtu: u16,
        /// Secret key of the digests that represent IPv6 clients in the flow tables.
        seed: u64,
        /// The overlay's 96-bit IPv6 prefix. The last 32 bits of a mapped address are its IPv4 address. Zero: IPv6 is
        /// left to the network stack.
        ipv6_prefix: Ip6,
        /// The node's external IPv6 address, which clients connect to. Zero: it has none. Further ones are in
        /// [`maps::EXTERNAL_ADDRS`].
        external_ipv6: Ip6,
        /// Interface index of the host side of the node's own veth pair into the overlay. Programs redirect packets
        /// there that have to be fragmented. Zero: there is none.
        host_veth: u32,
        /// Interface index of that pair's peer. Packets from it may have any source address; those from an allocation's
        /// veth must not have another allocation's or a node's. Zero: not known yet, and no source is checked.
        host_veth_peer: u32,
    }

    /// A DNS name in wire format and lower case, padded with zeroes: key of [`maps::DNS_ANSWERS`].
    #[repr(align(8))]
    DnsName { words: [u32; 16] }

    /// What the kernel answers to queries for a name's addresses.
    #[repr(align(8))]
    DnsAnswer {
        /// The first `count` are in use. Their IPv6 counterparts are made with [`DnsZone::ipv6_prefix`].
        addresses: [Be32; 16],
        ttl: Be32,
        /// Where the zone's own name starts in this one.
        zone_at: u16,
        count: u8,
        /// [`DNS_IPV4`] and [`DNS_IPV6`].
        families: u8,
    }

    /// What answers to all names have in common: the only entry of [`maps::DNS_ZONE`].
    DnsZone {
        /// The first 96 bits of IPv6 addresses.
        ipv6_prefix: Ip6,
        /// The SOA record of responses without addresses, in wire format. The programs fill in the three pointers to
        /// the zone's name.
        soa: [u64; 7],
    }

    /// An entry of the backend cache, in which the entry node records the backend that it chose for a flow.
    CacheEntry {
        /// Client address, client port, frontend: [`CacheEntry::key_of`].
        key: u64,
        /// The chosen backend and the flow's state: a [`CachedBackend`].
        value: u64,
    }

    /// One cache line of the backend cache.
    CacheBucket { ways: [CacheEntry; 4] }

    /// Four flows of [`maps::FLOWS`], stored field by field: the first cache line holds what searches and
    /// evictions read, the second what is needed of a flow once it is found.
    FlowBucket {
        /// Client address, client port, backend port: [`FlowKey::ends`].
        ends: [u64; 4],
        backend: [Be32; 4],
        /// [`Stamp`]s. Their state also tells the protocol and whether the slot is in use.
        stamps: [u32; 4],
        original_dst: [Be32; 4],
        entry: [Be32; 4],
        /// The original destination port and the client's own port, in memory order.
        ports: [[Be16; 2]; 4],
        /// Sequence number for lock-free readers: odd while a CPU writes the bucket, two higher afterwards.
        sequence: u32,
        /// Not zero: some flows that belong here are in their second bucket, so readers must look there, too.
        overflowed: u32,
        pad: [u32; 2],
    }

    /// A connection as the backend sees it: what [`maps::FLOWS`] is searched for.
    #[repr(align(8))]
    FlowKey { client: Be32, backend: Be32, client_port: Be16, backend_port: Be16, proto: u8, pad: [u8; 3] }

    /// What replies of a flow need to get back to the client: the contents of one slot in a [`FlowBucket`].
    #[repr(align(8))]
    Flow {
        original_dst: Be32,
        /// The node that the client's packets came in by. Zero when that is this node; this node's own address when the
        /// client is inside it. For a flow to an external backend, which sees this node as its client: the real
        /// client's address, or part of its digest if that is an IPv6 address.
        entry: Be32,
        original_dst_port: Be16,
        /// The client's own source port. The key has another one if this one was taken (see [`AliasKey`]).
        original_src_port: Be16,
        /// Time of the last packet, in units of a [`Stamp`].
        seen: u32,
        state: u8,
        pad: [u8; 7],
    }

    /// A connection as the client sees it, if its source port had to be replaced: key of [`maps::ALIASES`].
    AliasKey {
        client: Be32,
        original_dst: Be32,
        backend: Be32,
        client_port: Be16,
        original_dst_port: Be16,
        backend_port: Be16,
        proto: u8,
        pad: u8,
    }

    /// The source port that the backend sees instead of the client's own.
    Alias { port: Be16, pad: u16 }

    /// A reverse NAT entry of a socket: its original destination, and the backend that it was connected to
    /// instead.
    Peer { original_dst: Be32, backend: Be32, original_dst_port: Be16, backend_port: Be16 }

    /// Four [`Peer`]s of a socket, kept in its socket storage. `next` counts up; modulo four, it is the slot to
    /// overwrite next. Only connects overwrite: further peers of an unconnected socket are in [`maps::MORE_PEERS`]. For
    /// TCP, the other bits of `next` are the id of the backend that it connected to last.
    Peers { peers: [Peer; 4], next: u32 }

    /// A socket's cookie and a backend that it receives from: key of [`maps::MORE_PEERS`].
    PeerKey { socket: u64, addr: Be32, port: Be16, pad: u16 }

    /// Traffic towards one backend, counted per CPU, at the backend's id in [`maps::BACKEND_COUNTERS`].
    BackendCounters { packets: u64, bytes: u64, flows: u64 }

    /// A caller, its original destination, and the instance that it has reached: key of [`maps::TRAFFIC`].
    #[repr(align(8))]
    TrafficKey {
        /// What it is depends on `caller_kind`: see [`traffic::CALLER_OUTSIDE`] and the constants after it.
        caller: u64,
        /// Zero if the caller has connected to a port of a node, or to the instance itself.
        vip: Be32,
        /// Zero if no instance was selected.
        backend: Be32,
        /// Both ports are zero for a service that has every port; the original one also if the caller has connected to
        /// the instance itself.
        original_dst_port: Be16,
        backend_port: Be16,
        proto: u8,
        caller_kind: u8,
        /// Not zero: the caller's socket was redirected to the mesh proxy, which counts all but its HTTP requests.
        is_redirected: u16,
    }

    /// A histogram of durations, by [`Latency::position`].
    Latency { buckets: [[u32; 8]; 22] }

    /// The traffic of an edge since its entry was created.
    TrafficCounters {
        /// TCP connections that the instance has accepted, and UDP flows.
        connections: u64,
        /// Payload towards the instance, and from it.
        bytes_in: u64,
        bytes_out: u64,
        /// HTTP responses by status class, from 1xx to 5xx.
        responses: [u64; 5],
        /// HTTP requests whose connection ended before the response began.
        unanswered: u64,
        /// Connections that the instance has refused or never answered.
        connect_failures: u64,
        /// Established connections that the instance has reset, or that were reset because it is gone.
        resets: u64,
        /// Connections that were refused because the service has no backend.
        no_backend: u64,
        /// Connections that an intention or the service's list of clients does not allow.
        denied: u64,
        /// Packets that were dropped silently for lack of a backend.
        dropped: u64,
        /// Connections that intentions would deny if they were not just audited.
        would_deny: u64,
        /// Plain connections that a strict port has refused, and those that claimed an address of the port's own node.
        refused_plain: u64,
        forged_source: u64,
        /// From the first segment of a request to that of its response.
        response_time: Latency,
        /// The round-trip time of the handshake, summed over the connections of this node's own sockets.
        connect_us: u64,
        connects_timed: u64,
    }

    /// The edge of a socket and the state of its connection, in [`maps::SOCKET_TRAFFIC`].
    SocketTraffic {
        key: TrafficKey,
        /// When the current request began.
        started_ns: u64,
        /// Payload towards the instance, and how much of it is in the edge's counters. Both wrap around.
        bytes_in: u32,
        bytes_in_counted: u32,
        /// [`traffic::ROLE_NONE`] or one of the constants after it.
        role: u8,
        /// A `packet::exchange::Phase`.
        phase: u8,
        /// Not zero: a UDP flow that has not been counted yet.
        is_opening: u8,
        is_reset_by_peer: u8,
        /// Not zero: a UDP socket that has received datagrams of a flow in the flow table.
        serves_flows: u8,
        pad: [u8; 3],
    }

    /// The data of [`maps::MESH_PORTS`]' keys. A prefix without the port is for all ports of an address or a range.
    MeshPortKey { addr: Be32, port: Be16, pad: u16 }

    /// How the mesh treats TCP connections to a port.
    MeshPort {
        /// Not zero: the port, such as a host port, leads to this one, whose entry applies.
        target: Be32,
        target_port: Be16,
        /// [`mesh::PORT_TUNNEL`] and the constants after it.
        flags: u16,
    }

    /// The data of [`maps::MESH_RULES`]' keys: a port of this node, and a subject whose meaning depends on `kind`. See
    /// [`mesh::RULE_CALLER`] and the constants after it.
    MeshRuleKey { addr: Be32, port: Be16, kind: u16, subject: [u32; 4] }

    /// A socket's part in a connection through the mesh proxy, in [`maps::MESH_SOCKETS`].
    MeshSocket {
        /// The version 2 cgroup of the process that has connected.
        cgroup: u64,
        /// The caller's address.
        source: Be32,
        original_dst: Be32,
        /// Zero: the service has none.
        backend: Be32,
        /// The backend for which the connection's traffic counts, or [`BACKEND_NONE`].
        backend_id: u32,
        source_port: Be16,
        original_dst_port: Be16,
        backend_port: Be16,
        listener_port: Be16,
        /// [`mesh::ROLE_NONE`] or one of the constants after it.
        role: u32,
        is_ipv6: u16,
        /// The port has [`mesh::PORT_NEEDS_PROXY`].
        needs_proxy: u16,
    }

    /// A TCP connection that a socket of this node is opening: key of [`maps::MESH_HANDSHAKES`]. IPv4 addresses are in
    /// IPv4-mapped form.
    Handshake {
        /// The cookie of the network namespace if the server's address is on loopback, else zero.
        netns: u64,
        client: Ip6,
        server: Ip6,
        client_port: Be16,
        server_port: Be16,
        pad: u32,
    }

    /// State that a program passes in [`maps::TAIL_CALL_STATE`] to the program that it tail-calls.
    TailCallState {
        /// The packet's source address, followed by its destination and both ports.
        client: Be32,
        original_dst: Be32,
        client_port: Be16,
        original_dst_port: Be16,
        proto: u8,
        /// TCP flags.
        flags: u8,
        /// The backend's port and address, if `reject_reason` is zero.
        target_port: Be16,
        target: Be32,
        /// The source port to show the backend, once the flow was admitted. `confirmed` says whether the flow was
        /// confirmed.
        source_port: Be16,
        confirmed: u16,
        /// Not zero: reject the packet with a reset or an ICMP error. The value is a [`Reason::code`].
        reject_reason: u32,
        /// The node that the packet came in by. Zero when that is this node.
        entry: Be32,
        /// MAC address of the neighbour that sent a tunnelled frame, in the low bytes.
        neighbour: u64,
        /// The backend's id, if this node chose it.
        backend: u32,
        /// Not zero: the packet is the first of its flow.
        is_new_flow: u32,
        /// The flow's bucket in [`maps::ENTRY_FLOWS`]. `cache_key` is its key there.
        cache_bucket: u32,
        /// The next attempt to find the flow's source port. Early attempts may only look for the flow; later ones claim
        /// a port.
        tries: u32,
        cache_key: u64,
        /// The digest of the client's address, if that is an IPv6 address.
        digest: u64,
        /// The kind of the tunnelled frame (`packet::Kind`), if the packet came through a tunnel.
        kind: u32,
        /// Whether replies use DSR. From `xdp_uplink` to `xdp_v6_tunnel`: which half of the original destination the
        /// frame carries (`packet::ipv6::dsr_half_index`).
        dsr: u32,
        /// For a packet that is too big: the MTU that it exceeds.
        mtu: u32,
        pad: u32,
    }

    /// The packet that a program is working on, for flow events: the only entry of [`maps::CURRENT_PACKET`].
    PacketInfo { src: Ip6, dst: Ip6, src_port: Be16, dst_port: Be16, proto: u8, flags: u8, pad: u16 }

    /// Selects the packets that cause flow events: the only entry of [`maps::EVENT_FILTER`].
    EventFilter {
        /// Only packets from this address. Zero: from any.
        src: Ip6,
        /// Only packets to this port. Zero: to any.
        dst_port: Be16,
        pad: u16,
        /// Sampling rate of forwarded packets that opened no flow: one in this many is reported. Zero: none.
        sample_rate: u32,
        /// Bit mask of the [`Reason`]s to report, and of [`EventFilter::FORWARDED`].
        reasons: u64,
    }

    /// Ring buffer event: what became of a packet.
    FlowEvent {
        src: Ip6,
        dst: Ip6,
        src_port: Be16,
        dst_port: Be16,
        proto: u8,
        /// TCP flags.
        flags: u8,
        /// Not zero: the packet was the first of its flow.
        opens: u16,
        /// A [`Reason::code`]. Zero: the packet went to a backend.
        reason: u32,
        backend: u32,
    }

    /// Ring buffer event: the link-layer address of a next hop has to be resolved. For IPv6, the event is an
    /// [`Ip6`] instead.
    Unresolved { addr: Be32 }
}

impl EventFilter {
    /// Bit of [`EventFilter::reasons`] for packets that went to a backend.
    pub const FORWARDED: u64 = 1 << 63;
}

impl CacheEntry {
    /// The key of a slot that a CPU is writing. No flow has it: no client has the broadcast address.
    pub const BUSY: u64 = u64::MAX;

    /// The key of a client's connection to a frontend. Never zero, as TCP has no source port 0.
    #[inline(always)]
    pub const fn key_of(client: Be32, client_port: Be16, frontend: u16) -> u64 {
        (client.get() as u64) << 32 | (client_port.get() as u64) << 16 | frontend as u64
    }
}

impl Node {
    /// This node entry with its MTU set, given the MTUs of its uplink and of the local one.
    pub fn with_mtu(self, peer_mtu: u16, local_mtu: u16) -> Self {
        let lower = if peer_mtu < local_mtu { peer_mtu.clamp(MTU_MIN, u16::MAX >> NODE_MTU_SHIFT) } else { 0 };
        Self { flags: self.flags & NODE_ROUTED | lower << NODE_MTU_SHIFT, ..self }
    }

    /// The largest IP packet that the uplinks of both this node and that one take.
    #[inline(always)]
    pub const fn mtu(&self, uplink: &Uplink) -> u16 {
        // Zero wraps around to the highest number, so one comparison is enough.
        let peer_mtu = self.flags >> NODE_MTU_SHIFT;
        if peer_mtu.wrapping_sub(1) < uplink.mtu { peer_mtu } else { uplink.mtu }
    }
}

impl Backend {
    /// The port to reach the backend at: its own, or the original destination port if it listens on every port.
    #[inline(always)]
    pub const fn port_for(&self, original_dst: Be16) -> Be16 {
        if self.port.is_zero() { original_dst } else { self.port }
    }

    /// Whether a connection to this address and port is one to this backend.
    #[inline(always)]
    pub fn is_at(&self, addr: Be32, port: Be16) -> bool {
        self.addr == addr && self.port_for(port) == port
    }
}

impl Peers {
    /// The id of the backend that a TCP socket was last connected to. The id may have been reused since, and is
    /// arbitrary for sockets that an older release connected: check it with [`Backend::is_at`].
    #[inline(always)]
    pub const fn backend_id(&self) -> u32 {
        self.next >> 2
    }

    #[inline(always)]
    pub const fn set_backend_id(&mut self, id: u32) {
        self.next = id << 2 | self.next & 3;
    }
}

impl BackendCounters {
    /// What a socket-LB TCP connection adds to its backend's counters, from the kernel's statistics: segments sent and
    /// bytes acknowledged. Both include the SYN, which is counted when the socket connects.
    #[inline(always)]
    pub const fn of_connection(segments: u32, acked: u64) -> Self {
        Self { packets: segments.saturating_sub(1) as u64, bytes: acked.saturating_sub(1), flows: 0 }
    }
}

impl IntentionKey {
    /// Length in bits of a key without the identity.
    pub const PORT_BITS: u32 = 64;
    /// Length in bits of a whole key.
    pub const BITS: u32 = 96;
    /// Linux gives clients ports from this one on. They are those whose first bit is set.
    pub const CLIENT_PORT_MIN: u16 = 1 << 15;
    /// The verdict for an identity that may not connect.
    pub const DENIED: u32 = 0;
    /// The verdict for an identity that may use both protocols.
    pub const ALLOWED: u32 = 1;
}

impl Slots {
    /// Position of a slot's id: the index into [`maps::RING_SLOTS`], and which of the pair.
    #[inline(always)]
    pub const fn position(slot: u32) -> (u32, usize) {
        (slot >> 1, slot as usize & 1)
    }
}

impl FlowKey {
    /// Client address, client port and backend port as one word. Zero for no real flow.
    #[inline(always)]
    pub const fn ends(&self) -> u64 {
        (self.client.get() as u64) << 32 | (self.client_port.get() as u64) << 16 | self.backend_port.get() as u64
    }
}

/// Names and sizes of the maps. A name is also its pin's file name.
pub mod maps {
    /// Largest number of frontends: a third of the slots, so that nearly all are in their first bucket.
    pub const VIPS_MAX: u32 = VIP_BUCKETS;
    /// Slots of all rings together: more than twice what a full table of backends needs, at up to 200 each. When a node with
    /// a backend of every service goes down, all rings are replaced at once, and the new ones are written beside the old.
    /// The map's declared size is part of its layout hash, so it stays, and the loader grows the map beyond it.
    pub const RING_SLOTS_MAX: u32 = 16 * RING_SLOT_PAIRS;

    /// `address -> interface index`, for the machine's addresses. The index is zero, except for the interfaces besides the
    /// uplink that have kernel ports. IPv4 addresses are IPv4-mapped. The map is not pinned: each load fills its own.
    pub const OWN_ADDRESSES: &str = "own_addresses";
    pub const OWN_ADDRESSES_MAX: u32 = 512;

    macro_rules! maps {
        ($($(#[$doc:meta])* $konst:ident $name:literal $kind:ident<$($type:tt),*> $size:ident = $max:expr;)+) => {
            $(
                $(#[$doc])*
                pub const $konst: &str = $name;
                #[doc = concat!("Entries of `", $name, "`.")]
                pub const $size: u32 = $max;
            )+
            /// Names of all pinned maps.
            pub const NAMES: &[&str] = &[$($name),+];
            /// Kind, types and size of each map, as text.
            pub(crate) const DEFINITIONS: &[(&str, &str)] = &[
                $(($name, concat!(stringify!($kind), "<", $(stringify!($type), ",",)* ">", stringify!($max)))),+
            ];
        };
    }

    maps! {
        /// `VipKey -> VipValue`, mmapable: the buckets that [`super::VipKey::buckets`] names.
        VIPS "vips" Array<VipBucket> VIP_BUCKETS = 32_768;
        /// `frontend -> Policy`, mmapable.
        POLICIES "policies" Array<Policy> POLICIES_MAX = 16_384;
        /// `prefix, Source -> 1`. Not preallocated. The kernel's map has twice this capacity, like `workloads`.
        SOURCES "sources" LpmTrie<Source, u32> SOURCES_MAX = 65_536;
        /// `prefix, address -> identity` of the allocations there. External addresses have none. Not preallocated, like
        /// the next one. The kernel's maps have twice this capacity: new entries are written before old ones are
        /// removed, and a restarted agent replaces all.
        WORKLOADS "workloads" LpmTrie<Be32, u32> WORKLOADS_MAX = 131_072;
        /// `prefix, IntentionKey -> 1` for identities that may connect, 0 for others. A prefix without the identity is
        /// for all that have no entry of their own. The number of TCP or UDP allows that protocol, and leaves the other
        /// one to the entries for all ports.
        INTENTIONS "intentions" LpmTrie<IntentionKey, u32> INTENTIONS_MAX = 262_144;
        /// `prefix, EgressKey -> 1` for what an egress policy lists. An allocation with a policy also has a 0 for its
        /// address alone. Not preallocated.
        EGRESS_RULES "egress_rules" LpmTrie<EgressKey, u32> EGRESS_RULES_MAX = 262_144;
        /// `address -> EgressDenial`: the last denial of each allocation.
        EGRESS_DENIALS "egress_denials" LruHash<Be32, EgressDenial> EGRESS_DENIALS_MAX = 1_024;
        /// `AffinityKey -> Affinity`.
        AFFINITIES "affinities" LruHash<AffinityKey, Affinity> AFFINITIES_MAX = 65_536;
        /// `FragmentKey -> Fragment`.
        FRAGMENTS "fragments" LruHash<FragmentKey, Fragment> FRAGMENTS_MAX = 8_192;
        /// `ring -> RingHead`, mmapable.
        RING_HEADS "ring_heads" Array<u64> RING_HEADS_MAX = 16_384;
        /// Slabs of backend ids, mmapable.
        RING_SLOTS "ring_slots" Array<Slots> RING_SLOT_PAIRS = 5_242_880;
        /// `id -> Backend`, mmapable.
        BACKENDS "backends" Array<Backend> BACKENDS_MAX = 131_072;
        /// `node index -> Node`, mmapable.
        NODES "nodes" Array<Node> NODES_MAX = 8_192;
        /// `node index -> Tunnel`, mmapable.
        TUNNELS "tunnels" Array<Tunnel> TUNNELS_MAX = 8_192;
        /// `node address -> node index`.
        NODE_BY_ADDR "node_by_addr" Hash<Be32, u32> NODE_BY_ADDR_MAX = 8_192;
        /// `low bits of a node address -> CachedNode`, mmapable.
        NODE_CACHE "near_nodes" Array<CachedNode> NODE_CACHE_MAX = 4_096;
        /// `hash of both ends -> NextHop`, per CPU.
        NEXT_HOPS "next_hops" PerCpuArray<NextHop> NEXT_HOPS_MAX = 1_024;
        /// `index of a VLAN's interface -> Vlan`.
        VLANS "vlans" Hash<u32, Vlan> VLANS_MAX = 4_096;
        /// `0 -> VLAN tag` of the current frame, per CPU. Zero: it had none.
        TAG "tag" PerCpuArray<u32> TAG_MAX = 1;
        /// `block -> node index`, this node's own blocks included (as `NODE_SELF`).
        BLOCKS "blocks" Hash<Be32, u32> BLOCKS_MAX = 65_536;
        /// `surrogate -> address`: the node's external IPv6 addresses other than [`super::Uplink::external_ipv6`], by
        /// their [`super::Ip6::surrogate`].
        EXTERNAL_ADDRS "edges" Hash<Be32, Ip6> EXTERNAL_ADDRS_MAX = 64;
        /// `original_dst -> address`: external IPv6 addresses of other nodes, by their key in the flow table. Each half
        /// is learned separately from tunnelled frames; an unknown half is zero.
        PEER_EXTERNAL_ADDRS "peer_edges" LruHash<Be32, Ip6> PEER_EXTERNAL_ADDRS_MAX = 4_096;
        /// `surrogate -> address`: external backends with an IPv6 address, by its [`super::Ip6::surrogate`]. Not
        /// preallocated. The kernel's map has twice this capacity, like `workloads`.
        EXTERNAL_BACKENDS "outsiders" Hash<Be32, Ip6> EXTERNAL_BACKENDS_MAX = 4_096;
        /// `FlowKey -> address`: the IPv6 clients of flows to external backends. A fragmented reply has another entry,
        /// keyed by what its fragments share, for those without ports. A client's next packet restores an evicted
        /// entry.
        SNAT_CLIENTS "outside_clients" LruHash<FlowKey, Ip6> SNAT_CLIENTS_MAX = 32_768;
        /// `alloc address -> Endpoint`.
        ENDPOINTS "endpoints" Hash<Be32, Endpoint> ENDPOINTS_MAX = 4_096;
        /// `low byte of an alloc address -> CachedEndpoint`, mmapable.
        ENDPOINT_CACHE "near_endpoints" Array<CachedEndpoint> ENDPOINT_CACHE_MAX = 256;
        /// `0 -> Uplink`.
        UPLINK "uplink" Array<Uplink> UPLINK_MAX = 1;
        /// The backend cache: the backends that this node chose for flows. Shared by all CPUs, mmapable. The loader
        /// sets the number of buckets; this is the default.
        ENTRY_FLOWS "entry_flows" Array<CacheBucket> ENTRY_BUCKETS = 65_536;
        /// Flows to backends of this node, shared by all CPUs, mmapable. The loader sets the number of buckets; this is
        /// the default.
        FLOWS "flows" Array<FlowBucket> FLOW_BUCKETS = 65_536;
        /// `AliasKey -> Alias`.
        ALIASES "aliases" LruHash<AliasKey, Alias> ALIASES_MAX = 16_384;
        /// When an alias was last made or used, in jiffies, indexed by the low bits of the flow's hash. Zero: never,
        /// which saves nearly every flow the lookup in `aliases`.
        ALIAS_HINTS "alias_hints" Array<u32> ALIAS_HINTS_MAX = 4_096;
        /// The original destinations of a socket: socket storage, freed together with the socket.
        PEERS "peers" SkStorage<Peers> PEERS_MAX = 0;
        /// `PeerKey -> Peer`, for sockets that send datagrams to more services than their socket storage holds.
        MORE_PEERS "more_peers" LruHash<PeerKey, Peer> MORE_PEERS_MAX = 65_536;
        /// `id -> BackendCounters`.
        BACKEND_COUNTERS "backend_counters" PerCpuArray<BackendCounters> BACKEND_COUNTERS_MAX = 131_072;
        /// `frontend -> u64`: connections to it that this node reset or refused because there was no backend to send
        /// them to.
        RESETS "resets" PerCpuArray<u64> RESETS_MAX = 16_384;
        /// `address of an instance -> u64`: connections that a local instance has reset, and aborted socket-LB
        /// connections of this node. The port is zero if the instance serves every port.
        BACKEND_RESETS "backend_resets" LruHash<VipKey, u64> BACKEND_RESETS_MAX = 4_096;
        /// `Reason -> u64`.
        REASONS "reasons" PerCpuArray<u64> REASONS_MAX = 64;
        /// XDP programs that others tail-call, at the indices in [`crate::programs`].
        PROGRAMS "programs" ProgramArray<u32> PROGRAMS_MAX = 32;
        /// TC programs that others tail-call. XDP and TC programs cannot share one program array.
        TC_PROGRAMS "tc_programs" ProgramArray<u32> TC_PROGRAMS_MAX = 48;
        /// `0 -> TailCallState`, per CPU.
        TAIL_CALL_STATE "parked" PerCpuArray<TailCallState> TAIL_CALL_STATE_MAX = 1;
        /// `netns cookie -> address`: the network namespaces whose sockets are connected to backends, with their
        /// source address.
        SOCKET_LB_NETNS "scope" Hash<u64, Be32> SOCKET_LB_NETNS_MAX = 4_096;
        /// `DnsName -> DnsAnswer`. Without entries, it takes 2 MiB.
        DNS_ANSWERS "dns_answers" Hash<DnsName, DnsAnswer> DNS_ANSWERS_MAX = 131_072;
        /// `0 -> DnsZone`.
        DNS_ZONE "dns_zone" Array<DnsZone> DNS_ZONE_MAX = 1;
        /// Ring buffer of `Unresolved`, in bytes.
        UNRESOLVED "unresolved" RingBuf<Unresolved> UNRESOLVED_BYTES = 65_536;
        /// `0 -> EventFilter`.
        EVENT_FILTER "listen" Array<EventFilter> EVENT_FILTER_MAX = 1;
        /// `0 -> PacketInfo`, per CPU.
        CURRENT_PACKET "who" PerCpuArray<PacketInfo> CURRENT_PACKET_MAX = 1;
        /// Ring buffer of `FlowEvent`, in bytes.
        EVENTS "events" RingBuf<FlowEvent> EVENTS_BYTES = 262_144;
        /// `TrafficKey -> TrafficCounters`, shared by all CPUs. Not preallocated. The agent removes idle entries.
        TRAFFIC "traffic" Hash<TrafficKey, TrafficCounters> TRAFFIC_MAX = 8_192;
        /// `0 -> TrafficCounters` of the edges that found no room in `traffic`.
        OTHER_TRAFFIC "other_traffic" Array<TrafficCounters> OTHER_TRAFFIC_MAX = 1;
        /// `TrafficKey -> 0`: the callers that wait for a service without a backend. The agent empties it.
        WAKE_REQUESTS "wake_requests" LruHash<TrafficKey, u32> WAKE_REQUESTS_MAX = 4_096;
        /// `TrafficKey -> calls` to ports that a virtual address lacks. The agent empties it.
        UNMATCHED "unmatched" LruHash<TrafficKey, u32> UNMATCHED_MAX = 1_024;
        /// `0 -> the lowest virtual address`, and `1 -> the number of addresses` up to the highest, in host order.
        VIP_SPAN "vip_span" Array<u32> VIP_SPAN_MAX = 2;
        /// `slot ->` [`super::Attempt`], mmapable.
        ATTEMPTS "attempts" Array<u64> ATTEMPTS_MAX = 2_048;
        /// `FlowKey ->` the time, as in a [`super::Stamp`], at which the connection's first refusal was dropped.
        REFUSED_FLOWS "refused_flows" LruHash<FlowKey, u32> REFUSED_FLOWS_MAX = 4_096;
        /// `address and port -> generation` of the routing in which a service has left them. The key is the word of a
        /// `VipKey` without a protocol, and port 0 stands for all. Not preallocated, like the next one.
        RETIRED_PORTS "retired_ports" Hash<u64, u64> RETIRED_PORTS_MAX = 16_384;
        /// `address or block of a node -> generation` that its routing has at least. It is refused at ports that were retired
        /// later. Address 0 has an entry while any other has.
        STALE_NODES "stale_nodes" Hash<Be32, u64> STALE_NODES_MAX = 16_384;
        /// `0 -> generation` of the routing that the maps were compiled from, or zero. Only the next agent reads it.
        GENERATION "generation" Array<u64> GENERATION_MAX = 1;
        /// The edge of a socket: socket storage, freed together with the socket.
        SOCKET_TRAFFIC "socket_traffic" SkStorage<SocketTraffic> SOCKET_TRAFFIC_MAX = 0;
        /// `prefix, MeshPortKey -> MeshPort`. Not preallocated, like the next one.
        MESH_PORTS "mesh_ports" LpmTrie<MeshPortKey, MeshPort> MESH_PORTS_MAX = 1_048_576;
        /// `prefix, MeshRuleKey -> verdict`.
        MESH_RULES "mesh_rules" LpmTrie<MeshRuleKey, u32> MESH_RULES_MAX = 1_048_576;
        /// `netns cookie -> address`: the network namespaces whose sockets are connected to backends only if those are
        /// in the mesh. Not preallocated, like the next two.
        MESH_NETNS "mesh_netns" Hash<u64, Be32> MESH_NETNS_MAX = 4_096;
        /// `netns cookie -> port` of the mesh proxy's listeners on loopback. That process writes it.
        MESH_LISTENERS "mesh_listeners" Hash<u64, u32> MESH_LISTENERS_MAX = 4_096;
        /// `Handshake -> MeshSocket` for the socket that accepts the connection.
        MESH_HANDSHAKES "mesh_handshakes" Hash<Handshake, MeshSocket> MESH_HANDSHAKES_MAX = 32_768;
        /// Socket storage, which the mesh proxy also reads and writes.
        MESH_SOCKETS "mesh_sockets" SkStorage<MeshSocket> MESH_SOCKETS_MAX = 0;
        /// `prefix, Source -> verdict`; see [`super::firewall`]. Not preallocated.
        FIREWALL "firewall" LpmTrie<Source, u32> FIREWALL_MAX = 1_048_576;
    }
}

/// Names of the programs in the object, and the indices by which some of them are tail-called.
pub mod programs {
    /// XDP at the uplink.
    pub const XDP_UPLINK: &str = "xdp_uplink";
    /// TC ingress at the host side of an allocation's veth.
    pub const TC_VETH: &str = "tc_veth";
    /// TC egress at the uplink.
    pub const TC_UPLINK: &str = "tc_uplink";
    /// TC ingress at the uplink in TC mode, and at further interfaces with kernel ports.
    pub const TC_INGRESS: &str = "tc_ingress";
    /// [`TC_INGRESS`] for a layer-3 device.
    pub const TC_L3_INGRESS: &str = "tc_l3_ingress";
    /// TC egress at other interfaces than the uplink by which replies to clients may leave.
    pub const TC_EGRESS: &str = "tc_egress";
    /// [`TC_EGRESS`] and [`TC_UPLINK`] for a layer-3 device.
    pub const TC_L3_EGRESS: &str = "tc_l3_egress";
    /// TC ingress at the uplink: attached while the node's own network has strict ports.
    pub const TC_STRICT: &str = "tc_strict";
    /// TC ingress at the WireGuard device. It and the next two are attached only if the node uses WireGuard.
    pub const TC_WIREGUARD_DECRYPTED: &str = "tc_wireguard_decrypted";
    /// TC ingress at the end of the WireGuard veth pair that has no XDP program.
    pub const TC_WIREGUARD_SENT: &str = "tc_wireguard_sent";
    /// TC ingress at the end of that pair that has [`XDP_UPLINK`].
    pub const TC_WIREGUARD_PASSED: &str = "tc_wireguard_passed";
    /// cgroup `connect4`.
    pub const CONNECT4: &str = "connect4";
    /// cgroup `sendmsg4`.
    pub const SENDMSG4: &str = "sendmsg4";
    /// cgroup `recvmsg4`.
    pub const RECVMSG4: &str = "recvmsg4";
    /// cgroup `getpeername4`.
    pub const GETPEERNAME4: &str = "getpeername4";
    /// cgroup `getsockname4`.
    pub const GETSOCKNAME4: &str = "getsockname4";
    /// cgroup `connect6`. It and the next four are the hooks for IPv6 sockets.
    pub const CONNECT6: &str = "connect6";
    pub const SENDMSG6: &str = "sendmsg6";
    pub const RECVMSG6: &str = "recvmsg6";
    pub const GETPEERNAME6: &str = "getpeername6";
    pub const GETSOCKNAME6: &str = "getsockname6";
    /// `sk_lookup` in the network namespaces of allocations whose ports are strict or protected by intentions.
    pub const INTENTIONS_HOOK: &str = "intention_check";
    /// cgroup `sock_ops`: counts connections that [`CONNECT4`] or [`CONNECT6`] has translated.
    pub const SOCKET_STATS: &str = "socket_stats";
    /// cgroup `skb`, for the packets that sockets receive: counts the traffic of edges.
    pub const TRAFFIC_INGRESS: &str = "traffic_ingress";
    /// The same for the packets that they send.
    pub const TRAFFIC_EGRESS: &str = "traffic_egress";
    pub const TRAFFIC_HOOKS: [&str; 2] = [TRAFFIC_INGRESS, TRAFFIC_EGRESS];
    /// The other programs attached to the root of the cgroup hierarchy.
    pub const SOCKET_HOOKS: [&str; 10] = [
        CONNECT4,
        SENDMSG4,
        RECVMSG4,
        GETPEERNAME4,
        GETSOCKNAME4,
        CONNECT6,
        SENDMSG6,
        RECVMSG6,
        GETPEERNAME6,
        GETSOCKNAME6,
    ];

    /// Inserts the flow of a packet for a local backend into the flow table.
    pub const ADMIT: u32 = 0;
    /// Delivers admitted packets to local backends, and resets connections without a backend.
    pub const DELIVER: u32 = 1;
    /// For packets with IPv4 options.
    pub const OPTIONS: u32 = 2;
    /// For fragmented IPv4 packets.
    pub const FRAGMENT: u32 = 3;
    /// For ICMP.
    pub const ICMP: u32 = 4;
    /// For tunnelled packets without a transport header of their own: later fragments and ICMP errors.
    pub const TUNNEL_ICMP_FRAG: u32 = 5;
    /// Sends an ICMP error for a packet that was not forwarded.
    pub const ICMP_ERROR: u32 = 6;
    /// For services with a [`Policy`](super::Policy): allowed clients, affinity, direct replies.
    pub const POLICY: u32 = 7;
    /// [`XDP_UPLINK`], which starts over with a frame whose tag or IPv4 options were removed.
    pub const RECIRCULATE: u32 = 8;
    /// For frames with a VLAN tag.
    pub const VLAN: u32 = 9;
    /// Selects the SNAT source port of a flow to an external backend.
    pub const SNAT: u32 = 10;
    /// Sends a packet to an external backend, from the port that [`SNAT`] selected.
    pub const SNAT_FORWARD: u32 = 11;
    /// Reverses the SNAT for replies of external backends.
    pub const SNAT_REPLY: u32 = 12;
    /// For packets from other nodes' allocations that arrive without a tunnel.
    pub const ROUTED: u32 = 13;
    /// Sends a client's ICMP errors about packets from an external backend on to that backend.
    pub const SNAT_ICMP: u32 = 14;
    /// For ICMP errors that come back to a client through a tunnel.
    pub const REPLY_ICMP: u32 = 15;
    /// For IPv6 frames from clients.
    pub const V6: u32 = 16;
    /// For IPv6 frames that another node sent through a tunnel.
    pub const V6_TUNNEL: u32 = 17;
    /// [`ADMIT`] for IPv6 flows.
    pub const V6_ADMIT: u32 = 18;
    /// [`DELIVER`] for IPv6 packets.
    pub const V6_DELIVER: u32 = 19;
    /// For ICMPv6 from clients.
    pub const V6_ICMP: u32 = 20;
    /// For fragmented IPv6 packets from clients.
    pub const V6_FRAGMENT: u32 = 21;
    /// [`TUNNEL_ICMP_FRAG`] for IPv6.
    pub const V6_TUNNEL_ICMP_FRAG: u32 = 22;
    /// [`SNAT_FORWARD`] for IPv6 packets.
    pub const V6_SNAT_FORWARD: u32 = 23;
    /// [`SNAT_REPLY`] for IPv6, and for ICMPv6 errors about what [`V6_SNAT_FORWARD`] has sent.
    pub const V6_SNAT_REPLY: u32 = 24;
    /// [`SNAT_ICMP`] for IPv6.
    pub const V6_SNAT_ICMP: u32 = 25;
    /// [`TC_DNS`] for clients outside the node.
    pub const DNS: u32 = 26;
    /// For the agent's test of the uplink's driver.
    pub const PROOF: u32 = 27;
    /// The XDP programs that others tail-call, with their indices in [`super::maps::PROGRAMS`].
    pub const XDP_TAIL_CALLS: [(u32, &str); 28] = [
        (ADMIT, "xdp_admit"),
        (DELIVER, "xdp_deliver"),
        (OPTIONS, "xdp_options"),
        (FRAGMENT, "xdp_fragment"),
        (ICMP, "xdp_icmp"),
        (TUNNEL_ICMP_FRAG, "xdp_tunnel_icmp_frag"),
        (ICMP_ERROR, "xdp_icmp_error"),
        (POLICY, "xdp_policy"),
        (RECIRCULATE, XDP_UPLINK),
        (VLAN, "xdp_vlan"),
        (SNAT, "xdp_snat"),
        (SNAT_FORWARD, "xdp_snat_forward"),
        (SNAT_REPLY, "xdp_snat_reply"),
        (ROUTED, "xdp_routed"),
        (SNAT_ICMP, "xdp_snat_icmp"),
        (REPLY_ICMP, "xdp_reply_icmp"),
        (V6, "xdp_v6"),
        (V6_TUNNEL, "xdp_v6_tunnel"),
        (V6_ADMIT, "xdp_v6_admit"),
        (V6_DELIVER, "xdp_v6_deliver"),
        (V6_ICMP, "xdp_v6_icmp"),
        (V6_FRAGMENT, "xdp_v6_fragment"),
        (V6_TUNNEL_ICMP_FRAG, "xdp_v6_tunnel_icmp_frag"),
        (V6_SNAT_FORWARD, "xdp_v6_snat_forward"),
        (V6_SNAT_REPLY, "xdp_v6_snat_reply"),
        (V6_SNAT_ICMP, "xdp_v6_snat_icmp"),
        (DNS, "xdp_dns"),
        (PROOF, "xdp_proof"),
    ];
    /// Where the indices of [`TC_INGRESS_TAIL_CALLS`] begin in [`super::maps::TC_PROGRAMS`].
    pub const TC_INGRESS_BASE: u32 = 16;
    /// The twins of [`XDP_TAIL_CALLS`]. TC needs none for [`VLAN`] and [`PROOF`].
    pub const TC_INGRESS_TAIL_CALLS: [(u32, &str); 26] = [
        (ADMIT, "tc_in_admit"),
        (DELIVER, "tc_in_deliver"),
        (OPTIONS, "tc_in_options"),
        (FRAGMENT, "tc_in_fragment"),
        (ICMP, "tc_in_icmp"),
        (TUNNEL_ICMP_FRAG, "tc_in_tunnel_icmp_frag"),
        (ICMP_ERROR, "tc_in_icmp_error"),
        (POLICY, "tc_in_policy"),
        (RECIRCULATE, "tc_in_uplink"),
        (SNAT, "tc_in_snat"),
        (SNAT_FORWARD, "tc_in_snat_forward"),
        (SNAT_REPLY, "tc_in_snat_reply"),
        (ROUTED, "tc_in_routed"),
        (SNAT_ICMP, "tc_in_snat_icmp"),
        (REPLY_ICMP, "tc_in_reply_icmp"),
        (V6, "tc_in_v6"),
        (V6_TUNNEL, "tc_in_v6_tunnel"),
        (V6_ADMIT, "tc_in_v6_admit"),
        (V6_DELIVER, "tc_in_v6_deliver"),
        (V6_ICMP, "tc_in_v6_icmp"),
        (V6_FRAGMENT, "tc_in_v6_fragment"),
        (V6_TUNNEL_ICMP_FRAG, "tc_in_v6_tunnel_icmp_frag"),
        (V6_SNAT_FORWARD, "tc_in_v6_snat_forward"),
        (V6_SNAT_REPLY, "tc_in_v6_snat_reply"),
        (V6_SNAT_ICMP, "tc_in_v6_snat_icmp"),
        (DNS, "tc_in_dns"),
    ];

    /// [`TC_VETH`] for IPv6 packets.
    pub const TC_V6: u32 = 0;
    /// [`TC_UPLINK`] for IPv6 packets.
    pub const TC_V6_UPLINK: u32 = 1;
    /// For ICMP and fragmented packets.
    pub const TC_ICMP_FRAG: u32 = 2;
    /// Chooses a backend for an allocation's packet to a service.
    pub const TC_SERVICE: u32 = 3;
    /// [`TC_SERVICE`] for IPv6.
    pub const TC_V6_SERVICE: u32 = 4;
    /// Inserts the flow of an allocation's packet for a local backend into the flow table.
    pub const TC_SERVICE_ADMIT: u32 = 5;
    /// Delivers an allocation's packet to a local backend.
    pub const TC_SERVICE_DELIVER: u32 = 6;
    /// Delivers a reply to a client on this node.
    pub const TC_LOCAL_REPLY: u32 = 7;
    /// [`TC_ICMP_FRAG`] for IPv6.
    pub const TC_V6_ICMP_FRAG: u32 = 8;
    /// [`SNAT`] and [`SNAT_FORWARD`] in one, for packets from allocations.
    pub const TC_SNAT: u32 = 9;
    /// Sends "packet too big" to an allocation or the node's own stack.
    pub const TC_ICMP_ERROR: u32 = 10;
    /// Fragments packets which are too long for the tunnel.
    pub const TC_FRAGMENT: u32 = 11;
    /// Answers DNS queries of allocations.
    pub const TC_DNS: u32 = 12;
    /// [`OPTIONS`] for packets from allocations.
    pub const TC_OPTIONS: u32 = 13;
    /// Sends an IPv6 packet to an external backend, from the port that [`TC_SNAT`] selected.
    pub const TC_V6_SNAT: u32 = 14;
    /// [`TC_UPLINK`], for [`TC_EGRESS`] and [`TC_L3_EGRESS`].
    pub const TC_HOST_EGRESS: u32 = 15;
    /// The TC programs that others tail-call, with their indices in [`super::maps::TC_PROGRAMS`].
    pub const TC_TAIL_CALLS: [(u32, &str); 16] = [
        (TC_V6, "tc_v6"),
        (TC_V6_UPLINK, "tc_v6_uplink"),
        (TC_ICMP_FRAG, "tc_icmp_frag"),
        (TC_SERVICE, "tc_service"),
        (TC_V6_SERVICE, "tc_v6_service"),
        (TC_SERVICE_ADMIT, "tc_service_admit"),
        (TC_SERVICE_DELIVER, "tc_service_deliver"),
        (TC_LOCAL_REPLY, "tc_local_reply"),
        (TC_V6_ICMP_FRAG, "tc_v6_icmp_frag"),
        (TC_SNAT, "tc_snat"),
        (TC_ICMP_ERROR, "tc_icmp_error"),
        (TC_FRAGMENT, "tc_fragment"),
        (TC_DNS, "tc_dns"),
        (TC_OPTIONS, "tc_options"),
        (TC_V6_SNAT, "tc_v6_snat"),
        (TC_HOST_EGRESS, TC_UPLINK),
    ];
}

pub use layout::{element_type, encoding_of, fields_of, layout_hash, stored_name};
