//! The last step of a frame: into a tunnel, to a next hop, into an allocation, or to the
//! node's stack.

use crate::{
    shared::{
        ip::{AF_INET, RouteQuery, redirect},
        lookup::{self, endpoint},
        maps::VLANS,
        port_interfaces,
        telemetry::metrics,
        wireguard,
    },
    uplink::frame::{Frame, TRANSMIT},
};
use abi::{Be16, Be32, Endpoint, Ip6, Node, Reason, Uplink, Vlan};
use aya_ebpf::bindings::{
    BPF_FIB_LKUP_RET_FWD_DISABLED, BPF_FIB_LKUP_RET_NO_NEIGH, BPF_FIB_LKUP_RET_SUCCESS, BPF_FIB_LOOKUP_OUTPUT,
    bpf_fib_lookup as FibLookup,
};
use packet::{Ipv4, Kind, L3, Outer, Target, decrement_ttl, set_macs};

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

/// Whom a routed packet is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Peer {
    Client,
    Backend,
}

/// Delivers a translated packet to the backend with this address: an allocation, or the node's own
/// stack.
#[inline(always)]
pub fn deliver_to(frame: &mut impl Frame, backend: Be32, uplink: &Uplink, arrival: Arrival) -> Result<u32, Reason> {
    if backend == uplink.addr {
        return to_host(frame, uplink, arrival);
    }
    to_endpoint(frame, endpoint(backend).ok_or(Reason::NotOurEndpoint)?)
}

/// Sends the packet into an allocation.
#[inline(always)]
pub fn to_endpoint(frame: &mut impl Frame, endpoint: Endpoint) -> Result<u32, Reason> {
    set_macs(frame, endpoint.mac, endpoint.host_mac).ok_or(Reason::Truncated)?;
    frame.send_to_veth(endpoint.ifindex)
}

/// Passes the packet to the node's own stack. The stack accepts only frames that are addressed to
/// the interface's MAC, which the inner frame of a tunnel is not.
#[inline(always)]
pub fn to_host(frame: &mut impl Frame, uplink: &Uplink, arrival: Arrival) -> Result<u32, Reason> {
    if arrival == Arrival::Tunnelled {
        set_macs(frame, uplink.mac, uplink.mac).ok_or(Reason::Truncated)?;
    }
    Ok(frame.send_to_stack())
}

/// Fails if the packet may not be forwarded any further.
#[inline(always)]
pub fn check_ttl(ip: &Ipv4) -> Result<(), Reason> {
    if ip.ttl > 1 { Ok(()) } else { Err(Reason::TtlExpired) }
}

/// Encapsulates a packet that fits the tunnel, and sends it to the backend's node.
#[inline(always)]
pub fn send_to_node(
    frame: &mut impl Frame,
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
pub fn encapsulate(frame: &mut impl Frame, outer: &Outer) -> Result<u32, Reason> {
    wrap(frame, outer)?;
    if wireguard::is_enabled() { frame.send_to_wireguard() } else { Ok(TRANSMIT) }
}

/// Puts the tunnel's headers in front of the frame.
#[inline(always)]
pub fn wrap(frame: &mut impl Frame, outer: &Outer) -> Result<(), Reason> {
    frame.push_tunnel().ok_or(Reason::AdjustRoomFailed)?;
    frame.put(0, outer.bytes()).ok_or(Reason::AdjustRoomFailed)
}

/// Sends a finished IPv4 packet to its destination, by this node's routes and neighbours.
#[inline(always)]
pub fn route(
    frame: &mut impl Frame,
    uplink: &Uplink,
    [src, dst]: [Be32; 2],
    proto: u8,
    peer: Peer,
) -> Result<u32, Reason> {
    if let Some(action) = frame.send_by_port_interface(Ip6::MAPPED.map_ipv4(src), Ip6::MAPPED.map_ipv4(dst), uplink) {
        return Ok(action);
    }
    if let Some(hop) = lookup::cached_next_hop(src, dst) {
        set_macs(frame, hop.dmac, hop.smac).ok_or(Reason::Truncated)?;
        return send_out(frame, uplink, Vlan { uplink: hop.ifindex, tag: hop.tag });
    }

    // Ask the kernel's forwarding table (FIB). The lookup names the uplink as the ingress
    // interface, because frames may really come in by a member of a bond or a virtual function,
    // which has no routes.
    let RouteQuery(fib) = &mut RouteQuery::empty();
    fib.family = AF_INET;
    fib.l4_protocol = proto;
    fib.ifindex = uplink.ifindex;
    fib.__bindgen_anon_3.ipv4_src = src.raw();
    fib.__bindgen_anon_4.ipv4_dst = dst.raw();
    match find_route(frame, fib, Ip6::MAPPED.map_ipv4(dst), uplink, peer) {
        BPF_FIB_LKUP_RET_SUCCESS => {}
        BPF_FIB_LKUP_RET_NO_NEIGH => {
            // SAFETY: the helper replaced the destination by the next hop's address.
            metrics::unresolved(Be32::from_raw(unsafe { fib.__bindgen_anon_4.ipv4_dst }));
            return frame.send_unresolved(fib.ifindex);
        }
        BPF_FIB_LKUP_RET_FWD_DISABLED => return Err(Reason::ForwardingDisabled),
        _ => return Err(Reason::NoRoute),
    }
    let egress = vlan_of(fib.ifindex);
    let hop =
        lookup::cache_next_hop(src, dst, egress, read_mac(&fib.dmac), read_mac(&fib.smac)).ok_or(Reason::NoRoute)?;
    set_macs(frame, hop.dmac, hop.smac).ok_or(Reason::Truncated)?;
    send_out(frame, uplink, egress)
}

/// Answers the query with the best route, or with the uplink's own for a reply to one of its clients.
#[inline(always)]
pub fn find_route(frame: &impl Frame, fib: &mut FibLookup, dst: Ip6, uplink: &Uplink, peer: Peer) -> u32 {
    if peer == Peer::Client && port_interfaces::prefers_uplink(dst, uplink) {
        // Any other result leaves the query as it is.
        let found = frame.lookup_route(fib, BPF_FIB_LOOKUP_OUTPUT);
        if found == BPF_FIB_LKUP_RET_SUCCESS || found == BPF_FIB_LKUP_RET_NO_NEIGH {
            return found;
        }
    }
    frame.lookup_route(fib, 0)
}

/// Sends a frame that is addressed to its next hop, in that hop's VLAN if it has one.
#[inline(always)]
pub fn send_out(frame: &mut impl Frame, uplink: &Uplink, egress: Vlan) -> Result<u32, Reason> {
    frame.set_tag(egress.tag)?;
    Ok(if egress.uplink == uplink.ifindex { TRANSMIT } else { redirect(egress.uplink) })
}

/// How programs send through an interface: directly or, for a VLAN's interface, through the uplink
/// below it.
#[inline(always)]
pub fn vlan_of(ifindex: u32) -> Vlan {
    // SAFETY: the value is copied at once; both of its words change together with the interface.
    unsafe { VLANS.get(ifindex) }.copied().unwrap_or(Vlan { uplink: ifindex, tag: 0 })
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
