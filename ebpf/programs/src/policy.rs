//! Service policies that go beyond a ring: which clients may connect, whether a client stays with its backend
//! (affinity), and which way replies go. They apply when a flow's backend is chosen; later packets follow the
//! remembered choice.

use core::mem::MaybeUninit;

use abi::{
    Affinity, AffinityKey, BACKEND_DOWN, BACKEND_DRAINING, BACKEND_NONE, Be16, Be32, CacheEntry, Ip6, POLICY_DSR,
    POLICY_SOURCES, Policy, Reason, SOURCE_OF_VIPS, Source, VIP_CLUSTER_IP, VIP_EDGE, VIP_POLICY, VIP_WILDCARD_PORT,
    VipKey, VipValue, block_of,
};
use aya_ebpf::{
    bindings::{BPF_ANY, xdp_action::XDP_PASS},
    btf_maps::lpm_trie::Key,
    helpers::bpf_ktime_get_coarse_ns,
    macros::xdp,
    programs::XdpContext,
};
use packet::{FlowHash, Ipv4, L3, Transport};

use crate::{
    entry::{self, Choice, Memory},
    frame::{Frame, settle},
    maps::{AFFINITIES, BACKENDS, BLOCKS, POLICIES, SOURCES},
    near, own,
    xdp_uplink::{self, Next, uplink},
};

#[xdp(frags)]
pub fn xdp_policy(ctx: XdpContext) -> u32 {
    settle(try_xdp_policy(&ctx))
}

#[inline(always)]
fn try_xdp_policy(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    // The previous program has parsed the header and found the frontend, but the frontend may be gone by now.
    let ip = Ipv4::parse(&frame, L3).map_err(|_| Reason::Truncated)?;
    let l4 = Transport::parse(&frame, L3, &ip).map_err(|_| Reason::Truncated)?;
    let key = VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    // One after the other: else the compiler reads the frontend before it is known to be there, and kernel 5.15 refuses
    // that.
    let Some(vip) = near::frontend(&key) else { return Ok(XDP_PASS) };
    let Some(uplink) = uplink() else { return Ok(XDP_PASS) };
    check_client(&vip, ip.src)?;
    if own::is_stacks(ctx, &vip, &ip, &l4) {
        return Ok(XDP_PASS);
    }
    let choice = choose(&vip, &ip, &l4);
    match xdp_uplink::lead(&mut frame, ip, l4, uplink, choice, is_direct(&vip))? {
        Next::Done(action) => Ok(action),
        Next::Deliver(delivery) => delivery.deliver(&mut frame),
    }
}

/// Refuses clients that may not use virtual addresses. Only the mesh, its nodes and the clients that the
/// node's operator allows may use them: anybody outside can route that address range to the node.
#[inline(always)]
pub fn check_client(vip: &VipValue, client: Be32) -> Result<(), Reason> {
    if vip.flags & VIP_CLUSTER_IP == 0 || near::node(client).is_some() {
        return Ok(());
    }
    // SAFETY: only whether it is there is asked.
    let inside = unsafe { BLOCKS.get(block_of(client)) }.is_some();
    let let_in = inside || is_among(SOURCE_OF_VIPS, Ip6::MAPPED.map_ipv4(client));
    if let_in { Ok(()) } else { Err(Reason::SourceDenied) }
}

/// As [`check_client`], for an IPv6 client.
#[inline(always)]
pub fn check_client_six(vip: &VipValue, client: Ip6, twins: Ip6) -> Result<(), Reason> {
    let let_in = vip.flags & VIP_CLUSTER_IP == 0 || client.has_same_prefix(twins) || is_among(SOURCE_OF_VIPS, client);
    if let_in { Ok(()) } else { Err(Reason::SourceDenied) }
}

/// As [`entry::choose`], but applies the service's policy if it has one.
#[inline(always)]
pub fn choose(vip: &VipValue, ip: &Ipv4, l4: &Transport) -> Choice {
    let hash = FlowHash::of(ip.src, l4.src_port, ip.dst, l4.dst_port);
    let key = CacheEntry::key_of(ip.src, l4.src_port, vip.frontend);
    choose_by(vip, || near::for_ipv4(vip), Client::of(ip.src), Memory::of(hash, key), || hash.slot(), l4)
}

/// The client that dials a service.
#[derive(Clone, Copy)]
pub struct Client {
    /// Its IPv4 address, or the number that stands for its IPv6 address.
    pub known_by: Be32,
    /// Its address as IPv6; an IPv4 address in IPv4-mapped form.
    pub address: Ip6,
}

impl Client {
    #[inline(always)]
    pub const fn of(address: Be32) -> Self {
        Self { known_by: address, address: Ip6::MAPPED.map_ipv4(address) }
    }
}

/// As [`choose`], for a client of either address family; `slot` gives the ring's slot for a new flow, and `own` the
/// frontend whose ring is for flows of the client's family. If there is none, existing flows go on all the same, as the
/// service's instances may have changed in the meantime.
#[inline(always)]
pub fn choose_by(
    vip: &VipValue,
    own: impl FnOnce() -> Option<VipValue>,
    client: Client,
    memory: Memory,
    slot: impl FnOnce() -> u32,
    l4: &Transport,
) -> Choice {
    let mut choice = memory.choose(l4, || match own() {
        Some(vip) => pick(&vip, client, slot()),
        None => Err(Reason::NoBackend),
    });
    if vip.flags & VIP_WILDCARD_PORT != 0 {
        // One choice is remembered for flows to several ports, so the source port cannot be: each flow asks the flow
        // table.
        choice.port = Be16::default();
    }
    choice
}

/// As [`choose_by`], for IPv6. `None`: the port leads nowhere by IPv6, and is the node's own there.
#[inline(always)]
pub fn choose_six(
    vip: &VipValue,
    dialled: &VipKey,
    client: Client,
    memory: Memory,
    slot: impl FnOnce() -> u32,
    l4: &Transport,
) -> Option<Choice> {
    let mut is_nodes = false;
    let own = || {
        let own = near::for_ipv6(vip, dialled);
        is_nodes = own.is_none() && vip.flags & VIP_EDGE != 0;
        own
    };
    let choice = choose_by(vip, own, client, memory, slot, l4);
    if is_nodes { None } else { Some(choice) }
}

#[inline(always)]
pub fn is_direct(vip: &VipValue) -> bool {
    of(vip).is_some_and(|policy| policy.flags & POLICY_DSR != 0)
}

#[inline(always)]
fn of(vip: &VipValue) -> Option<&'static Policy> {
    if vip.flags & VIP_POLICY == 0 { None } else { POLICIES.get(vip.frontend as u32) }
}

/// The id of the backend for a client's new flow; `slot` is the ring's slot for it. Returns only the number:
/// of a larger result, the compiler would copy parts that a refusal leaves uninitialized, which the verifier
/// refuses.
#[inline(always)]
pub fn pick(vip: &VipValue, client: Client, slot: u32) -> Result<u32, Reason> {
    let Some(policy) = of(vip) else { return by_ring(vip, slot) };
    if policy.flags & POLICY_SOURCES != 0 && !is_among(vip.frontend as u64, client.address) {
        return Err(Reason::SourceDenied);
    }
    if policy.affinity == 0 { by_ring(vip, slot) } else { stay(vip, policy, client.known_by) }
}

#[inline(always)]
fn by_ring(vip: &VipValue, slot: u32) -> Result<u32, Reason> {
    entry::from_ring(vip.ring, slot).map(|(id, _)| id)
}

#[inline(always)]
fn is_among(frontend: u64, client: Ip6) -> bool {
    let mut words = MaybeUninit::<[u32; 7]>::uninit();
    let place: *mut u32 = words.as_mut_ptr().cast();
    let key = [frontend, client.high, client.low];
    // SAFETY: seven words, as the key has them, written one by one: compilers would join two, at a place of the stack
    // where the verifier allows none so long.
    let key = unsafe {
        place.write_volatile(8 * size_of::<Source>() as u32);
        let mut i = 0;
        while i < 3 {
            place.add(1 + 2 * i).write_volatile(key[i] as u32);
            place.add(2 + 2 * i).write_volatile((key[i] >> 32) as u32);
            i += 1;
        }
        &*place.cast::<Key<Source>>()
    };
    SOURCES.get(key).is_some()
}

/// The backend of the client's last flow, if that was recent enough. Otherwise the ring's slot for the
/// client's address alone, which is the same on every node, whatever address was dialled.
#[inline(always)]
fn stay(vip: &VipValue, policy: &Policy, client: Be32) -> Result<u32, Reason> {
    let key = AffinityKey { client, dialled: policy.dialled };
    let now = seconds();
    let last = last_of(&key, now, policy);
    let id = if last != BACKEND_NONE { last } else { by_ring(vip, FlowHash::of_client(client).slot())? };
    let backend = BACKENDS.get(id).ok_or(Reason::RingCorrupt)?;
    let value = Affinity { backend: id, seen: now, addr: backend.addr, port: backend.port, pad: 0 };
    let _ = AFFINITIES.insert(key, value, BPF_ANY as u64);
    Ok(id)
}

/// The backend of the client's last flow. None if that is too long ago, if its id now belongs to another
/// backend, or if the backend takes no new flows.
#[inline(always)]
fn last_of(key: &AffinityKey, now: u32, policy: &Policy) -> u32 {
    // SAFETY: read at once; of a value that is being replaced any mixture names a backend whose address is compared.
    let Some(last) = (unsafe { AFFINITIES.get(key) }) else { return BACKEND_NONE };
    let Some(backend) = BACKENDS.get(last.backend) else { return BACKEND_NONE };
    let same = backend.addr == last.addr && backend.port == last.port && backend.service == policy.service;
    let takes = backend.flags & (BACKEND_DOWN | BACKEND_DRAINING) == 0;
    if same && takes && now.wrapping_sub(last.seen) < policy.affinity { last.backend } else { BACKEND_NONE }
}

#[inline(always)]
fn seconds() -> u32 {
    // SAFETY: the helper has no preconditions.
    (unsafe { bpf_ktime_get_coarse_ns() } / 1_000_000_000) as u32
}
