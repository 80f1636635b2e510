//! Source port selection and rewriting for SNAT to external backends, for XDP and TC.
//!
//! The port is derived from the flow itself, and the flow table says whether another flow has it.
//! So any CPU finds it again without a second table, and it is released when the flow table evicts
//! the flow.

use crate::shared::{
    admission::NextPrograms,
    flow_table::ClientFlow,
    maps::{EXTERNAL_BACKENDS, MESH_PORTS, SNAT_CLIENTS},
    telemetry::metrics,
};
use abi::{
    BACKEND_EXTERNAL, Backend, Be16, Be32, FlowKey, Ip6, MeshPortKey, Reason, SNAT_PORTS, TailCallState, Uplink,
    mesh::{PORT_BITS, PORT_STRICT},
};
use aya_ebpf::{bindings::BPF_ANY, btf_maps::lpm_trie::Key};
use packet::{
    Bytes, FlowHash, L3, Rewrite, Transport,
    ipv6::{
        self, Digest, Ipv6,
        icmp::{put_destination, put_source},
    },
};

/// How many ports are tried for a flow: with half of all ports in use, one flow in 65,536 finds
/// none.
const ATTEMPTS: u32 = 16;
/// How many attempts spare a port that an unconfirmed flow or one in TIME-WAIT has. Later attempts
/// take it over.
const NON_EVICTING_ATTEMPTS: u32 = ATTEMPTS / 2;

/// The lowest SNAT port; the range extends to 65535. Set by the loader.
#[unsafe(no_mangle)]
static SNAT_PORT_MIN: u32 = *SNAT_PORTS.start() as u32;

#[inline(always)]
fn first_port() -> u32 {
    // SAFETY: the pointer is to a static, which only the loader writes.
    unsafe { core::ptr::read_volatile(&raw const SNAT_PORT_MIN) }
}

/// Whether a client's flow to this backend has to be translated: the backend is external, or it has
/// the client's own address because both are processes of one node, which may be of a release
/// without [hairpins](super::hairpin). A strict port would refuse a translated flow in any case.
#[inline(always)]
pub fn is_needed(backend: &Backend, client: Be32) -> bool {
    backend.flags & BACKEND_EXTERNAL != 0 || backend.addr == client && !is_strict(backend)
}

/// As [`is_needed`], without a lookup.
#[inline(always)]
pub fn may_be_needed(backend: &Backend, client: Be32) -> bool {
    backend.flags & BACKEND_EXTERNAL != 0 || backend.addr == client
}

#[inline(always)]
fn is_strict(backend: &Backend) -> bool {
    let key = Key::new(PORT_BITS, MeshPortKey { addr: backend.addr, port: backend.port, pad: 0 });
    backend.proto == abi::PROTO_TCP && MESH_PORTS.get(&key).is_some_and(|port| port.flags & PORT_STRICT != 0)
}

/// The flow in the tail call state as the flow table has it: this node is its client, and the real
/// client takes the place of the entry node.
#[inline(always)]
fn snat_flow(state: &TailCallState, uplink: &Uplink) -> ClientFlow {
    ClientFlow {
        client: uplink.addr,
        client_port: state.client_port,
        original_dst: state.original_dst,
        original_dst_port: state.original_dst_port,
        backend: state.target,
        backend_port: state.target_port,
        entry: state.client,
        is_dsr: false,
        proto: state.proto,
    }
}

/// The source port for the current attempt. The sequence of ports depends on the flow alone, so
/// every CPU tries the same ones.
#[inline(always)]
fn port_to_try(state: &TailCallState) -> Be16 {
    // An IPv6 client is identified by half of its digest; the other half separates clients that
    // share it.
    let client = Be32::from_raw(state.client.raw() ^ (state.digest >> 32) as u32);
    let start = FlowHash::of(client, state.client_port, state.original_dst, state.original_dst_port).slot();
    let first = first_port();
    // The step is a prime, so that the attempts spread over the range.
    let candidate = start.wrapping_add(state.tries % ATTEMPTS * 277);
    // The range is never empty, but a plain `%` would leave panic code for that case.
    let offset = candidate.checked_rem(*SNAT_PORTS.end() as u32 + 1 - first).unwrap_or(0);
    Be16::new((first + offset) as u16)
}

/// Tries one port for the flow, and returns the program to call next.
///
/// A new flow claims the first port that is free. An established flow first spends [`ATTEMPTS`]
/// attempts looking for the port that it already has: earlier candidates may have become free
/// since, but the backend knows the flow only by its old port.
#[inline(always)]
pub fn select_port(state: &mut TailCallState, uplink: &Uplink, next: NextPrograms) -> Result<u32, Reason> {
    let l4 = Transport {
        src_port: state.client_port,
        dst_port: state.original_dst_port,
        proto: state.proto,
        flags: state.flags,
    };
    // As three statements, these compile to a longer program for arm64.
    let flow = snat_flow(state, uplink);
    let port = port_to_try(state);
    let is_new = state.is_new_flow != 0;
    let has_port = if is_new || state.tries >= ATTEMPTS {
        let are_ports_scarce = state.tries % ATTEMPTS >= NON_EVICTING_ATTEMPTS;
        flow.claim_snat_port(&l4, port, are_ports_scarce)?
    } else {
        flow.lookup_port(port, &l4)?.is_some()
    };
    if has_port {
        state.source_port = port;
        return Ok(next.done);
    }

    // Each attempt is a tail call, and the kernel allows a packet 33. So an established flow gets
    // fewer claims after its search.
    state.tries += 1;
    let tries_max = if is_new { ATTEMPTS } else { ATTEMPTS + NON_EVICTING_ATTEMPTS };
    if state.tries < tries_max { Ok(next.retry) } else { Err(Reason::SnatPortsExhausted) }
}

/// The addresses and ports of an IPv4 packet on its way to the external backend.
#[inline(always)]
pub fn snat_rewrite(state: &TailCallState, uplink: &Uplink) -> Rewrite {
    Rewrite { src: uplink.addr, dst: state.target, src_port: state.source_port, dst_port: state.target_port }
}

/// Whether packets to this port of the node may be replies from an external backend.
#[inline(always)]
pub fn is_snat_port(port: Be16) -> bool {
    port.get() as u32 >= first_port()
}

/// Makes one attempt to find the port that the flow in the tail call state already has. After
/// `None`, the caller tail-calls itself for the next attempt.
#[inline(always)]
pub fn existing_port(state: &mut TailCallState, uplink: &Uplink) -> Result<Option<Be16>, Reason> {
    let port = port_to_try(state);
    if snat_flow(state, uplink).has_snat_port(port) {
        return Ok(Some(port));
    }
    state.tries += 1;
    if state.tries < ATTEMPTS { Ok(None) } else { Err(Reason::StrayIcmpError) }
}

/// Represents an IPv6 client in the flow table, where IPv4 clients have their address.
#[inline(always)]
pub fn client_key_v6(client: Digest) -> Be32 {
    Be32::from_raw(client.word() as u32)
}

/// The address of the external backend with this surrogate.
#[inline(always)]
pub fn external_backend(surrogate: Be32) -> Option<Ip6> {
    // SAFETY: the value is copied at once. Entries are not changed, only added and removed.
    unsafe { EXTERNAL_BACKENDS.get(surrogate) }.copied()
}

/// As [`external_backend`], with `fallback` instead of `None`. For an `Option` the compiler would
/// read uninitialized bytes, which kernel 5.15 rejects.
#[inline(always)]
pub fn external_backend_or(surrogate: Be32, fallback: Ip6) -> Ip6 {
    // SAFETY: as above.
    match unsafe { EXTERNAL_BACKENDS.get(surrogate) } {
        Some(known) => *known,
        None => fallback,
    }
}

/// Rewrites a packet for the backend in the tail call state, from the selected port. Returns the
/// backend's address.
#[inline(always)]
pub fn translate_v6<B: Bytes>(
    frame: &mut B,
    ip: &Ipv6,
    l4: &Transport,
    state: &TailCallState,
    uplink: &Uplink,
) -> Result<Ip6, Reason> {
    let dst = external_backend(state.target).ok_or(Reason::BackendDown)?;
    let key = flow_key_v6(state.target, [state.source_port, state.target_port], l4.proto, uplink);
    // The flow table has no room for the client's address, which replies will need.
    store_client_v6(&key, ip.src);
    metrics::backend(state.backend, ip.total_len as u16, state.is_new_flow != 0);
    let translated =
        ipv6::Rewrite { src: uplink.external_ipv6, dst, src_port: state.source_port, dst_port: state.target_port };
    ipv6::rewrite(frame, L3, ip, l4, &translated).ok_or(Reason::Truncated)?;
    Ok(dst)
}

/// The key of a flow to an external backend; `ports` are this node's and the backend's.
#[inline(always)]
pub fn flow_key_v6(backend: Be32, ports: [Be16; 2], proto: u8, uplink: &Uplink) -> FlowKey {
    let [client_port, backend_port] = ports;
    FlowKey { client: uplink.addr, backend, client_port, backend_port, proto, pad: [0; 3] }
}

/// Remembers the IPv6 client of a flow. It compares first, because a lookup is cheaper than an
/// update.
#[inline(always)]
pub fn store_client_v6(key: &FlowKey, client: Ip6) {
    if client_v6(key) != Some(client) {
        let _ = SNAT_CLIENTS.insert(key, client, BPF_ANY as u64);
    }
}

/// The IPv6 client of a flow, unless the map has evicted it.
#[inline(always)]
pub fn client_v6(key: &FlowKey) -> Option<Ip6> {
    // SAFETY: the value is copied at once. A flow's client changes only when another flow takes
    // over its port.
    unsafe { SNAT_CLIENTS.get(key) }.copied()
}

/// Rewrites a later fragment for an external backend, and returns the backend's address.
#[inline(always)]
pub fn translate_fragment_v6<B: Bytes>(
    frame: &mut B,
    ip: &Ipv6,
    backend: Be32,
    uplink: &Uplink,
) -> Result<Ip6, Reason> {
    let dst = external_backend(backend).ok_or(Reason::BackendDown)?;
    rewrite_addrs_v6(frame, ip, uplink.external_ipv6, dst)?;
    Ok(dst)
}

/// Replaces the addresses of a packet without a transport header, and decrements its hop limit.
#[inline(always)]
pub fn rewrite_addrs_v6<B: Bytes>(frame: &mut B, ip: &Ipv6, src: Ip6, dst: Ip6) -> Result<(), Reason> {
    put_source(frame, L3, src)
        .and_then(|()| put_destination(frame, L3, dst))
        .and_then(|()| ipv6::decrement_hop_limit(frame, L3, ip))
        .ok_or(Reason::Truncated)
}
