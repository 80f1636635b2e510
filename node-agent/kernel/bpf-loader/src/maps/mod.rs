//! Access to the programs' maps from user space.

pub(crate) mod affinities;
pub(crate) mod attempts;
pub(crate) mod dns;
pub(crate) mod events;
pub(crate) mod fences;
pub(crate) mod firewall;
pub(crate) mod flows;
pub(crate) mod mesh;
pub(crate) mod mmap;
pub(crate) mod traffic;
pub(crate) mod vips;

use std::{
    collections::{BTreeMap, BTreeSet},
    marker::PhantomData,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    ops::Range,
    sync::Arc,
};

use abi::{
    Backend, BackendCounters, Be32, CacheBucket, CachedEndpoint, CachedNode, Endpoint, EventFilter, FlowBucket,
    FlowEvent, FlowKey, IntentionKey, Ip6, Node, Policy, Reason, RingHead, Slots, Source, Tunnel, UPLINK_ALLOWLISTS,
    UPLINK_FIREWALL, UPLINK_MESH, UPLINK_VLANS, Unresolved, Uplink, VipKey, VipValue, Vlan, maps as name,
};
use aya::{
    Ebpf, Pod,
    maps::{
        Array, HashMap, IterableMap, Map, MapData, MapError, PerCpuArray, PerCpuValues, ProgramArray, RingBuf,
        lpm_trie::{Key, LpmTrie},
    },
    programs::ProgramFd,
};
use dataplane::{MapDelta, MapImage, Ring, Write, intentions::Verdict, mesh::MeshWrite};

use crate::{
    FlowPressure, KernelError,
    error::on_map,
    maps::{dns::DnsTable, mesh::MeshMaps, mmap::Mapped, vips::Vips},
};

/// The flags of the uplink that are no part of a [`MapImage`].
const LOADER_FLAGS: u32 = UPLINK_VLANS | TABLE_FLAGS;
/// Those of them that say whether a table has entries.
const TABLE_FLAGS: u32 = UPLINK_MESH | UPLINK_FIREWALL | UPLINK_ALLOWLISTS;

pub(crate) struct Maps {
    pub generation: aya::maps::Array<MapData, u64>,
    vips: Vips,
    policies: Mapped<Policy>,
    sources: LpmTrie<MapData, Source, u32>,
    workloads: LpmTrie<MapData, Be32, u32>,
    intentions: LpmTrie<MapData, IntentionKey, u32>,
    heads: Mapped<u64>,
    slots: LazyMapped<Slots>,
    backends: Mapped<Backend>,
    nodes: Mapped<Node>,
    tunnels: Mapped<Tunnel>,
    node_by_addr: HashMap<MapData, Be32, u32>,
    node_cache: Mapped<CachedNode>,
    vlans: HashMap<MapData, u32, Vlan>,
    blocks: HashMap<MapData, Be32, u32>,
    external_addrs: HashMap<MapData, Be32, Ip6>,
    external_backends: HashMap<MapData, Be32, Ip6>,
    snat_clients: HashMap<MapData, FlowKey, Ip6>,
    endpoints: HashMap<MapData, Be32, Endpoint>,
    endpoint_cache: Mapped<CachedEndpoint>,
    uplink: Array<MapData, Uplink>,
    socket_lb_netns: HashMap<MapData, u64, Be32>,
    backend_counters: PerCpuArray<MapData, BackendCounters>,
    resets: PerCpuArray<MapData, u64>,
    backend_resets: HashMap<MapData, VipKey, u64>,
    reasons: PerCpuArray<MapData, u64>,
    pub dns: DnsTable,
    pub mesh: MeshMaps,
    unresolved: RingBuf<MapData>,
    event_filter: Array<MapData, EventFilter>,
    events: RingBuf<MapData>,
    flows: LazyMapped<FlowBucket>,
    backend_cache: LazyMapped<CacheBucket>,
    affinities: MapData,
    programs: ProgramArray<MapData>,
    tc_programs: ProgramArray<MapData>,
}

impl Maps {
    pub fn take(object: &mut Ebpf) -> Result<Self, KernelError> {
        let mut maps = Self {
            vips: vips(object)?,
            policies: mapped(object, name::POLICIES)?,
            sources: take(object, name::SOURCES)?,
            workloads: take(object, name::WORKLOADS)?,
            intentions: take(object, name::INTENTIONS)?,
            heads: mapped(object, name::RING_HEADS)?,
            slots: lazy_mapped(object, name::RING_SLOTS)?,
            backends: mapped(object, name::BACKENDS)?,
            nodes: mapped(object, name::NODES)?,
            tunnels: mapped(object, name::TUNNELS)?,
            node_by_addr: take(object, name::NODE_BY_ADDR)?,
            node_cache: mapped(object, name::NODE_CACHE)?,
            vlans: take(object, name::VLANS)?,
            blocks: take(object, name::BLOCKS)?,
            external_addrs: take(object, name::EXTERNAL_ADDRS)?,
            external_backends: take(object, name::EXTERNAL_BACKENDS)?,
            snat_clients: take(object, name::SNAT_CLIENTS)?,
            endpoints: take(object, name::ENDPOINTS)?,
            endpoint_cache: mapped(object, name::ENDPOINT_CACHE)?,
            uplink: take(object, name::UPLINK)?,
            socket_lb_netns: take(object, name::SOCKET_LB_NETNS)?,
            backend_counters: take(object, name::BACKEND_COUNTERS)?,
            resets: take(object, name::RESETS)?,
            backend_resets: take(object, name::BACKEND_RESETS)?,
            reasons: take(object, name::REASONS)?,
            dns: DnsTable::new(take(object, name::DNS_ANSWERS)?, take(object, name::DNS_ZONE)?),
            mesh: MeshMaps::take(object)?,
            generation: take(object, name::GENERATION)?,
            unresolved: take(object, name::UNRESOLVED)?,
            event_filter: take(object, name::EVENT_FILTER)?,
            events: take(object, name::EVENTS)?,
            flows: lazy_mapped(object, name::FLOWS)?,
            backend_cache: lazy_mapped(object, name::ENTRY_FLOWS)?,
            affinities: match object.take_map(name::AFFINITIES) {
                Some(Map::LruHashMap(data)) => data,
                _ => return Err(KernelError::Missing { what: "hash table", name: name::AFFINITIES }),
            },
            programs: take(object, name::PROGRAMS)?,
            tc_programs: take(object, name::TC_PROGRAMS)?,
        };
        // An agent of another version may have written nodes without tunnel entries.
        let uplink = maps.uplink()?;
        maps.prepare_tunnels(&uplink)?;
        Ok(maps)
    }

    /// Performs the writes in order; stops at the first error.
    pub fn publish(&mut self, delta: &MapDelta) -> Result<(), KernelError> {
        delta.writes.iter().try_for_each(|write| self.write(write))
    }

    fn write(&mut self, write: &Write) -> Result<(), KernelError> {
        match write {
            Write::SetUplink(uplink) => self.set_uplink(*uplink),
            Write::SetExternalAddr(surrogate, address) => {
                self.external_addrs.insert(surrogate, address, 0).map_err(on_map(name::EXTERNAL_ADDRS))
            }
            Write::RemoveExternalAddr(surrogate) => {
                removed(name::EXTERNAL_ADDRS, self.external_addrs.remove(surrogate))
            }
            Write::SetExternalIpv6(surrogate, address) => {
                self.external_backends.insert(surrogate, address, 0).map_err(on_map(name::EXTERNAL_BACKENDS))
            }
            Write::RemoveExternalIpv6(surrogate) => {
                removed(name::EXTERNAL_BACKENDS, self.external_backends.remove(surrogate))
            }
            Write::SetEndpoint(addr, to) => self.set_endpoint(*addr, *to),
            Write::RemoveEndpoint(addr) => self.remove_endpoint(*addr),
            Write::SetNode(index, node) => self.set_node(*index, *node),
            Write::SetNodeByAddr(addr, to) => self.set_node_by_addr(*addr, *to),
            Write::RemoveNodeByAddr(addr) => self.remove_node_by_addr(*addr),
            Write::SetBlock(block, to) => self.blocks.insert(block, to, 0).map_err(on_map(name::BLOCKS)),
            Write::RemoveBlock(block) => removed(name::BLOCKS, self.blocks.remove(block)),
            Write::SetBackend(id, backend) => self.set_backend(*id, *backend),
            Write::SetSlots { base, slots } => fill_slab(&self.slots, *base, slots),
            Write::SetHead { ring, head } => self.heads.set(*ring, head.word()),
            Write::SetPolicy(frontend, policy) => self.policies.set(*frontend, *policy),
            Write::SetSource(source, len) => {
                self.sources.insert(&range(*source, *len), &1, 0).map_err(on_map(name::SOURCES))
            }
            Write::RemoveSource(source, len) => removed(name::SOURCES, self.sources.remove(&range(*source, *len))),
            Write::SetWorkload(addr, len, identity) => {
                let key = Key::new((*len).into(), *addr);
                self.workloads.insert(&key, identity, 0).map_err(on_map(name::WORKLOADS))
            }
            Write::RemoveWorkload(addr, len) => {
                removed(name::WORKLOADS, self.workloads.remove(&Key::new((*len).into(), *addr)))
            }
            Write::SetIntention(attempt, len, verdict) => {
                let key = Key::new((*len).into(), *attempt);
                self.intentions.insert(&key, &verdict.word(), 0).map_err(on_map(name::INTENTIONS))
            }
            Write::RemoveIntention(attempt, len) => {
                removed(name::INTENTIONS, self.intentions.remove(&Key::new((*len).into(), *attempt)))
            }
            Write::SetVip(key, value) => self.set_vip(key, *value),
            Write::RemoveVip(key) => self.vips.remove(key),
        }
    }

    fn set_uplink(&mut self, uplink: Uplink) -> Result<(), KernelError> {
        let vlans = if self.has_vlans() { UPLINK_VLANS } else { 0 };
        let tables = self.uplink()?.flags & TABLE_FLAGS;
        let uplink = Uplink { flags: uplink.flags & !LOADER_FLAGS | vlans | tables, ..uplink };
        self.uplink.set(0, &uplink, 0).map_err(on_map(name::UPLINK))?;
        self.prepare_tunnels(&uplink)
    }

    /// Performs the writes in order, and then turns the mesh's part of the programs on or off.
    pub fn publish_mesh(&mut self, writes: &[MeshWrite]) -> Result<(), KernelError> {
        writes.iter().try_for_each(|write| self.mesh.write(write))?;
        self.set_table_flag(UPLINK_MESH, self.mesh.has_ports())
    }

    pub fn set_table_flag(&mut self, flag: u32, is_set: bool) -> Result<(), KernelError> {
        let uplink = self.uplink()?;
        let flags = uplink.flags & !flag | if is_set { flag } else { 0 };
        if flags == uplink.flags {
            return Ok(());
        }
        self.uplink.set(0, &Uplink { flags, ..uplink }, 0).map_err(on_map(name::UPLINK))
    }

    pub fn uplink(&self) -> Result<Uplink, KernelError> {
        self.uplink.get(&0, 0).map_err(on_map(name::UPLINK))
    }

    pub fn has_vlans(&self) -> bool {
        self.vlans.keys().next().is_some()
    }

    fn prepare_tunnels(&mut self, uplink: &Uplink) -> Result<(), KernelError> {
        (0..self.nodes.len()).try_for_each(|index| {
            let node = self.nodes.get(index).unwrap_or_default();
            self.tunnels.set(index, packet::tunnel_to(uplink, &node))
        })
    }

    fn set_node(&mut self, index: u32, node: Node) -> Result<(), KernelError> {
        let uplink = self.uplink()?;
        self.nodes.set(index, node)?;
        self.tunnels.set(index, packet::tunnel_to(&uplink, &node))
    }

    /// Sets the complete list of interfaces that represent VLANs, by their indices.
    pub fn set_vlans(&mut self, wanted: &BTreeMap<u32, Vlan>) -> Result<(), KernelError> {
        let current = contents(name::VLANS, &self.vlans)?;
        if current == *wanted {
            return Ok(());
        }
        for gone in current.keys().filter(|ifindex| !wanted.contains_key(ifindex)) {
            removed(name::VLANS, self.vlans.remove(gone))?;
        }
        for (ifindex, vlan) in wanted {
            self.vlans.insert(ifindex, vlan, 0).map_err(on_map(name::VLANS))?;
        }
        self.set_uplink(self.uplink()?)
    }

    // Addresses with the same low byte share a fast slot, which contains the newest one. The others are
    // found in the hash table.
    fn set_endpoint(&mut self, addr: Be32, to: Endpoint) -> Result<(), KernelError> {
        self.endpoints.insert(&addr, &to, 0).map_err(on_map(name::ENDPOINTS))?;
        let Endpoint { ifindex, mac, host_mac } = to;
        self.endpoint_cache.set(addr.get() & 0xff, CachedEndpoint { addr, ifindex, mac, host_mac })
    }

    fn remove_endpoint(&mut self, addr: Be32) -> Result<(), KernelError> {
        let slot = addr.get() & 0xff;
        if self.endpoint_cache.get(slot).is_some_and(|current| current.addr == addr) {
            self.endpoint_cache.set(slot, CachedEndpoint::default())?;
        }
        removed(name::ENDPOINTS, self.endpoints.remove(&addr))
    }

    // Like the endpoints, with a fast slot for the newest node.
    fn set_node_by_addr(&mut self, addr: Be32, index: u32) -> Result<(), KernelError> {
        self.node_by_addr.insert(&addr, &index, 0).map_err(on_map(name::NODE_BY_ADDR))?;
        self.node_cache.set(addr.get() & (name::NODE_CACHE_MAX - 1), CachedNode { addr, index })
    }

    fn remove_node_by_addr(&mut self, addr: Be32) -> Result<(), KernelError> {
        let slot = addr.get() & (name::NODE_CACHE_MAX - 1);
        if self.node_cache.get(slot).is_some_and(|current| current.addr == addr) {
            self.node_cache.set(slot, CachedNode::default())?;
        }
        removed(name::NODE_BY_ADDR, self.node_by_addr.remove(&addr))
    }

    // Reset the counter, because an earlier frontend may have had the same number.
    fn set_vip(&mut self, key: &VipKey, value: VipValue) -> Result<(), KernelError> {
        let frontend = u32::from(value.frontend);
        if self.vips.get(key).is_none() && self.resets_of(frontend)? != 0 {
            let cpus = self.resets.get(&frontend, 0).map_err(on_map(name::RESETS))?.len();
            if let Ok(zeroes) = PerCpuValues::try_from(vec![0; cpus]) {
                self.resets.set(frontend, zeroes, 0).map_err(on_map(name::RESETS))?;
            }
        }
        self.vips.insert(key, value)
    }

    /// Connections to a frontend that were reset or refused because it had no backend.
    pub fn resets_of(&self, frontend: u32) -> Result<u64, KernelError> {
        Ok(self.resets.get(&frontend, 0).map_err(on_map(name::RESETS))?.iter().sum())
    }

    /// Entries that vanish while reading are skipped.
    pub fn backend_resets(&self) -> BTreeMap<SocketAddr, u64> {
        let address = |key: VipKey| match self.external_backends.get(&key.addr, 0) {
            Ok(external) => SocketAddr::from((Ipv6Addr::from(external), key.port.get())),
            Err(_) => SocketAddr::from((key.addr.to_bytes(), key.port.get())),
        };
        self.backend_resets.iter().flatten().map(|(key, count)| (address(key), count)).collect()
    }

    // Reset the counters, because an earlier backend may have had the same id.
    fn set_backend(&mut self, id: u32, backend: Backend) -> Result<(), KernelError> {
        if self.backends.get(id) == Some(Backend::default()) {
            let cpus = self.counters_of(id)?.len();
            self.set_counters(id, vec![BackendCounters::default(); cpus])?;
        }
        self.backends.set(id, backend)
    }

    /// Reads the current content of all maps.
    pub fn image(&self) -> Result<MapImage, KernelError> {
        let uplink = self.uplink()?;
        Ok(MapImage {
            uplink: Uplink { flags: uplink.flags & !LOADER_FLAGS, ..uplink },
            external_addrs: contents(name::EXTERNAL_ADDRS, &self.external_addrs)?,
            external_ipv6: contents(name::EXTERNAL_BACKENDS, &self.external_backends)?,
            vips: self.vips.contents(),
            policies: non_zero(&self.policies),
            sources: self.sources()?,
            rings: self.rings()?,
            backends: non_zero(&self.backends),
            nodes: non_zero(&self.nodes),
            node_by_addr: contents(name::NODE_BY_ADDR, &self.node_by_addr)?,
            blocks: contents(name::BLOCKS, &self.blocks)?,
            endpoints: contents(name::ENDPOINTS, &self.endpoints)?,
            workloads: prefixes(name::WORKLOADS, &self.workloads)?,
            intentions: prefixes(name::INTENTIONS, &self.intentions)?
                .into_iter()
                .map(|(key, word)| (key, Verdict::of_word(word)))
                .collect(),
        })
    }

    fn sources(&self) -> Result<BTreeSet<(Source, u8)>, KernelError> {
        let source = |key: Key<Source>| (key.data(), (key.prefix_len() - FRONTEND_BITS) as u8);
        self.sources.keys().map(|key| key.map(source).map_err(on_map(name::SOURCES))).collect()
    }

    fn rings(&self) -> Result<BTreeMap<u32, Ring>, KernelError> {
        let slots = self.slots.map_all()?;
        let heads = non_zero(&self.heads).into_iter().map(|(ring, word)| (ring, RingHead::from_word(word)));
        heads.map(|(ring, head)| Ok((ring, Ring { head, slots: slab(&slots, head)? }))).collect()
    }

    /// The IPv6 client of a flow to an external backend.
    pub fn snat_client(&self, flow: &FlowKey) -> Option<Ip6> {
        self.snat_clients.get(flow, 0).ok()
    }

    pub fn allow_netns(&mut self, cookie: u64, source: Be32) -> Result<(), KernelError> {
        self.socket_lb_netns.insert(&cookie, &source, 0).map_err(on_map(name::SOCKET_LB_NETNS))
    }

    pub fn allow_netns_in_mesh(&mut self, cookie: u64, source: Be32) -> Result<(), KernelError> {
        self.mesh.add_netns(cookie, source)?;
        removed(name::SOCKET_LB_NETNS, self.socket_lb_netns.remove(&cookie))
    }

    pub fn forbid_netns(&mut self, cookie: u64) -> Result<(), KernelError> {
        self.mesh.remove_netns(cookie)?;
        removed(name::SOCKET_LB_NETNS, self.socket_lb_netns.remove(&cookie))
    }

    pub fn allowed_netns(&self) -> Result<BTreeSet<u64>, KernelError> {
        let in_mesh = self.mesh.namespaces()?.into_iter().map(Ok);
        self.socket_lb_netns.keys().chain(in_mesh).collect::<Result<_, _>>().map_err(on_map(name::SOCKET_LB_NETNS))
    }

    pub fn backends(&self) -> impl Iterator<Item = Backend> + use<> {
        self.backends_by_id().into_values()
    }

    pub fn backends_by_id(&self) -> BTreeMap<u32, Backend> {
        non_zero(&self.backends)
    }

    /// Traffic of the existing backends by id, summed over all CPUs.
    pub fn backend_counters(&self) -> Result<BTreeMap<u32, BackendCounters>, KernelError> {
        let ids = non_zero(&self.backends).into_keys();
        ids.map(|id| Ok((id, self.counters_of(id)?.iter().copied().fold(BackendCounters::default(), sum)))).collect()
    }

    fn counters_of(&self, id: u32) -> Result<PerCpuValues<BackendCounters>, KernelError> {
        self.backend_counters.get(&id, 0).map_err(on_map(name::BACKEND_COUNTERS))
    }

    /// Whether a packet or a socket was sent to the backend since its id was assigned.
    fn has_traffic(&self, id: u32) -> Result<bool, KernelError> {
        Ok(self.counters_of(id)?.iter().any(|counters| counters.packets != 0))
    }

    /// Whether any of these backends has had traffic. If so, the `successors` are marked as used.
    pub fn reassign_traffic(&mut self, gone: &[u32], successors: &[u32]) -> Result<bool, KernelError> {
        for id in gone {
            if self.has_traffic(*id)? {
                return successors.iter().try_for_each(|successor| self.mark_used(*successor)).map(|()| true);
            }
        }
        Ok(false)
    }

    /// Takes over the counters of the backends in smaller maps.
    pub fn copy_backend_counters(&mut self, from: &Self) -> Result<(), KernelError> {
        non_zero(&from.backends).into_keys().try_for_each(|id| self.set_counters(id, from.counters_of(id)?.to_vec()))
    }

    /// Marks all backends as used, because their counters are in a map of another layout.
    pub fn mark_all_used(&mut self) -> Result<(), KernelError> {
        non_zero(&self.backends).into_keys().try_for_each(|id| self.mark_used(id))
    }

    /// Counts a packet to the backend if there was none.
    fn mark_used(&mut self, id: u32) -> Result<(), KernelError> {
        if self.has_traffic(id)? {
            return Ok(());
        }
        let mut counters = self.counters_of(id)?.to_vec();
        counters.iter_mut().take(1).for_each(|first| first.packets = 1);
        self.set_counters(id, counters)
    }

    fn set_counters(&mut self, id: u32, counters: Vec<BackendCounters>) -> Result<(), KernelError> {
        match PerCpuValues::try_from(counters) {
            Ok(counters) => self.backend_counters.set(id, counters, 0).map_err(on_map(name::BACKEND_COUNTERS)),
            Err(_) => Ok(()), // as many as there were
        }
    }

    /// Counts of all reasons, including zeros, summed over all CPUs.
    pub fn reasons(&self) -> Result<BTreeMap<Reason, u64>, KernelError> {
        let count = |reason: &Reason| {
            let values = self.reasons.get(&(*reason as u32), 0).map_err(on_map(name::REASONS))?;
            Ok((*reason, values.iter().sum()))
        };
        Reason::ALL.iter().map(count).collect()
    }

    /// Makes a program available for tail calls, replacing an earlier one.
    pub fn set_program(&mut self, index: u32, program: &ProgramFd) -> Result<(), KernelError> {
        self.programs.set(index, program, 0).map_err(on_map(name::PROGRAMS))
    }

    /// Like [`Self::set_program`], for the programs on veths.
    pub fn set_tc_program(&mut self, index: u32, program: &ProgramFd) -> Result<(), KernelError> {
        self.tc_programs.set(index, program, 0).map_err(on_map(name::TC_PROGRAMS))
    }

    pub fn flows(&self) -> Result<Mapped<FlowBucket>, KernelError> {
        self.flows.map_all()
    }

    pub fn backend_cache(&self) -> Result<Mapped<CacheBucket>, KernelError> {
        self.backend_cache.map_all()
    }

    pub fn affinities(&self) -> Result<FlowPressure, KernelError> {
        affinities::pressure(&self.affinities, non_zero(&self.policies).into_values())
    }

    /// Unresolved next hops since the last call.
    pub fn take_unresolved(&mut self) -> BTreeSet<IpAddr> {
        let mut addresses = BTreeSet::new();
        while let Some(item) = self.unresolved.next() {
            addresses.extend(address(&item));
        }
        addresses
    }
}

impl Maps {
    /// Sets which packets cause events.
    pub fn event_filter(&mut self, wanted: EventFilter) -> Result<(), KernelError> {
        self.event_filter.set(0, &wanted, 0).map_err(on_map(name::EVENT_FILTER))
    }

    /// Events since the last call, at most as many as the buffer holds.
    pub fn take_events(&mut self) -> Vec<FlowEvent> {
        const CAPACITY: usize = name::EVENTS_BYTES as usize / size_of::<FlowEvent>();
        let mut events = Vec::new();
        while events.len() < CAPACITY
            && let Some(item) = self.events.next()
        {
            events.extend(item.first_chunk().map(events::event));
        }
        events
    }
}

/// A large array that is only mapped while it is accessed, so that it does not permanently count as
/// this process's memory.
struct LazyMapped<T> {
    map: &'static str,
    data: MapData,
    len: u32,
    marker: PhantomData<T>,
}

impl<T: Pod> LazyMapped<T> {
    fn map_all(&self) -> Result<Mapped<T>, KernelError> {
        Mapped::new(self.map, self.data.fd(), self.len)
    }

    /// Maps only some elements.
    fn map_range(&self, elements: Range<u32>) -> Result<Mapped<T>, KernelError> {
        Mapped::part(self.map, self.data.fd(), elements)
    }
}

fn slab(slots: &Mapped<Slots>, head: RingHead) -> Result<Arc<[u32]>, KernelError> {
    let first = u64::from(head.base());
    let end = u64::from(head.base()) + u64::from(head.size());
    check_slots(slots.len(), first, end)?;
    let id = |slot| {
        let (pair, which) = Slots::position(slot as u32);
        slots.get(pair).unwrap_or_default().ids[which]
    };
    Ok((first..end).map(id).collect())
}

/// Writes a slab. Slots are stored in pairs; the other half of a pair may belong to another ring and is
/// preserved.
fn fill_slab(slots: &LazyMapped<Slots>, base: u32, ids: &[u32]) -> Result<(), KernelError> {
    check_slots(slots.len, base.into(), u64::from(base) + ids.len() as u64)?;
    let mut slots = slots.map_range(base / 2..(base + ids.len() as u32).div_ceil(2))?;
    for (slot, id) in (base..).zip(ids) {
        let (pair, which) = Slots::position(slot);
        let mut current = slots.get(pair).unwrap_or_default();
        current.ids[which] = *id;
        slots.set_unordered(pair, current)?;
    }
    Ok(())
}

fn check_slots(pairs: u32, first: u64, end: u64) -> Result<(), KernelError> {
    let len = pairs * 2;
    let inside = end <= u64::from(len);
    if inside { Ok(()) } else { Err(KernelError::OutOfRange { map: name::RING_SLOTS, first, end, len }) }
}

/// Decodes an address; IPv4 and IPv6 events differ only in length.
fn address(event: &[u8]) -> Option<IpAddr> {
    const IPV4_LEN: usize = size_of::<Unresolved>();
    const IPV6_LEN: usize = size_of::<Ip6>();
    match event.len() {
        IPV4_LEN => event.first_chunk::<IPV4_LEN>().map(|bytes| IpAddr::from(*bytes)),
        IPV6_LEN => event.first_chunk::<IPV6_LEN>().map(|bytes| IpAddr::from(*bytes)),
        _ => None,
    }
}

/// Length of a [`Source`] before its address.
const FRONTEND_BITS: u32 = 64;

fn range(source: Source, len: u8) -> Key<Source> {
    Key::new(FRONTEND_BITS + u32::from(len), source)
}

fn sum(a: BackendCounters, b: BackendCounters) -> BackendCounters {
    BackendCounters { packets: a.packets + b.packets, bytes: a.bytes + b.bytes, flows: a.flows + b.flows }
}

fn take<M: TryFrom<Map, Error = MapError>>(object: &mut Ebpf, name: &'static str) -> Result<M, KernelError> {
    let map = object.take_map(name).ok_or(KernelError::Missing { what: "map", name })?;
    M::try_from(map).map_err(on_map(name))
}

fn vips(object: &Ebpf) -> Result<Vips, KernelError> {
    match object.map(name::VIPS) {
        Some(Map::Array(data)) => vips_of(data),
        _ => Err(KernelError::Missing { what: "array", name: name::VIPS }),
    }
}

pub(crate) fn vips_of(data: &MapData) -> Result<Vips, KernelError> {
    let buckets = data.info().map_err(on_map(name::VIPS))?.max_entries();
    Mapped::new(name::VIPS, data.fd(), Vips::words(buckets)).map(Vips::new)
}

fn mapped<T: Pod>(object: &mut Ebpf, name: &'static str) -> Result<Mapped<T>, KernelError> {
    match object.map(name) {
        Some(Map::Array(data)) => {
            let len = data.info().map_err(on_map(name))?.max_entries();
            Mapped::new(name, data.fd(), len)
        }
        _ => Err(KernelError::Missing { what: "array", name }),
    }
}

fn lazy_mapped<T: Pod>(object: &mut Ebpf, name: &'static str) -> Result<LazyMapped<T>, KernelError> {
    match object.take_map(name) {
        Some(Map::Array(data)) => {
            let len = data.info().map_err(on_map(name))?.max_entries();
            Ok(LazyMapped { map: name, data, len, marker: PhantomData })
        }
        _ => Err(KernelError::Missing { what: "array", name }),
    }
}

// A missing entry counts as removed, because a delta may be applied twice.
pub(crate) fn removed(map: &'static str, result: Result<(), MapError>) -> Result<(), KernelError> {
    match result {
        Err(MapError::KeyNotFound) => Ok(()),
        Err(MapError::SyscallError(error)) if error.io_error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        other => other.map_err(on_map(map)),
    }
}

fn contents<K: Pod + Ord, V: Pod>(
    map: &'static str,
    hash: &HashMap<MapData, K, V>,
) -> Result<BTreeMap<K, V>, KernelError>
where
    HashMap<MapData, K, V>: IterableMap<K, V>,
{
    hash.iter().collect::<Result<_, _>>().map_err(on_map(map))
}

/// All entries of a trie, by data and prefix length.
fn prefixes<K: Pod + Ord, V: Pod>(
    map: &'static str,
    trie: &LpmTrie<MapData, K, V>,
) -> Result<BTreeMap<(K, u8), V>, KernelError> {
    let entry = |(key, value): (Key<K>, V)| ((key.data(), key.prefix_len() as u8), value);
    trie.iter().map(|found| found.map(entry).map_err(on_map(map))).collect()
}

/// All elements of an array that are not zero.
fn non_zero<T: Pod + Default + PartialEq>(array: &Mapped<T>) -> BTreeMap<u32, T> {
    let entry = |index| array.get(index).filter(|value| *value != T::default()).map(|value| (index, value));
    (0..array.len()).filter_map(entry).collect()
}
