//! `route trace`: predicts what the loaded program would do with a packet, by running a copy of it. The copy uses the
//! node's real tables of services but its own mutable tables, so that no live flow, counter or event is affected.

pub(crate) mod query;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4},
};

use abi::{
    Affinity, AffinityKey, Backend, Be32, CacheBucket, CacheEntry, CachedBackend, Endpoint, Flow, FlowBucket, FlowKey,
    Ip6, Policy, Reason, VIP_ONLY_IPV4, VipKey, VipValue, maps, programs as name,
};
use aya::{
    Ebpf, EbpfLoader, Pod,
    maps::{Array, HashMap, MapData, PerCpuArray, ProgramArray},
    programs::{ProgramFd, SchedClassifier, Xdp},
};
use nix::net::if_::if_indextoname;
use packet::{FlowHash, Ipv4, L3, OUTER, Skip, Transport, ether_type, ipv6::Ipv6};

use crate::{
    Config, KernelError, TraceAction,
    datapath::{action_of, pins::Pins, run, run_with},
    error::{self, on_map},
    loading,
    maps::{flows, mmap::Mapped, vips_of},
    trace::query::{FlowKeys, TraceQuery},
};

/// Maps that programs only read, shared with the node.
const SHARED: [&str; 17] = [
    maps::POLICIES,
    maps::SOURCES,
    maps::VIPS,
    maps::RING_HEADS,
    maps::RING_SLOTS,
    maps::BACKENDS,
    maps::NODES,
    maps::TUNNELS,
    maps::NODE_BY_ADDR,
    maps::NODE_CACHE,
    maps::VLANS,
    maps::BLOCKS,
    maps::EXTERNAL_ADDRS,
    maps::EXTERNAL_BACKENDS,
    maps::ENDPOINTS,
    maps::ENDPOINT_CACHE,
    maps::UPLINK,
];
/// Maps that programs write, created with minimal size.
const PRIVATE: [(&str, u32); 4] =
    [(maps::FLOWS, 1), (maps::ALIASES, 1_024), (maps::SNAT_CLIENTS, 1_024), (maps::BACKEND_COUNTERS, 1)];
const BUCKETS: u32 = 16;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Simulation {
    /// The packet came directly from an allocation on this node, bypassing the socket programs, not through
    /// the uplink.
    pub from_alloc: bool,
    /// Hash of the flow, which selects the ring's slot.
    pub hash: u32,
    /// Hash of the client, which selects the slot if the frontend has affinity.
    pub client_hash: u32,
    /// Backend of the client's previous flow, if the frontend has affinity.
    pub affinity_backend: Option<u32>,
    /// The flow's backend id in the backend cache.
    pub cached_backend: Option<u32>,
    /// The flow's entry in this node's table of local connections.
    pub flow: Option<Flow>,
    pub action: TraceAction,
    /// Both nodes and the backend in the tunnel header, if the packet was tunnelled.
    pub tunnel: Option<Tunnel>,
    /// Source and destination of the outgoing packet; `None` if they cannot be read.
    pub ends: Option<(SocketAddr, SocketAddr)>,
    /// The outgoing packet is a TCP reset in response.
    pub reset: bool,
    pub reasons: Vec<Reason>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tunnel {
    pub from: Ipv4Addr,
    pub to: Ipv4Addr,
    pub backend: SocketAddrV4,
}

/// Runs the program with the node's pinned maps.
pub(crate) fn simulate(pins: &Pins, config: &Config, query: &TraceQuery) -> Result<Simulation, KernelError> {
    let mut object = load(pins, config)?;
    let live = LiveState::read(pins, query)?;
    live.copy_into(&mut object, query)?;
    let before = reason_counts(&object)?;
    let frame = query.frame();
    let (action, frame) = match live.alloc_veth {
        Some(veth) => at_veth(&mut object, veth, &frame)?,
        None => at_uplink(&mut object, &frame)?,
    };
    let reasons = reason_counts(&object)?.into_iter().filter(|(reason, n)| before.get(reason) != Some(n));
    let reasons = reasons.map(|(reason, _)| reason).collect();
    Ok(describe(&live, action, &frame, query, reasons))
}

fn at_uplink(object: &mut Ebpf, frame: &[u8]) -> Result<(TraceAction, Vec<u8>), KernelError> {
    for (index, tail_call) in name::XDP_TAIL_CALLS {
        let fd = load_program(object, tail_call)?;
        set_program(object, maps::PROGRAMS, index, &fd)?;
    }
    let (value, frame) = run(loading::program::<&mut Xdp>(object, name::XDP_UPLINK)?, frame)?;
    Ok((action_of(value), frame))
}

fn at_veth(object: &mut Ebpf, veth: u32, frame: &[u8]) -> Result<(TraceAction, Vec<u8>), KernelError> {
    for (index, name) in name::TC_TAIL_CALLS {
        let fd = load_program(object, name)?;
        set_program(object, maps::TC_PROGRAMS, index, &fd)?;
    }
    // The program accepts an allocation's address only from that allocation's veth. The kernel refuses to run it for an
    // interface that does not exist.
    let mut context = [0; SKB_IFINDEX_AT + size_of::<u32>()];
    if if_indextoname(veth).is_ok_and(|name| !name.is_empty()) {
        context[SKB_IFINDEX_AT..].copy_from_slice(&veth.to_ne_bytes());
    }
    let (verdict, frame) =
        run_with(loading::program::<&mut SchedClassifier>(object, name::TC_VETH)?, frame, Some(&context))?;
    let action = match verdict {
        TC_SHOT => TraceAction::Dropped,
        TC_REDIRECT if packet::parse_tunnel(&frame[..]).is_ok() => TraceAction::Transmitted,
        TC_REDIRECT => TraceAction::Redirected,
        _ => TraceAction::ToStack,
    };
    Ok((action, frame))
}

// linux/pkt_cls.h
const TC_SHOT: u32 = 2;
const TC_REDIRECT: u32 = 7;
/// The offset of `ifindex` in `struct __sk_buff`.
const SKB_IFINDEX_AT: usize = 40;

fn load_program(object: &mut Ebpf, name: &'static str) -> Result<ProgramFd, KernelError> {
    let program = object.program_mut(name).ok_or(KernelError::Missing { what: "program", name })?;
    loading::ensure_loaded(program, name)?;
    program.fd().and_then(|fd| Ok(fd.try_clone()?)).map_err(|source| error::load(name, source))
}

fn set_program(object: &mut Ebpf, map: &'static str, index: u32, fd: &ProgramFd) -> Result<(), KernelError> {
    let mut programs: ProgramArray<_> = map_mut(object, map)?;
    programs.set(index, fd, 0).map_err(on_map(map))
}

fn load(pins: &Pins, config: &Config) -> Result<Ebpf, KernelError> {
    let fragments = u32::from(config.features.multi_buffer);
    let snat_port_min = u32::from(config.snat_port_min);
    let mut loader = EbpfLoader::new();
    for map in SHARED {
        loading::pin_map(&mut loader, map, pins.map(map));
    }
    for (map, entries) in PRIVATE {
        loader.map_max_entries(map, entries);
    }
    loader.map_max_entries(maps::ENTRY_FLOWS, BUCKETS);
    let mask = BUCKETS - 1;
    loader.override_global("ENTRY_MASK", &mask, true).override_global("FLOW_MASK", &0_u32, true);
    let unit_bits = abi::Stamp::bits(crate::sys::jiffy());
    loader.override_global("HAS_MULTI_BUFFER", &fragments, true).override_global("UNIT_BITS", &unit_bits, true);
    loader.override_global("SNAT_PORT_MIN", &snat_port_min, true);
    loading::object("trace", &mut loader, &crate::adapted_to(config.features, crate::object()))
}

/// What the node's tables contain about the flow.
struct LiveState {
    /// The index of the client's veth, if that is an allocation on this node.
    alloc_veth: Option<u32>,
    hash: FlowHash,
    /// The hash that selects the flow's buckets in the backend cache.
    cache_hash: FlowHash,
    client_hash: FlowHash,
    cache_entry: Option<CacheEntry>,
    flow: Option<(FlowKey, Flow)>,
    affinity: Option<(AffinityKey, Affinity)>,
}

impl LiveState {
    fn read(pins: &Pins, query: &TraceQuery) -> Result<Self, KernelError> {
        let uplink: Array<_, abi::Uplink> = pinned(pins, maps::UPLINK)?;
        let uplink = uplink.get(&0, 0).map_err(on_map(maps::UPLINK))?;
        let external_addrs: HashMap<_, Be32, Ip6> = pinned(pins, maps::EXTERNAL_ADDRS)?;
        let keys = FlowKeys::of(query, &uplink, |surrogate| external_addrs.get(&surrogate, 0).ok());
        let endpoints: HashMap<_, Be32, Endpoint> = pinned(pins, maps::ENDPOINTS)?;
        let alloc_veth = keys.alloc(&uplink).and_then(|alloc| endpoints.get(&alloc, 0).ok()).map(|alloc| alloc.ifindex);
        let frontend = keys.frontend(pins, keys.original_dst)?;
        let own = match frontend {
            Some(vip) if keys.is_ipv6() && vip.flags & VIP_ONLY_IPV4 != 0 => {
                keys.frontend(pins, keys.original_dst.for_ipv6())?
            }
            vip => vip,
        };
        let affinity = own.map(|own| keys.affinity(pins, own.frontend)).transpose()?.flatten();
        let entry = frontend.map(|vip| keys.cache_entry(pins, vip.frontend)).transpose()?.flatten();
        let flow = entry.as_ref().map(|entry| keys.tracked(pins, entry)).transpose()?.flatten();
        let cache_hash = entry.map_or(keys.hash(), |entry| keys.cache_hash(entry.key));
        let client_hash = FlowHash::of_client(keys.affinity_client());
        Ok(Self { alloc_veth, hash: keys.hash(), cache_hash, client_hash, cache_entry: entry, flow, affinity })
    }

    fn copy_into(&self, object: &mut Ebpf, query: &TraceQuery) -> Result<(), KernelError> {
        if let Some((key, value)) = self.affinity {
            let mut affinities: HashMap<_, AffinityKey, Affinity> = map_mut(object, maps::AFFINITIES)?;
            affinities.insert(&key, &value, 0).map_err(on_map(maps::AFFINITIES))?;
        }
        if query.is_syn {
            return Ok(()); // for a SYN the program reads nothing else
        }
        if let Some(entry) = self.cache_entry {
            let mut entries: Array<_, CacheBucket> = map_mut(object, maps::ENTRY_FLOWS)?;
            let bucket =
                CacheBucket { ways: [entry, CacheEntry::default(), CacheEntry::default(), CacheEntry::default()] };
            let (index, _) = self.cache_hash.buckets(BUCKETS - 1);
            entries.set(index, &bucket, 0).map_err(on_map(maps::ENTRY_FLOWS))?;
        }
        if let Some((key, flow)) = self.flow {
            let mut flows: Array<_, FlowBucket> = map_mut(object, maps::FLOWS)?;
            flows.set(0, &flows::bucket_of(&key, &flow), 0).map_err(on_map(maps::FLOWS))?;
        }
        Ok(())
    }
}

impl FlowKeys {
    fn frontend(&self, pins: &Pins, original_dst: VipKey) -> Result<Option<VipValue>, KernelError> {
        let vips = MapData::from_pin(pins.map(maps::VIPS)).map_err(on_map(maps::VIPS))?;
        let vips = vips_of(&vips)?;
        Ok(vips.get(&original_dst).or_else(|| vips.get(&original_dst.with_wildcard_port())))
    }

    fn affinity(&self, pins: &Pins, frontend: u16) -> Result<Option<(AffinityKey, Affinity)>, KernelError> {
        let policies: Array<_, Policy> = pinned(pins, maps::POLICIES)?;
        let Policy { original_dst, .. } = policies.get(&frontend.into(), 0).map_err(on_map(maps::POLICIES))?;
        let affinities: HashMap<_, AffinityKey, Affinity> = pinned(pins, maps::AFFINITIES)?;
        let key = AffinityKey { client: self.affinity_client(), original_dst };
        Ok(affinities.get(&key, 0).ok().map(|value| (key, value)))
    }

    fn cache_entry(&self, pins: &Pins, frontend: u16) -> Result<Option<CacheEntry>, KernelError> {
        let entries: Array<_, CacheBucket> = pinned(pins, maps::ENTRY_FLOWS)?;
        let key = self.cache_key(frontend);
        let (first, second) = self.cache_hash(key).buckets(entries.len().max(1) - 1);
        for index in [first, second] {
            let bucket = entries.get(&index, 0).map_err(on_map(maps::ENTRY_FLOWS))?;
            if let Some(entry) = bucket.ways.into_iter().find(|entry| entry.key == key) {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    fn tracked(&self, pins: &Pins, entry: &CacheEntry) -> Result<Option<(FlowKey, Flow)>, KernelError> {
        let backends: Array<_, Backend> = pinned(pins, maps::BACKENDS)?;
        let backend =
            backends.get(&CachedBackend::from_word(entry.value).backend(), 0).map_err(on_map(maps::BACKENDS))?;
        let key = self.flow(backend.addr, backend.port_for(self.original_dst.port));
        let table = MapData::from_pin(pins.map(maps::FLOWS)).map_err(on_map(maps::FLOWS))?;
        let len = table.info().map_err(on_map(maps::FLOWS))?.max_entries();
        let table = Mapped::new(maps::FLOWS, table.fd(), len)?;
        Ok(flows::lookup(&table, &key).map(|flow| (key, flow)))
    }
}

fn describe(
    live: &LiveState,
    action: TraceAction,
    frame: &[u8],
    query: &TraceQuery,
    reasons: Vec<Reason>,
) -> Simulation {
    let tunnel = tunnel(frame, query);
    let inner = if tunnel.is_some() { frame.get(OUTER..).unwrap_or_default() } else { frame };
    let ends = ends(inner);
    Simulation {
        from_alloc: live.alloc_veth.is_some(),
        hash: live.hash.slot(),
        client_hash: live.client_hash.slot(),
        affinity_backend: live.affinity.map(|(_, last)| last.backend),
        cached_backend: live.cache_entry.map(|entry| CachedBackend::from_word(entry.value).backend()),
        flow: live.flow.map(|(_, flow)| flow),
        action,
        tunnel,
        ends,
        reset: reasons.iter().any(|reason| {
            matches!(reason, Reason::ResetNoBackend | Reason::ResetBackendGone | Reason::ResetNotOurEndpoint)
        }),
        reasons,
    }
}

fn tunnel(frame: &[u8], query: &TraceQuery) -> Option<Tunnel> {
    let ip = ether_type(frame).ok().and_then(|()| Ipv4::parse(frame, L3).ok())?;
    if IpAddr::V4(ip.src.into()) == query.src.ip() {
        return None;
    }
    let target = packet::parse_tunnel(frame).ok()?.target;
    let backend = SocketAddrV4::new(target.addr.into(), target.port.get());
    Some(Tunnel { from: ip.src.into(), to: ip.dst.into(), backend })
}

fn ends(frame: &[u8]) -> Option<(SocketAddr, SocketAddr)> {
    let (src, dst, l4): (IpAddr, IpAddr, Transport) = match ether_type(frame) {
        Ok(()) => {
            let ip = Ipv4::parse(frame, L3).ok()?;
            (IpAddr::V4(ip.src.into()), IpAddr::V4(ip.dst.into()), Transport::parse(frame, L3, &ip).ok()?)
        }
        Err(Skip::Ipv6) => {
            let (ip, l4) = Ipv6::parse(frame, L3).ok()?.parse_transport(frame, L3).ok()?;
            (IpAddr::V6(ip.src.into()), IpAddr::V6(ip.dst.into()), l4)
        }
        Err(_) => return None,
    };
    Some((SocketAddr::new(src, l4.src_port.get()), SocketAddr::new(dst, l4.dst_port.get())))
}

fn reason_counts(object: &Ebpf) -> Result<BTreeMap<Reason, u64>, KernelError> {
    let map = object.map(maps::REASONS).ok_or(KernelError::Missing { what: "map", name: maps::REASONS })?;
    let counters: PerCpuArray<&MapData, u64> = map.try_into().map_err(on_map(maps::REASONS))?;
    let count = |reason: &Reason| {
        let values = counters.get(&(*reason as u32), 0).map_err(on_map(maps::REASONS))?;
        Ok((*reason, values.iter().sum()))
    };
    Reason::ALL.iter().map(count).collect()
}

fn map_mut<'a, M>(object: &'a mut Ebpf, name: &'static str) -> Result<M, KernelError>
where
    M: TryFrom<&'a mut aya::maps::Map, Error = aya::maps::MapError>,
{
    let map = object.map_mut(name).ok_or(KernelError::Missing { what: "map", name })?;
    map.try_into().map_err(on_map(name))
}

/// A pinned map of the node.
trait Pinned: Sized {
    fn open(data: MapData) -> Result<Self, aya::maps::MapError>;
}

impl<V: Pod> Pinned for Array<MapData, V> {
    fn open(data: MapData) -> Result<Self, aya::maps::MapError> {
        aya::maps::Map::Array(data).try_into()
    }
}

impl<K: Pod, V: Pod> Pinned for HashMap<MapData, K, V> {
    fn open(data: MapData) -> Result<Self, aya::maps::MapError> {
        aya::maps::Map::from_map_data(data)?.try_into()
    }
}

fn pinned<M: Pinned>(pins: &Pins, name: &'static str) -> Result<M, KernelError> {
    MapData::from_pin(pins.map(name)).and_then(M::open).map_err(on_map(name))
}
