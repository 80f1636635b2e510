//! The last step of a frame under XDP: into a tunnel, to a next hop, into an allocation, or to the
//! node's stack.

use crate::{
    shared::{
        ip::{AF_INET, redirect},
        lookup::{self, endpoint},
        telemetry::metrics,
        wireguard,
    },
    xdp::{frame::Frame, vlan},
};
use abi::{Be16, Be32, Endpoint, NextHop, Node, Reason, Uplink};
use aya_ebpf::{
    bindings::{
        BPF_FIB_LKUP_RET_FWD_DISABLED, BPF_FIB_LKUP_RET_NO_NEIGH, BPF_FIB_LKUP_RET_SUCCESS,
        bpf_fib_lookup as FibLookup,
        xdp_action::{XDP_PASS, XDP_TX},
    },
    helpers::bpf_fib_lookup,
};
use packet::{Ipv4, Kind, L3, OUTER, Outer, Target, decrement_ttl, set_macs};

/// How a packet has reached this node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Arrival {
    Direct,
    Tunnelled,
}

impl Arrival {
    /// The arrival of a packet from this entry node, whose address is zero if it is this node.
    #[inline(always)]
    pub fn through(entry: Be32) -> Self {
        if entry.is_zero() { Self::Direct } else { Self::Tunnelled }
    }
}

/// Delivers a translated packet to the backend with this address: an allocation, or the node's own
/// stack.
#[inline(always)]
pub fn deliver_to(frame: &mut Frame<'_>, backend: Be32, uplink: &Uplink, arrival: Arrival) -> Result<u32, Reason> {
    if backend == uplink.addr {
        return to_host(frame, uplink, arrival);
    }
    to_endpoint(frame, endpoint(backend).ok_or(Reason::NotOurEndpoint)?)
}

/// Sends the packet into an allocation.
#[inline(always)]
pub fn to_endpoint(frame: &mut Frame<'_>, endpoint: Endpoint) -> Result<u32, Reason> {
    set_macs(frame, endpoint.mac, endpoint.host_mac).ok_or(Reason::Truncated)?;
    Ok(redirect(endpoint.ifindex))
}

/// Passes the packet to the node's own stack. The stack accepts only frames that are addressed to
/// the interface's MAC, which the inner frame of a tunnel is not.
#[inline(always)]
pub fn to_host(frame: &mut Frame<'_>, uplink: &Uplink, arrival: Arrival) -> Result<u32, Reason> {
    if arrival == Arrival::Tunnelled {
        set_macs(frame, uplink.mac, uplink.mac).ok_or(Reason::Truncated)?;
    }
    Ok(XDP_PASS)
}

/// Fails if the packet may not be forwarded any further.
#[inline(always)]
pub fn check_ttl(ip: &Ipv4) -> Result<(), Reason> {
    if ip.ttl > 1 { Ok(()) } else { Err(Reason::TtlExpired) }
}

/// Encapsulates a packet that fits the tunnel, and sends it to the backend's node.
#[inline(always)]
pub fn send_to_node(
    frame: &mut Frame<'_>,
    ip: &Ipv4,
    uplink: &Uplink,
    node: &Node,
    src_port: Be16,
    target: Target,
    kind: Kind,
) -> Result<u32, Reason> {
    // The node's next hop is not resolved yet. The packet is dropped, and its sender will
    // retransmit it.
    if node.dmac == [0; 6] {
        metrics::unresolved(node.addr);
        return Err(Reason::NodeUnresolved);
    }
    decrement_ttl(frame, L3).ok_or(Reason::Truncated)?;
    let outer = Outer {
        src_mac: uplink.mac,
        dst_mac: node.dmac,
        src: uplink.addr,
        dst: node.addr,
        src_port,
        inner_len: ip.total_len,
        kind,
        target,
    };
    encapsulate(frame, &outer)
}

/// Puts the tunnel's headers in front of the frame, and sends it out of the uplink or to WireGuard.
#[inline(always)]
pub fn encapsulate(frame: &mut Frame<'_>, outer: &Outer) -> Result<u32, Reason> {
    frame.adjust_head(-(OUTER as i32)).ok_or(Reason::AdjustRoomFailed)?;
    packet::Bytes::put(frame, 0, outer.bytes()).ok_or(Reason::AdjustRoomFailed)?;
    if wireguard::is_enabled() {
        packet::Bytes::put(frame, 0, wireguard::ENCRYPT_MAC).ok_or(Reason::AdjustRoomFailed)?;
        return Ok(redirect(wireguard::xdp_end()));
    }
    Ok(XDP_TX)
}

/// The next hop for a packet, by this node's routes and neighbours.
#[inline(always)]
pub fn next_hop(
    frame: &Frame<'_>,
    uplink: &Uplink,
    [src, dst]: [Be32; 2],
    proto: u8,
) -> Result<&'static NextHop, Reason> {
    if let Some(hop) = lookup::cached_next_hop(src, dst) {
        return Ok(hop);
    }

    // Ask the kernel's forwarding table (FIB). The lookup names the uplink as the ingress
    // interface, because frames may really come in by a member of a bond or a virtual function,
    // which has no routes.
    // SAFETY: the type has only integers and unions of them, so all zeroes is valid.
    let mut fib: FibLookup = unsafe { core::mem::zeroed() };
    fib.family = AF_INET;
    fib.l4_protocol = proto;
    fib.ifindex = uplink.ifindex;
    fib.__bindgen_anon_3.ipv4_src = src.raw();
    fib.__bindgen_anon_4.ipv4_dst = dst.raw();
    // SAFETY: both pointers are valid for the call, the size is the structure's.
    let found =
        unsafe { bpf_fib_lookup(frame.ctx().ctx.cast(), &raw mut fib, core::mem::size_of::<FibLookup>() as i32, 0) };
    match found as u32 {
        BPF_FIB_LKUP_RET_SUCCESS => {}
        BPF_FIB_LKUP_RET_NO_NEIGH => {
            // SAFETY: the helper replaced the destination by the next hop's address.
            metrics::unresolved(Be32::from_raw(unsafe { fib.__bindgen_anon_4.ipv4_dst }));
            return Err(Reason::NeighbourUnresolved);
        }
        BPF_FIB_LKUP_RET_FWD_DISABLED => return Err(Reason::ForwardingDisabled),
        _ => return Err(Reason::NoRoute),
    }
    lookup::cache_next_hop(src, dst, vlan::vlan_of(fib.ifindex), read_mac(&fib.dmac), read_mac(&fib.smac))
        .ok_or(Reason::NoRoute)
}

/// Sends the frame to a next hop, in that hop's VLAN if it has one.
#[inline(always)]
pub fn send_out(frame: &mut Frame<'_>, uplink: &Uplink, hop: &NextHop) -> Result<u32, Reason> {
    set_macs(frame, hop.dmac, hop.smac).ok_or(Reason::Truncated)?;
    if hop.tag != 0 {
        vlan::push_tag(frame, hop.tag)?;
    }
    Ok(if hop.ifindex == uplink.ifindex { XDP_TX } else { redirect(hop.ifindex) })
}

/// Copies a MAC address from the stack in 16-bit reads. The compiler would join them into a
/// misaligned read, which the verifier rejects.
#[inline(always)]
pub fn read_mac(bytes: &[u8; 6]) -> [u8; 6] {
    let words: *const u16 = bytes.as_ptr().cast();
    // SAFETY: six bytes; both addresses in `bpf_fib_lookup` lie at even offsets.
    let [a, b, c] = unsafe { [words.read_volatile(), words.add(1).read_volatile(), words.add(2).read_volatile()] };
    let [a0, a1] = a.to_ne_bytes();
    let [b0, b1] = b.to_ne_bytes();
    let [c0, c1] = c.to_ne_bytes();
    [a0, a1, b0, b1, c0, c1]
}
