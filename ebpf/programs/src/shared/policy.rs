//! Service policies that go beyond a ring: which clients may connect, whether a client stays with
//! its backend (affinity), and which way replies go. They apply when a flow's backend is chosen;
//! later packets follow the cached choice.

use crate::shared::{
    backend_cache::{self, CacheHandle, Choice},
    lookup,
    maps::{AFFINITIES, BACKENDS, BLOCKS, POLICIES, SOURCES, STALE_NODES},
    telemetry::edges,
};
use abi::{
    Affinity, AffinityKey, BACKEND_DOWN, BACKEND_DRAINING, BACKEND_NONE, Be16, Be32, CacheEntry, Ip6, POLICY_DSR,
    POLICY_FENCED, POLICY_OTHERS_TO_SPARE, POLICY_SOURCES, POLICY_SPARE_SHIFT, Policy, Reason, SOURCE_OF_VIPS,
    VIP_CLUSTER_IP, VIP_NODE_ADDR, VIP_POLICY, VIP_WILDCARD_PORT, VipKey, VipValue, block_of,
};
use aya_ebpf::{bindings::BPF_ANY, helpers::bpf_ktime_get_coarse_ns};
use packet::{FlowHash, Ipv4, Transport};

/// Denies clients that may not use VIPs. Any external host can route the range of VIPs to a node,
/// so only the overlay, its nodes and the clients that the operator lists are allowed.
#[inline(always)]
pub fn check_client(vip: &VipValue, client: Be32) -> Result<(), Reason> {
    if vip.flags & VIP_CLUSTER_IP == 0 || lookup::node(client).is_some() {
        return Ok(());
    }
    // SAFETY: only the entry's presence is checked.
    let is_in_overlay = unsafe { BLOCKS.get(block_of(client)) }.is_some();
    let is_allowed = is_in_overlay || is_source_allowed(SOURCE_OF_VIPS, Ip6::MAPPED.map_ipv4(client));
    if is_allowed { Ok(()) } else { Err(Reason::SourceDenied) }
}

/// As [`check_client`], for an IPv6 client.
#[inline(always)]
pub fn check_client_v6(vip: &VipValue, client: Ip6, prefix: Ip6) -> Result<(), Reason> {
    let is_allowed =
        vip.flags & VIP_CLUSTER_IP == 0 || client.has_same_prefix(prefix) || is_source_allowed(SOURCE_OF_VIPS, client);
    if is_allowed { Ok(()) } else { Err(Reason::SourceDenied) }
}

/// As [`backend_cache::select`], but applies the service's policy if it has one.
#[inline(always)]
pub fn select(vip: &VipValue, ip: &Ipv4, l4: &Transport, passes_firewall: impl FnOnce() -> bool) -> Choice {
    let hash = FlowHash::of(ip.src, l4.src_port, ip.dst, l4.dst_port);
    let key = CacheEntry::key_of(ip.src, l4.src_port, vip.frontend);
    let cache = CacheHandle::of(hash, key);
    select_with(vip, || lookup::for_ipv4(vip), Client::of(ip.src), cache, || hash.slot(), l4, passes_firewall)
}

/// The client of a service, in the two forms that policies need.
#[derive(Clone, Copy)]
pub struct Client {
    /// The key for affinity: the client's IPv4 address, or the surrogate of its IPv6 address.
    pub key: Be32,
    /// The address for allow lists. An IPv4 address is in IPv4-mapped form.
    pub address: Ip6,
}

impl Client {
    #[inline(always)]
    pub const fn of(address: Be32) -> Self {
        Self { key: address, address: Ip6::MAPPED.map_ipv4(address) }
    }
}

/// As [`select`], for a client of either address family.
///
/// The closures run only for a flow that is not cached. `for_family` returns the frontend whose
/// ring serves the client's address family, and `slot` the hash that selects a slot of that ring.
/// So existing flows continue even if the service no longer accepts their family.
#[inline(always)]
pub fn select_with(
    vip: &VipValue,
    for_family: impl FnOnce() -> Option<VipValue>,
    client: Client,
    cache: CacheHandle,
    slot: impl FnOnce() -> u32,
    l4: &Transport,
    passes_firewall: impl FnOnce() -> bool,
) -> Choice {
    let mut choice = cache.select(
        l4,
        #[inline(always)]
        || {
            let vip = for_family().ok_or(Reason::NoBackend)?;
            if !passes_firewall() {
                return Err(Reason::SourceDenied);
            }
            if let Err(reason) = admit(&vip, client) {
                let policy = policy_of(&vip).filter(|policy| policy.flags & POLICY_OTHERS_TO_SPARE != 0);
                return policy.map(|policy| policy.flags >> POLICY_SPARE_SHIFT).ok_or(reason);
            }
            let slot = slot();
            let id = choose(&vip, client.key, slot)?;
            Ok(cache.redispatch(&vip, l4, id, || slot_for(&vip, client.key, slot)))
        },
    );
    if vip.flags & VIP_WILDCARD_PORT != 0 {
        // Flows to several ports share one cache entry, so the source port cannot be cached: each
        // packet consults the flow table.
        choice.port = Be16::default();
    }
    choice
}

/// As [`select_with`], for IPv6. Returns `None` for a port of the node that has no IPv6 backends:
/// the packet is then for the node's own stack.
#[inline(always)]
pub fn select_v6(
    vip: &VipValue,
    original_dst: &VipKey,
    client: Client,
    cache: CacheHandle,
    slot: impl FnOnce() -> u32,
    l4: &Transport,
    passes_firewall: impl FnOnce() -> bool,
) -> Option<Choice> {
    let mut is_host_port = false;
    let for_family = || {
        let for_family = lookup::for_ipv6(vip, original_dst);
        is_host_port = for_family.is_none() && vip.flags & VIP_NODE_ADDR != 0;
        for_family
    };
    let choice = select_with(vip, for_family, client, cache, slot, l4, passes_firewall);
    if is_host_port { None } else { Some(choice) }
}

/// Whether the service's replies use direct server return.
#[inline(always)]
pub fn is_dsr(vip: &VipValue) -> bool {
    policy_of(vip).is_some_and(|policy| policy.flags & POLICY_DSR != 0)
}

#[inline(always)]
fn policy_of(vip: &VipValue) -> Option<&'static Policy> {
    if vip.flags & VIP_POLICY == 0 { None } else { POLICIES.get(vip.frontend as u32) }
}

/// The hash that selects a flow's slot of the ring. With affinity, all flows of a client have the same.
#[inline(always)]
fn slot_for(vip: &VipValue, client: Be32, slot_of_flow: u32) -> u32 {
    match policy_of(vip) {
        Some(policy) if policy.affinity != 0 => FlowHash::of_client(client).slot(),
        _ => slot_of_flow,
    }
}

/// Denies a client that the service's policy excludes.
#[inline(always)]
pub fn admit(vip: &VipValue, client: Client) -> Result<(), Reason> {
    let Some(policy) = policy_of(vip) else { return Ok(()) };
    if policy.flags & POLICY_SOURCES != 0 && !is_source_allowed(vip.frontend as u64, client.address) {
        return Err(Reason::SourceDenied);
    }
    if policy.flags & POLICY_FENCED != 0 && is_of_stale_node(client.key) {
        return Err(Reason::SourceDenied);
    }
    Ok(())
}

/// The id of the backend for a new flow of a client that [`admit`] has accepted. `client` is its key for affinity, and
/// `slot` the hash that selects a slot of the ring.
///
/// Only the id is returned. Of a larger result, the compiler would copy parts that an error leaves
/// uninitialized, which the verifier rejects.
#[inline(always)]
pub fn choose(vip: &VipValue, client: Be32, slot: u32) -> Result<u32, Reason> {
    match policy_of(vip) {
        Some(policy) if policy.affinity != 0 => by_affinity(vip, policy, client),
        _ => by_ring(vip, slot),
    }
}

#[inline(always)]
fn by_ring(vip: &VipValue, slot: u32) -> Result<u32, Reason> {
    backend_cache::from_ring(vip.ring, slot).map(|(id, _)| id)
}

/// Whether the client is a node with outdated routes, or one of its allocations.
#[inline(always)]
fn is_of_stale_node(client: Be32) -> bool {
    let node = if edges::is_in_overlay(client) { block_of(client) } else { client };
    // The entry of address zero only says that there are others.
    !node.is_zero() && STALE_NODES.get_ptr(node).is_some()
}

/// Whether the allow list of this frontend has a range that contains the client.
#[inline(always)]
fn is_source_allowed(frontend: u64, client: Ip6) -> bool {
    lookup::by_source(&SOURCES, frontend, client).is_some()
}

/// Selects a backend for a service with affinity, and remembers it for the client's next flow.
#[inline(always)]
fn by_affinity(vip: &VipValue, policy: &Policy, client: Be32) -> Result<u32, Reason> {
    let key = AffinityKey { client, original_dst: policy.original_dst };
    let now = seconds();
    // A client that is not remembered gets the ring's slot for its address alone. That slot is the
    // same on every node, and for every address of the service.
    let last = affinity_backend(&key, now, policy);
    let id = if last != BACKEND_NONE { last } else { by_ring(vip, FlowHash::of_client(client).slot())? };
    let backend = BACKENDS.get(id).ok_or(Reason::RingCorrupt)?;
    let value = Affinity { backend: id, seen: now, addr: backend.addr, port: backend.port, pad: 0 };
    let _ = AFFINITIES.insert(key, value, BPF_ANY as u64);
    Ok(id)
}

/// The id of the backend of the client's last flow. It is [`BACKEND_NONE`] if that flow is too long
/// ago, if the id now belongs to another backend, or if the backend takes no new flows.
#[inline(always)]
fn affinity_backend(key: &AffinityKey, now: u32, policy: &Policy) -> u32 {
    // SAFETY: the value is read at once; a torn value is harmless, because the backend's address is
    // compared.
    let Some(last) = (unsafe { AFFINITIES.get(key) }) else { return BACKEND_NONE };
    let Some(backend) = BACKENDS.get(last.backend) else { return BACKEND_NONE };
    let is_same_backend = backend.addr == last.addr && backend.port == last.port && backend.service == policy.service;
    let takes_new_flows = backend.flags & (BACKEND_DOWN | BACKEND_DRAINING) == 0;
    if is_same_backend && takes_new_flows && now.wrapping_sub(last.seen) < policy.affinity {
        last.backend
    } else {
        BACKEND_NONE
    }
}

#[inline(always)]
fn seconds() -> u32 {
    // SAFETY: the helper has no preconditions.
    (unsafe { bpf_ktime_get_coarse_ns() } / 1_000_000_000) as u32
}
