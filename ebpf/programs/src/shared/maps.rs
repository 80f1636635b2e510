//! The maps. [`abi::maps`] says what each one holds, and sets its size.
//!
//! The name in each attribute is part of the map's pin, by which the next release finds the map. So
//! it stays the same when the static is renamed.

use abi::{
    Affinity, AffinityKey, Alias, AliasKey, Backend, BackendCounters, Be32, CacheBucket, CachedEndpoint, CachedNode,
    DnsAnswer, DnsName, DnsZone, EgressDenial, EgressKey, Endpoint, EventFilter, FlowBucket, FlowKey, Fragment,
    FragmentKey, Handshake, IntentionKey, Ip6, MeshPort, MeshPortKey, MeshRuleKey, MeshSocket, NextHop, Node,
    PacketInfo, Peer, PeerKey, Peers, Policy, Slots, SocketTraffic, Source, TailCallState, TrafficCounters, TrafficKey,
    Tunnel, Uplink, VipBucket, VipKey, Vlan, maps as size,
};
use aya_ebpf::{
    bindings::{BPF_F_MMAPABLE, BPF_F_NO_PREALLOC},
    btf_maps::{Array, HashMap, LpmTrie, LruHashMap, PerCpuArray, ProgramArray, RingBuf, SkStorage},
    macros::btf_map,
};

const MMAPABLE: usize = BPF_F_MMAPABLE as usize;
const NO_PREALLOC: usize = BPF_F_NO_PREALLOC as usize;

// Frontends and their policies. The tries have twice their nominal size, because new entries are
// written before old ones are removed.
#[btf_map(name = "vips")]
pub static VIPS: Array<VipBucket, { size::VIP_BUCKETS as usize }, MMAPABLE> = Array::new();
#[btf_map(name = "policies")]
pub static POLICIES: Array<Policy, { size::POLICIES_MAX as usize }, MMAPABLE> = Array::new();
#[btf_map(name = "sources")]
pub static SOURCES: LpmTrie<Source, u32, { 2 * size::SOURCES_MAX as usize }> = LpmTrie::new();
#[btf_map(name = "firewall")]
pub static FIREWALL: LpmTrie<Source, u32, { size::FIREWALL_MAX as usize }> = LpmTrie::new();
#[btf_map(name = "workloads")]
pub static WORKLOADS: LpmTrie<Be32, u32, { 2 * size::WORKLOADS_MAX as usize }> = LpmTrie::new();
#[btf_map(name = "intentions")]
pub static INTENTIONS: LpmTrie<IntentionKey, u32, { 2 * size::INTENTIONS_MAX as usize }> = LpmTrie::new();
#[btf_map(name = "egress_rules")]
pub static EGRESS_RULES: LpmTrie<EgressKey, u32, { size::EGRESS_RULES_MAX as usize }> = LpmTrie::new();
#[btf_map(name = "egress_denials")]
pub static EGRESS_DENIALS: LruHashMap<Be32, EgressDenial, { size::EGRESS_DENIALS_MAX as usize }> = LruHashMap::new();
#[btf_map(name = "affinities")]
pub static AFFINITIES: LruHashMap<AffinityKey, Affinity, { size::AFFINITIES_MAX as usize }> = LruHashMap::new();
#[btf_map(name = "fragments")]
pub static FRAGMENTS: LruHashMap<FragmentKey, Fragment, { size::FRAGMENTS_MAX as usize }> = LruHashMap::new();

// Rings and backends. The loader starts slots and backends smaller, and lets them grow.
#[btf_map(name = "ring_heads")]
pub static RING_HEADS: Array<u64, { size::RING_HEADS_MAX as usize }, MMAPABLE> = Array::new();
#[btf_map(name = "ring_slots")]
pub static RING_SLOTS: Array<Slots, { size::RING_SLOT_PAIRS as usize }, MMAPABLE> = Array::new();
#[btf_map(name = "backends")]
pub static BACKENDS: Array<Backend, { size::BACKENDS_MAX as usize }, MMAPABLE> = Array::new();

// Other nodes, and the routes to them and to clients.
#[btf_map(name = "nodes")]
pub static NODES: Array<Node, { size::NODES_MAX as usize }, MMAPABLE> = Array::new();
#[btf_map(name = "tunnels")]
pub static TUNNELS: Array<Tunnel, { size::TUNNELS_MAX as usize }, MMAPABLE> = Array::new();
#[btf_map(name = "node_by_addr")]
pub static NODE_BY_ADDR: HashMap<Be32, u32, { size::NODE_BY_ADDR_MAX as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "near_nodes")]
pub static NODE_CACHE: Array<CachedNode, { size::NODE_CACHE_MAX as usize }, MMAPABLE> = Array::new();
#[btf_map(name = "next_hops")]
pub static NEXT_HOPS: PerCpuArray<NextHop, { size::NEXT_HOPS_MAX as usize }> = PerCpuArray::new();
#[btf_map(name = "vlans")]
pub static VLANS: HashMap<u32, Vlan, { size::VLANS_MAX as usize }> = HashMap::new();
#[btf_map(name = "tag")]
pub static TAG: PerCpuArray<u32, { size::TAG_MAX as usize }> = PerCpuArray::new();
#[btf_map(name = "blocks")]
pub static BLOCKS: HashMap<Be32, u32, { size::BLOCKS_MAX as usize }, NO_PREALLOC> = HashMap::new();

// IPv6 addresses that are represented by IPv4 keys.
#[btf_map(name = "edges")]
pub static EXTERNAL_ADDRS: HashMap<Be32, Ip6, { size::EXTERNAL_ADDRS_MAX as usize }> = HashMap::new();
#[btf_map(name = "peer_edges")]
pub static PEER_EXTERNAL_ADDRS: LruHashMap<Be32, Ip6, { size::PEER_EXTERNAL_ADDRS_MAX as usize }> = LruHashMap::new();
#[btf_map(name = "outsiders")]
pub static EXTERNAL_BACKENDS: HashMap<Be32, Ip6, { 2 * size::EXTERNAL_BACKENDS_MAX as usize }, NO_PREALLOC> =
    HashMap::new();
#[btf_map(name = "outside_clients")]
pub static SNAT_CLIENTS: LruHashMap<FlowKey, Ip6, { size::SNAT_CLIENTS_MAX as usize }> = LruHashMap::new();

// This node and its allocations.
#[btf_map(name = "endpoints")]
pub static ENDPOINTS: HashMap<Be32, Endpoint, { size::ENDPOINTS_MAX as usize }> = HashMap::new();
#[btf_map(name = "near_endpoints")]
pub static ENDPOINT_CACHE: Array<CachedEndpoint, { size::ENDPOINT_CACHE_MAX as usize }, MMAPABLE> = Array::new();
#[btf_map(name = "uplink")]
pub static UPLINK: Array<Uplink, { size::UPLINK_MAX as usize }> = Array::new();

// The backend cache and the flow table. The loader sets their sizes. Being mmapable also aligns
// their memory to a page, so that buckets are aligned to cache lines.
#[btf_map(name = "entry_flows")]
pub static ENTRY_FLOWS: Array<CacheBucket, { size::ENTRY_BUCKETS as usize }, MMAPABLE> = Array::new();
#[btf_map(name = "flows")]
pub static FLOWS: Array<FlowBucket, { size::FLOW_BUCKETS as usize }, MMAPABLE> = Array::new();
#[btf_map(name = "aliases")]
pub static ALIASES: LruHashMap<AliasKey, Alias, { size::ALIASES_MAX as usize }> = LruHashMap::new();
#[btf_map(name = "alias_hints")]
pub static ALIAS_HINTS: Array<u32, { size::ALIAS_HINTS_MAX as usize }> = Array::new();

// Socket load balancing.
#[btf_map(name = "scope")]
pub static SOCKET_LB_NETNS: HashMap<u64, Be32, { size::SOCKET_LB_NETNS_MAX as usize }> = HashMap::new();
#[btf_map(name = "peers")]
pub static PEERS: SkStorage<Peers> = SkStorage::new();
#[btf_map(name = "more_peers")]
pub static MORE_PEERS: LruHashMap<PeerKey, Peer, { size::MORE_PEERS_MAX as usize }> = LruHashMap::new();

// Counters.
#[btf_map(name = "backend_counters")]
pub static BACKEND_COUNTERS: PerCpuArray<BackendCounters, { size::BACKEND_COUNTERS_MAX as usize }> = PerCpuArray::new();
#[btf_map(name = "resets")]
pub static RESETS: PerCpuArray<u64, { size::RESETS_MAX as usize }> = PerCpuArray::new();
#[btf_map(name = "backend_resets")]
pub static BACKEND_RESETS: LruHashMap<VipKey, u64, { size::BACKEND_RESETS_MAX as usize }> = LruHashMap::new();
#[btf_map(name = "reasons")]
pub static REASONS: PerCpuArray<u64, { size::REASONS_MAX as usize }> = PerCpuArray::new();

// Tail calls.
#[btf_map(name = "programs")]
pub static PROGRAMS: ProgramArray<{ size::PROGRAMS_MAX as usize }> = ProgramArray::new();
#[btf_map(name = "tc_programs")]
pub static TC_PROGRAMS: ProgramArray<{ size::TC_PROGRAMS_MAX as usize }> = ProgramArray::new();
#[btf_map(name = "parked")]
pub static TAIL_CALL_STATE: PerCpuArray<TailCallState, { size::TAIL_CALL_STATE_MAX as usize }> = PerCpuArray::new();

// DNS.
#[btf_map(name = "dns_answers")]
pub static DNS_ANSWERS: HashMap<DnsName, DnsAnswer, { size::DNS_ANSWERS_MAX as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "dns_zone")]
pub static DNS_ZONE: Array<DnsZone, { size::DNS_ZONE_MAX as usize }> = Array::new();

// Events for user space.
#[btf_map(name = "unresolved")]
pub static UNRESOLVED: RingBuf<(), { size::UNRESOLVED_BYTES as usize }> = RingBuf::new();
#[btf_map(name = "listen")]
pub static EVENT_FILTER: Array<EventFilter, { size::EVENT_FILTER_MAX as usize }> = Array::new();
#[btf_map(name = "who")]
pub static CURRENT_PACKET: PerCpuArray<PacketInfo, { size::CURRENT_PACKET_MAX as usize }> = PerCpuArray::new();
#[btf_map(name = "events")]
pub static EVENTS: RingBuf<(), { size::EVENTS_BYTES as usize }> = RingBuf::new();

// Traffic metrics.
#[btf_map(name = "traffic")]
pub static TRAFFIC: HashMap<TrafficKey, TrafficCounters, { size::TRAFFIC_MAX as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "other_traffic")]
pub static OTHER_TRAFFIC: Array<TrafficCounters, { size::OTHER_TRAFFIC_MAX as usize }> = Array::new();
#[btf_map(name = "unmatched")]
pub static UNMATCHED: LruHashMap<TrafficKey, u32, { size::UNMATCHED_MAX as usize }> = LruHashMap::new();
#[btf_map(name = "vip_span")]
pub static VIP_SPAN: Array<u32, { size::VIP_SPAN_MAX as usize }> = Array::new();
#[btf_map(name = "wake_requests")]
pub static WAKE_REQUESTS: LruHashMap<TrafficKey, u32, { size::WAKE_REQUESTS_MAX as usize }> = LruHashMap::new();
#[btf_map(name = "socket_traffic")]
pub static SOCKET_TRAFFIC: SkStorage<SocketTraffic> = SkStorage::new();

// Failures of instances, and nodes with outdated routes.
#[btf_map(name = "attempts")]
pub static ATTEMPTS: Array<u64, { size::ATTEMPTS_MAX as usize }, MMAPABLE> = Array::new();
#[btf_map(name = "refused_flows")]
pub static REFUSED_FLOWS: LruHashMap<FlowKey, u32, { size::REFUSED_FLOWS_MAX as usize }> = LruHashMap::new();
#[btf_map(name = "retired_ports")]
pub static RETIRED_PORTS: HashMap<u64, u64, { size::RETIRED_PORTS_MAX as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "stale_nodes")]
pub static STALE_NODES: HashMap<Be32, u64, { size::STALE_NODES_MAX as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "generation")]
pub static GENERATION: Array<u64, { size::GENERATION_MAX as usize }> = Array::new();

// The service mesh.
#[btf_map(name = "mesh_ports")]
pub static MESH_PORTS: LpmTrie<MeshPortKey, MeshPort, { size::MESH_PORTS_MAX as usize }> = LpmTrie::new();
#[btf_map(name = "mesh_rules")]
pub static MESH_RULES: LpmTrie<MeshRuleKey, u32, { size::MESH_RULES_MAX as usize }> = LpmTrie::new();
#[btf_map(name = "mesh_netns")]
pub static MESH_NETNS: HashMap<u64, Be32, { size::MESH_NETNS_MAX as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "mesh_listeners")]
pub static MESH_LISTENERS: HashMap<u64, u32, { size::MESH_LISTENERS_MAX as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "mesh_handshakes")]
pub static MESH_HANDSHAKES: HashMap<Handshake, MeshSocket, { size::MESH_HANDSHAKES_MAX as usize }, NO_PREALLOC> =
    HashMap::new();
#[btf_map(name = "mesh_sockets")]
pub static MESH_SOCKETS: SkStorage<MeshSocket> = SkStorage::new();
