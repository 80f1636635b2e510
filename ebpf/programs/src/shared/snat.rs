//! Source port selection and rewriting for SNAT to external backends, for XDP and TC.
//!
//! The port is derived from the flow itself, and the flow table says whether another flow has it. So any CPU finds it
//! again without a second table, and it is released when the flow table evicts the flow.

use crate::shared::{
    flow_table::ClientFlow,
    maps::{EXTERNAL_BACKENDS, SNAT_CLIENTS},
    metrics,
};
use abi::{BACKEND_EXTERNAL, Backend, Be16, Be32, FlowKey, Ip6, Reason, SNAT_PORTS, TailCallState, Uplink};
use aya_ebpf::bindings::BPF_ANY;
use packet::{
    Bytes, FlowHash, L3, Rewrite, Transport,
    ipv6::{
        self, Digest, Ipv6,
        icmp::{put_destination, put_source},
    },
};

/// How many ports are tried for a flow: with half of all ports in use, one flow in 65,536 finds none.
const ATTEMPTS: u32 = 16;
/// How many attempts spare a port that an unconfirmed flow or one in TIME-WAIT has. Later attempts take it over.
const NON_EVICTING_ATTEMPTS: u32 = ATTEMPTS / 2;

/// The lowest SNAT port; the range extends to 65535. Set by the loader.
#[unsafe(no_mangle)]
static SNAT_PORT_MIN: u32 = *SNAT_PORTS.start() as u32;

#[inline(always)]
fn first_port() -> u32 {
    // SAFETY: a global of this object, set by the loader.
    unsafe { core::ptr::read_volatile(&raw const SNAT_PORT_MIN) }
}

/// Whether a client's flow to this backend has to be translated: the backend is external, or it has the
/// client's own address because both are processes of one node. A node's stack rejects packets from the wire that have
/// its own address as the source.
#[inline(always)]
pub fn is_needed(backend: &Backend, client: Be32) -> bool {
    backend.flags & BACKEND_EXTERNAL != 0 || backend.addr == client
}

/// The flow in the tail call state, as the flow table has it.
#[inline(always)]
fn snat_flow(state: &TailCallState, uplink: &Uplink) -> ClientFlow {
    ClientFlow {
        client: uplink.addr,
        client_port: state.client_port,
        dialled: state.dialled,
        dialled_port: state.dialled_port,
        backend: state.target,
        backend_port: state.target_port,
        entry: state.client,
        direct: false,
        proto: state.proto,
    }
}

/// The port for the current attempt.
#[inline(always)]
fn port_to_try(state: &TailCallState) -> Be16 {
    // An IPv6 client is identified by half of its digest; the other half separates clients that share it.
    let client = Be32::from_raw(state.client.raw() ^ (state.digest >> 32) as u32);
    let start = FlowHash::of(client, state.client_port, state.dialled, state.dialled_port).slot();
    let (first, tried) = (first_port(), start.wrapping_add(state.tries % ATTEMPTS * 277));
    // The range is never empty, but a plain `%` would leave panic code for that case.
    let offset = tried.checked_rem(*SNAT_PORTS.end() as u32 + 1 - first).unwrap_or(0);
    Be16::new((first + offset) as u16)
}

/// Tries one port for the flow, and returns the program to call next. An established flow first looks for the port that
/// it already has: earlier candidates may have become free since, but the backend knows the flow only by its old port.
#[inline(always)]
pub fn select_port(state: &mut TailCallState, uplink: &Uplink, [again, out]: [u32; 2]) -> Result<u32, Reason> {
    let l4 =
        Transport { src_port: state.client_port, dst_port: state.dialled_port, proto: state.proto, flags: state.flags };
    let (flow, port, is_new) = (snat_flow(state, uplink), port_to_try(state), state.opens != 0);
    let has = if is_new || state.tries >= ATTEMPTS {
        flow.claim_snat_port(&l4, port, state.tries % ATTEMPTS >= NON_EVICTING_ATTEMPTS)?
    } else {
        flow.lookup_port(port, &l4)?.is_some()
    };
    if has {
        state.source_port = port;
        return Ok(out);
    }
    state.tries += 1;
    let tries = if is_new { ATTEMPTS } else { ATTEMPTS + NON_EVICTING_ATTEMPTS }; // the kernel allows 33 tail calls
    if state.tries < tries { Ok(again) } else { Err(Reason::SnatPortsExhausted) }
}

#[inline(always)]
pub fn snat_rewrite(state: &TailCallState, uplink: &Uplink) -> Rewrite {
    Rewrite { src: uplink.addr, dst: state.target, src_port: state.source_port, dst_port: state.target_port }
}

/// Whether packets to this port of the node may be replies from an external backend.
#[inline(always)]
pub fn is_snat_port(port: Be16) -> bool {
    port.get() as u32 >= first_port()
}

/// The port of the flow in the tail call state. `None` if it is not the one of the current attempt.
#[inline(always)]
pub fn existing_port(state: &mut TailCallState, uplink: &Uplink) -> Result<Option<Be16>, Reason> {
    let port = port_to_try(state);
    if snat_flow(state, uplink).has(port) {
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
    // SAFETY: copied at once. Entries are not changed, only added and removed.
    unsafe { EXTERNAL_BACKENDS.get(surrogate) }.copied()
}

/// As [`external_backend`], with `other` instead of `None`: for an `Option` the compiler would read uninitialized bytes, which
/// kernel 5.15 rejects.
#[inline(always)]
pub fn external_backend_or(surrogate: Be32, other: Ip6) -> Ip6 {
    // SAFETY: as above.
    match unsafe { EXTERNAL_BACKENDS.get(surrogate) } {
        Some(known) => *known,
        None => other,
    }
}

/// Rewrites a packet for the backend in the tail call state, from the selected port. Returns the backend's address.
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
    store_client_v6(&key, ip.src);
    metrics::backend(state.backend, ip.total_len as u16, state.opens != 0);
    let ends =
        ipv6::Rewrite { src: uplink.external_ipv6, dst, src_port: state.source_port, dst_port: state.target_port };
    ipv6::rewrite(frame, L3, ip, l4, &ends).ok_or(Reason::Truncated)?;
    Ok(dst)
}

/// The key of a flow to an external backend; `ports` are this node's and the backend's.
#[inline(always)]
pub fn flow_key_v6(backend: Be32, ports: [Be16; 2], proto: u8, uplink: &Uplink) -> FlowKey {
    let [client_port, backend_port] = ports;
    FlowKey { client: uplink.addr, backend, client_port, backend_port, proto, pad: [0; 3] }
}

#[inline(always)]
pub fn store_client_v6(key: &FlowKey, client: Ip6) {
    if client_v6(key) != Some(client) {
        let _ = SNAT_CLIENTS.insert(key, client, BPF_ANY as u64);
    }
}

#[inline(always)]
pub fn client_v6(key: &FlowKey) -> Option<Ip6> {
    // SAFETY: copied at once. A flow's client changes only when another flow takes over its port.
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

/// Replaces the addresses of a packet without a transport header.
#[inline(always)]
pub fn rewrite_addrs_v6<B: Bytes>(frame: &mut B, ip: &Ipv6, src: Ip6, dst: Ip6) -> Result<(), Reason> {
    put_source(frame, L3, src)
        .and_then(|()| put_destination(frame, L3, dst))
        .and_then(|()| ipv6::decrement_hop_limit(frame, L3, ip))
        .ok_or(Reason::Truncated)
}
