//! TC programs: packets that leave an allocation or the node's own stack. `TC_ACT_UNSPEC` lets a
//! packet go on, to other tools' programs and then to the stack.
//!
//! ```text
//! tc_veth      packets from an allocation
//!   ├─ tc_service ─ tc_service_admit ─ tc_service_deliver    packets to a service that no socket hook translated
//!   ├─ tc_dns                                                queries to the node's name server
//!   └─ tc_options, tc_icmp_frag, tc_fragment, tc_local_reply, tc_snat, tc_v6*
//! tc_uplink    packets from the node's own stack (tc_icmp_error, tc_v6_uplink)
//! tc_ingress, tc_egress, tc_l3_*    lead the packets of the machine's interfaces to the logic
//! tc_wireguard_*    frames on their way to and from the WireGuard device
//! ```
//!
//! This file has what the programs share: the verdict and tail calls, access to the packet ([`Skb`]),
//! reverse NAT of replies, the check of source addresses, and the tunnel ([`encapsulate`]).

mod dns;
mod fragment;
mod icmp_error;
mod icmp_frag;
mod interfaces;
mod ip_options;
mod ipv6;
pub mod offload;
pub mod pmtu;
mod service;
mod snat;
mod uplink;
pub mod veth;
pub mod wireguard;

use crate::shared::{
    flow_table::FlowEntry,
    hairpin,
    ip::{AF_INET, RouteQuery, to_words},
    lookup::{self, endpoint},
    maps::{BLOCKS, NODES, TC_PROGRAMS},
    telemetry::metrics,
};
use abi::{
    Be16, Be32, Endpoint, FlowKey, NODE_SELF, Node, Reason, UPLINK_INTENTIONS, UPLINK_OTHER_INTERFACES, UPLINK_VLANS,
    Uplink, block_of,
};
use aya_ebpf::{
    bindings::{
        __sk_buff, BPF_F_ADJ_ROOM_ENCAP_L2_ETH, BPF_F_ADJ_ROOM_ENCAP_L3_IPV4, BPF_F_ADJ_ROOM_ENCAP_L4_UDP,
        BPF_F_ADJ_ROOM_FIXED_GSO, BPF_F_INGRESS, BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR, BPF_FIB_LKUP_RET_FRAG_NEEDED,
        BPF_FIB_LKUP_RET_NO_NEIGH, BPF_FIB_LKUP_RET_SUCCESS, BPF_FIB_LOOKUP_OUTPUT, TC_ACT_SHOT, TC_ACT_UNSPEC,
        bpf_fib_lookup as FibLookup,
    },
    helpers::{bpf_fib_lookup, bpf_redirect, bpf_skb_change_tail, bpf_skb_vlan_pop},
    programs::TcContext,
};
use packet::{
    Bytes, Checksum, ENCAP, ETHERNET, FlowHash, GENEVE_PORT, IPV4, Ipv4, Kind, L3, OUTER, Outer, TCP, Target,
    Transport, checksum_at, decrement_ttl, find_mss, set_destination, set_macs, set_source,
};

/// The mode of `bpf_skb_adjust_room` that adds or removes bytes right behind the Ethernet header.
pub const ADJ_ROOM_MAC: u32 = 1;
/// Position of the inner link header's length in the flags of `bpf_skb_adjust_room`.
const ENCAP_L2_SHIFT: u32 = 56;
/// How much of an IPv4 frame has to be in linear memory.
pub const HEADERS: usize = ETHERNET + IPV4 + TCP;
/// Length of a TCP header with all options that it can have.
const TCP_MAX: usize = 60;
/// Offset of the ports behind an IPv4 header without options.
const PORTS: usize = L3 + IPV4;
/// Offset of the destination port behind an IPv4 header without options.
pub const DESTINATION_PORT: usize = PORTS + 2;
/// The mark of frames that this node's programs have finished, such as those in a tunnel, on their
/// way to the program at an interface's egress. Packets lose marks when they leave a network
/// namespace, and processes of the node need CAP_NET_ADMIN to set one.
const FINISHED: u32 = 0x6d65_7368;
/// The `tc_index` of packets that pass a hook for the second time. These keep their mark, which may
/// be another tool's.
const HANDLED: u32 = 0x6d63;
pub const ETHER_TYPE_VLAN: Be16 = Be16::new(0x8100);

/// The final TC action. A packet with a [`Reason`] is counted and dropped.
#[inline(always)]
pub fn verdict(action: Result<i32, Reason>) -> i32 {
    match action {
        Ok(action) => action,
        Err(reason) => {
            metrics::reason(reason);
            TC_ACT_SHOT
        }
    }
}

/// Tail-calls a program that finishes the packet. If it is not loaded, the packet is dropped.
#[inline(always)]
pub fn tail_call(ctx: &TcContext, program: u32) -> Result<i32, Reason> {
    tail_call_or_pass(ctx, program);
    Err(Reason::ProgramMissing)
}

/// Tail-calls a program for another kind of packet. Returns only if that is not loaded; the packet
/// then goes to the network stack.
#[inline(always)]
pub fn tail_call_or_pass(ctx: &TcContext, program: u32) -> i32 {
    // SAFETY: nothing here needs to be dropped; it returns only when there is no such program.
    unsafe { TC_PROGRAMS.tail_call(ctx, program) };
    TC_ACT_UNSPEC
}

/// The address of the packet's first byte.
#[inline(always)]
pub fn data(ctx: &TcContext) -> usize {
    packet_pointer::<{ core::mem::offset_of!(__sk_buff, data) }>(ctx)
}

/// The address behind the packet's linear part.
#[inline(always)]
pub fn data_end(ctx: &TcContext) -> usize {
    packet_pointer::<{ core::mem::offset_of!(__sk_buff, data_end) }>(ctx)
}

/// The context declares these pointers as 32-bit numbers. Where paths meet, the compiler would copy
/// them as such, and the verifier would no longer take them for pointers.
#[inline(always)]
fn packet_pointer<const FIELD: usize>(ctx: &TcContext) -> usize {
    let pointer;
    // SAFETY: the instruction reads a field of the context that the program was called with.
    unsafe {
        core::arch::asm!(
            "{pointer} = *(u32 *)({ctx} + {field})",
            pointer = lateout(reg) pointer,
            ctx = in(reg) ctx.skb.skb,
            field = const FIELD,
            options(pure, readonly, nostack),
        );
    }
    pointer
}

/// Moves the first `len` bytes into linear memory, or the whole packet if it is shorter. Only
/// linear memory can be accessed directly.
#[inline(always)]
pub fn pull(ctx: &TcContext, len: usize) {
    let len = ctx.len().min(len as u32);
    if data_end(ctx) - data(ctx) < len as usize {
        let _ = ctx.pull_data(len);
    }
}

/// The backend that sent this packet. The node's own instances reply to other nodes' allocations
/// from the node's overlay address, if they let the kernel choose the source.
#[inline(always)]
pub fn sender(ip: &Ipv4, uplink: &Uplink) -> Be32 {
    if ip.src == uplink.overlay_addr { uplink.addr } else { ip.src }
}

/// The key of the flow that a backend's packet belongs to.
#[inline(always)]
pub fn key_of_reply(ip: &Ipv4, l4: &Transport, uplink: &Uplink) -> FlowKey {
    FlowKey {
        client: ip.dst,
        backend: sender(ip, uplink),
        client_port: l4.dst_port,
        backend_port: l4.src_port,
        proto: l4.proto,
        pad: [0; 3],
    }
}

/// Rewrites a reply of the node's own stack to come from the original destination, and to go to the
/// client's own address and port.
#[inline(always)]
pub fn reverse_nat(
    ctx: &TcContext,
    ip: &Ipv4,
    l4: &Transport,
    flow: &FlowEntry,
    uplink: &Uplink,
) -> Result<(), Reason> {
    let client = hairpin::client(ip.dst, flow.original_dst(), flow.entry(), uplink);
    let change = Checksum::unchanged().replace32(ip.src, flow.original_dst()).replace32(ip.dst, client);
    reverse_nat_ports(ctx, PORTS, l4, flow, change)?;
    set_destination(&mut Skb { ctx }, L3, ip, client).ok_or(Reason::AdjustRoomFailed)?;
    set_source(&mut Skb { ctx }, L3, ip, flow.original_dst()).ok_or(Reason::AdjustRoomFailed)
}

/// Rewrites the ports of a reply whose transport header is at `at`. Updates the transport's
/// checksum both for the ports and for the change of addresses that `addresses` describes.
#[inline(always)]
pub fn reverse_nat_ports(
    ctx: &TcContext,
    at: usize,
    l4: &Transport,
    flow: &FlowEntry,
    addresses: Checksum,
) -> Result<(), Reason> {
    let ports = l4.src_port.raw() as u32 | (l4.dst_port.raw() as u32) << 16;
    let restored = flow.original_dst_port().raw() as u32 | (flow.original_src_port().raw() as u32) << 16;
    let sum_at = at + checksum_at(l4);
    // The lowest bits of the helper's flags are the size of the replaced field: both ports, in four
    // bytes.
    update_pseudo_header(ctx, sum_at, l4, addresses)
        .and_then(|()| ctx.l4_csum_replace(sum_at, ports as u64, restored as u64, udp_checksum_flags(l4) | 4))
        .map_err(|_| Reason::AdjustRoomFailed)?;
    Skb { ctx }.put(at, restored.to_ne_bytes()).ok_or(Reason::AdjustRoomFailed)
}

/// Updates a transport's checksum after a change of addresses. A kernel helper does that, because
/// only the kernel knows whether the checksum is complete: packets from allocations and from this
/// node may hold a partial one, which the card finishes.
#[inline(always)]
fn update_pseudo_header(ctx: &TcContext, sum_at: usize, l4: &Transport, addresses: Checksum) -> Result<(), i64> {
    ctx.l4_csum_replace(sum_at, 0, addresses.sum() as u64, BPF_F_PSEUDO_HDR as u64 | udp_checksum_flags(l4))
}

/// Flags for UDP checksums: one that is absent stays absent, and a result of zero is written as all
/// ones.
#[inline(always)]
fn udp_checksum_flags(l4: &Transport) -> u64 {
    if l4.is_tcp() { 0 } else { BPF_F_MARK_MANGLED_0 as u64 }
}

/// Replaces the packet's destination address.
#[inline(always)]
pub fn set_destination_addr(ctx: &TcContext, ip: &Ipv4, dst: Be32) -> Result<(), Reason> {
    let mut skb = Skb { ctx };
    // Later fragments have no transport header, and so no checksum over the addresses.
    if let Ok(first) = Ipv4::parse_first(&skb, L3)
        && let Ok(l4) = Transport::parse(&skb, L3, &first)
    {
        let change = Checksum::unchanged().replace32(ip.dst, dst);
        update_pseudo_header(ctx, PORTS + checksum_at(&l4), &l4, change).map_err(|_| Reason::AdjustRoomFailed)?;
    }
    set_destination(&mut skb, L3, ip, dst).ok_or(Reason::AdjustRoomFailed)
}

/// Sends the packet into an allocation.
#[inline(always)]
pub fn to_endpoint(ctx: &TcContext, endpoint: &Endpoint) -> Result<i32, Reason> {
    set_macs(&mut Skb { ctx }, endpoint.mac, endpoint.host_mac).ok_or(Reason::AdjustRoomFailed)?;
    // SAFETY: the helper has no preconditions.
    Ok(unsafe { bpf_redirect(endpoint.ifindex, 0) as i32 })
}

/// The interface that the packet came in by or leaves by.
#[inline(always)]
pub fn ifindex(ctx: &TcContext) -> u32 {
    // The read is volatile so that it stays a separate load. If it were merged with another
    // field's, its address would be computed, which the verifier rejects.
    // SAFETY: the context is the one the program was called with.
    unsafe { (&raw const (*ctx.skb.skb).ifindex).read_volatile() }
}

/// The interface that the packet came in by, or zero if the node's own stack has sent it.
#[inline(always)]
pub fn ingress_ifindex(ctx: &TcContext) -> u32 {
    // SAFETY: as in [`ifindex`].
    unsafe { (&raw const (*ctx.skb.skb).ingress_ifindex).read_volatile() }
}

/// The hook that the packet is at, as the interface and flags of a redirect. A packet redirected
/// there runs through the first program again.
#[inline(always)]
pub fn hook(ctx: &TcContext) -> (u32, u64) {
    let interface = ifindex(ctx);
    // On egress, the stack's own packets have no ingress interface, and forwarded ones have a
    // different one.
    (interface, if ingress_ifindex(ctx) == interface { BPF_F_INGRESS as u64 } else { 0 })
}

/// Sends the packet back out of the interface that it came in by.
#[inline(always)]
pub fn reflect(ctx: &TcContext) -> i32 {
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_redirect(ifindex(ctx), 0) as i32 }
}

/// Gives the packet to the node's stack, as if it had arrived at this interface.
#[inline(always)]
pub fn to_ingress(ctx: &TcContext, ifindex: u32) -> i32 {
    set_handled(ctx);
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_redirect(ifindex, BPF_F_INGRESS as u64) as i32 }
}

#[inline(always)]
fn set_handled(ctx: &TcContext) {
    // SAFETY: as in [`ifindex`].
    unsafe { (&raw mut (*ctx.skb.skb).tc_index).write_volatile(HANDLED) };
}

/// Whether [`set_handled`] was called, which this undoes.
#[inline(always)]
fn take_handled(ctx: &TcContext) -> bool {
    // SAFETY: as in [`ifindex`].
    unsafe {
        let index = &raw mut (*ctx.skb.skb).tc_index;
        let is_handled = index.read_volatile() == HANDLED;
        if is_handled {
            index.write_volatile(0);
        }
        is_handled
    }
}

/// Sends the frame out of an interface, past the checks of our program there.
#[inline(always)]
pub fn send_finished(ctx: &TcContext, ifindex: u32) -> i32 {
    ctx.set_mark(FINISHED);
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_redirect(ifindex, 0) as i32 }
}

/// Whether the frame comes from [`send_finished`]. Its mark is removed, so that it does not affect
/// other tools.
#[inline(always)]
fn take_finished(ctx: &TcContext) -> bool {
    // SAFETY: as in [`ifindex`].
    let is_finished = unsafe { (&raw const (*ctx.skb.skb).mark).read_volatile() } == FINISHED;
    if is_finished {
        ctx.set_mark(0);
    }
    is_finished
}

#[inline(always)]
fn has_tag(ctx: &TcContext) -> bool {
    // SAFETY: as in [`ifindex`].
    unsafe { (&raw const (*ctx.skb.skb).vlan_present).read_volatile() != 0 }
}

/// Removes the packet's VLAN tag, if it has one.
#[inline(always)]
pub fn remove_tag(ctx: &TcContext) -> Result<(), Reason> {
    // SAFETY: the context is the one the program was called with; every access reloads the packet's
    // pointers.
    if has_tag(ctx) && unsafe { bpf_skb_vlan_pop(ctx.skb.skb) } != 0 { Err(Reason::AdjustRoomFailed) } else { Ok(()) }
}

/// Drops packets from an allocation that carry another allocation's or a node's source address.
/// Packets from [`Uplink::host_veth_peer`] may have any. While intentions protect a port, external
/// source addresses are dropped too, because intentions do not apply to external clients.
#[inline(always)]
pub fn check_source(ctx: &TcContext, src: Be32, uplink: &Uplink) -> Result<(), Reason> {
    let interface = ifindex(ctx);
    // The usual case: the address belongs to the allocation at this veth.
    if uplink.host_veth_peer == 0
        || uplink.host_veth_peer == interface
        || endpoint(src).is_some_and(|sender| sender.ifindex == interface)
    {
        return Ok(());
    }
    // Otherwise the address must be nobody else's. An allocation that was only just created has an
    // address from the node's own block, but is no endpoint yet.
    let is_taken = src == uplink.addr
        || src == uplink.overlay_addr
        || lookup::node(src).is_some()
        || endpoint(src).is_some()
        // SAFETY: the value is copied at once.
        || unsafe { BLOCKS.get(block_of(src)) }.map_or(uplink.flags & UPLINK_INTENTIONS != 0, |owner| *owner != NODE_SELF);
    if is_taken { Err(Reason::SourceSpoofed) } else { Ok(()) }
}

/// Whether another node would decapsulate this packet as one that this node tunnelled.
#[inline(always)]
pub fn is_for_tunnel(ip: &Ipv4, l4: &Transport) -> bool {
    !l4.is_tcp() && l4.dst_port == GENEVE_PORT && lookup::node(ip.dst).is_some()
}

/// Truncates the packet to `len` bytes, or lengthens it.
#[inline(always)]
pub fn resize(ctx: &TcContext, len: usize) -> Result<(), i64> {
    // SAFETY: the context is the one the program was called with; every access reloads its
    // pointers.
    match unsafe { bpf_skb_change_tail(ctx.skb.skb, len as u32, 0) } {
        0 => Ok(()),
        error => Err(error),
    }
}

/// Lowers the MSS that a SYN offers to `max`. Its TCP header is at `at`.
#[inline(always)]
pub fn clamp_mss(ctx: &TcContext, at: usize, max: u16) -> Result<(), i64> {
    let len = (ctx.len() as usize).min(at + TCP_MAX);
    if data(ctx) + len > data_end(ctx) {
        let _ = ctx.pull_data(len as u32);
    }
    let Some(mss) = find_mss(&Skb { ctx }, at).filter(|mss| mss.value.get() > max) else { return Ok(()) };
    let new = Be16::new(max);
    let (old_word, new_word) = mss.words(new);
    // The TCP checksum is at offset 16 of its header, and the replaced field has two bytes.
    ctx.l4_csum_replace(at + 16, old_word.raw() as u64, new_word.raw() as u64, 2)?;
    ctx.store(mss.at, &new, 0)
}

/// Decrements the TTL, which the caller has checked.
#[inline(always)]
pub fn dec_ttl(ctx: &TcContext) -> Result<(), Reason> {
    decrement_ttl(&mut Skb { ctx }, L3).ok_or(Reason::AdjustRoomFailed)
}

/// The flow's hash as the entry node computed it, so that both directions take the same path
/// through the network.
#[inline(always)]
pub fn hash_of(ip: &Ipv4, flow: &FlowEntry) -> FlowHash {
    FlowHash::of(ip.dst, flow.original_src_port(), flow.original_dst(), flow.original_dst_port())
}

/// The interface through which a client is reached: a VLAN interface on top of the uplink, else the
/// uplink if it has any route there, else that of the best route.
#[inline(always)]
pub fn egress_ifindex(ctx: &TcContext, family: u8, client: [u32; 4], uplink: &Uplink) -> u32 {
    if uplink.flags & (UPLINK_VLANS | UPLINK_OTHER_INTERFACES) == 0 {
        return uplink.ifindex;
    }
    if uplink.flags & UPLINK_VLANS == 0 {
        // Rules may choose the routing table by the source.
        let from = if family == AF_INET { [uplink.addr.raw(), 0, 0, 0] } else { to_words(uplink.external_ipv6) };
        if let Some(ifindex) = lookup_route(ctx, family, [from, client], BPF_FIB_LOOKUP_OUTPUT, uplink) {
            return ifindex;
        }
    }
    route(ctx, family, client, uplink).unwrap_or(uplink.ifindex)
}

/// The interface that the node would forward packets for this address to, if they came by the
/// uplink.
#[inline(always)]
pub fn route(ctx: &TcContext, family: u8, to: [u32; 4], uplink: &Uplink) -> Option<u32> {
    lookup_route(ctx, family, [[0; 4], to], 0, uplink)
}

#[inline(always)]
fn lookup_route(ctx: &TcContext, family: u8, [from, to]: [[u32; 4]; 2], flags: u32, uplink: &Uplink) -> Option<u32> {
    let RouteQuery(fib) = &mut RouteQuery::empty();
    fib.family = family;
    fib.ifindex = uplink.ifindex;
    // These fields are unions, in which an IPv4 address is the first word.
    fib.__bindgen_anon_3.ipv6_src = from;
    fib.__bindgen_anon_4.ipv6_dst = to;
    // SAFETY: both pointers are valid for the call, the size is the structure's.
    let found = unsafe { bpf_fib_lookup(ctx.skb.skb.cast(), fib, size_of::<FibLookup>() as i32, flags) };
    match found as u32 {
        // These results all name an interface, which is all that is needed here.
        BPF_FIB_LKUP_RET_SUCCESS | BPF_FIB_LKUP_RET_NO_NEIGH | BPF_FIB_LKUP_RET_FRAG_NEEDED => Some(fib.ifindex),
        _ => None,
    }
}

/// How a reply gets back: through the flow's entry node, with the flow's hash for the tunnel.
pub struct ReturnPath {
    /// The node that the reply goes through, or zero if it goes directly to the client.
    pub entry: Be32,
    pub hash: FlowHash,
    /// The backend that sent the reply. The tunnel carries it, so that an ICMP error from a network
    /// between the nodes can be delivered to the backend.
    pub from: Target,
}

impl ReturnPath {
    #[inline(always)]
    pub fn of(ip: &Ipv4, l4: &Transport, flow: &FlowEntry, uplink: &Uplink) -> Self {
        let from = Target { addr: sender(ip, uplink), port: l4.src_port, proto: l4.proto };
        Self { entry: flow.return_node(), hash: hash_of(ip, flow), from }
    }
}

/// Encapsulates a reverse-translated reply for its entry node.
#[inline(always)]
pub fn encapsulate_reply(ctx: &TcContext, payload: Payload, path: &ReturnPath, uplink: &Uplink) -> Result<(), Reason> {
    let node = lookup::node(path.entry).ok_or(Reason::NodeUnresolved)?;
    encapsulate(ctx, payload, uplink, node, path.hash.tunnel_port(), Kind::Reply, path.from)
}

/// The packet to send through a tunnel.
pub struct Payload {
    pub total_len: u32,
    pub ether_type: u16,
}

impl Payload {
    #[inline(always)]
    pub const fn ipv4(ip: &Ipv4) -> Self {
        Self { total_len: ip.total_len as u32, ether_type: 0x0800 }
    }
}

/// Whether the packet is segmented later (GSO).
#[inline(always)]
pub fn is_gso(ctx: &TcContext) -> bool {
    gso_size(ctx) != 0
}

/// The payload length of each segment if the packet is segmented later, and otherwise zero.
#[inline(always)]
pub fn gso_size(ctx: &TcContext) -> u32 {
    // SAFETY: as in [`ifindex`].
    unsafe { (&raw const (*ctx.skb.skb).gso_size).read_volatile() }
}

/// Puts the packet into the tunnel to the node with the index `node`. The caller then sends it.
#[inline(always)]
pub fn encapsulate(
    ctx: &TcContext,
    payload: Payload,
    uplink: &Uplink,
    node: u32,
    src_port: Be16,
    kind: Kind,
    target: Target,
) -> Result<(), Reason> {
    let node: &Node = NODES.get(node).ok_or(Reason::NodeUnresolved)?;
    // The node's next hop is not resolved yet. The packet is dropped, and its sender will
    // retransmit it.
    if node.dmac == [0; 6] {
        metrics::unresolved(node.addr);
        return Err(Reason::NodeUnresolved);
    }
    // Callers have already fragmented the packet or sent an ICMP error, where possible.
    if payload.total_len as usize + ENCAP > node.mtu(uplink) as usize && !is_gso(ctx) {
        return Err(Reason::TooBig);
    }
    let outer = Outer {
        src_mac: uplink.mac,
        dst_mac: node.dmac,
        src: uplink.addr,
        dst: node.addr,
        src_port,
        inner_len: payload.total_len as u16,
        kind,
        target,
    };
    make_room_for_tunnel(ctx)?;
    write_headers(ctx, &outer, uplink, payload.ether_type).ok_or(Reason::AdjustRoomFailed)
}

/// Makes room for the tunnel's headers, behind the frame's Ethernet header.
#[inline(always)]
pub fn make_room_for_tunnel(ctx: &TcContext) -> Result<(), Reason> {
    // Clients may be in a VLAN, but nodes are in none.
    remove_tag(ctx)?;
    // The flags describe the tunnel, so that the kernel can segment a GSO packet inside it.
    // Segments keep their size, which already leaves room for the tunnel.
    let flags = (BPF_F_ADJ_ROOM_FIXED_GSO
        | BPF_F_ADJ_ROOM_ENCAP_L3_IPV4
        | BPF_F_ADJ_ROOM_ENCAP_L4_UDP
        | BPF_F_ADJ_ROOM_ENCAP_L2_ETH) as u64
        | (ETHERNET as u64) << ENCAP_L2_SHIFT;
    ctx.adjust_room(OUTER as i32, ADJ_ROOM_MAC, flags).map_err(|_| Reason::AdjustRoomFailed)
}

/// Writes the outer headers and the inner Ethernet header. The room for them is behind the frame's
/// own Ethernet header, which becomes the outer one; the receiver sets the inner MAC addresses.
///
/// The bytes are written in place: for a helper they would have to be on the stack, where the
/// verifier allows no unaligned words.
#[inline(always)]
fn write_headers(ctx: &TcContext, outer: &Outer, uplink: &Uplink, ether_type: u16) -> Option<()> {
    let start = data(ctx);
    if start + OUTER + ETHERNET > data_end(ctx) {
        return None;
    }
    let [m0, m1, m2, m3, m4, m5] = uplink.mac;
    let [e0, e1] = ether_type.to_be_bytes();
    // SAFETY: both arrays lie inside the linear part, checked above; the room made there is
    // writable; byte arrays need no alignment.
    unsafe {
        *(start as *mut [u8; OUTER]) = outer.bytes();
        *((start + OUTER) as *mut [u8; ETHERNET]) = [0, 0, 0, 0, 0, 0, m0, m1, m2, m3, m4, m5, e0, e1];
    }
    Some(())
}

/// The packet under TC, as the parsers and rewrites of `packet` access it. It reaches only the part
/// in linear memory; see [`pull`].
pub struct Skb<'a> {
    pub ctx: &'a TcContext,
}

impl Bytes for Skb<'_> {
    #[inline(always)]
    fn get<const N: usize>(&self, offset: usize) -> Option<[u8; N]> {
        let start = data(self.ctx) + offset;
        // SAFETY: the N bytes lie inside the linear part; byte arrays need no alignment.
        (start + N <= data_end(self.ctx)).then(|| unsafe { *(start as *const [u8; N]) })
    }

    #[inline(always)]
    fn put<const N: usize>(&mut self, offset: usize, bytes: [u8; N]) -> Option<()> {
        let start = data(self.ctx) + offset;
        // SAFETY: as in `get`; the kernel unclones the packet for a program that writes to it.
        (start + N <= data_end(self.ctx)).then(|| unsafe { *(start as *mut [u8; N]) = bytes })
    }

    #[inline(always)]
    fn holds(&self, len: usize) -> bool {
        self.ctx.len() as usize >= len
    }
}
