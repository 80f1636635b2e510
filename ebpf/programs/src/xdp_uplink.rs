//! XDP at the uplink: forwards packets for services, and unwraps and delivers tunnelled frames.

use core::hint::black_box;

use abi::{
    Backend, Be16, Be32, CachedEndpoint, Endpoint, NODE_SELF, NextHop, Node, PROTO_ICMP, Reason, TailCallState,
    UPLINK_READY, Uplink, VIP_CLUSTER_IP, VIP_ONLY_IPV6, VIP_POLICY, VipKey, programs,
};
use aya_ebpf::{
    bindings::{
        BPF_FIB_LKUP_RET_FWD_DISABLED, BPF_FIB_LKUP_RET_NO_NEIGH, BPF_FIB_LKUP_RET_SUCCESS,
        bpf_fib_lookup as FibLookup,
        xdp_action::{XDP_PASS, XDP_TX},
    },
    helpers::{bpf_fib_lookup, bpf_redirect},
    macros::xdp,
    programs::XdpContext,
};
use packet::{
    GENEVE_PORT, Inner, Ipv4, Kind, L3, OUTER, Outer, Skip, Target, Transport, decrement_ttl, ether_type,
    ipv6::dsr_half_index, make_probe_reply, parse_tunnel, set_macs,
};

use crate::{
    count,
    deliver::{Delivery, From, word_of_mac},
    entry::{self, Choice},
    fast,
    frame::{Frame, settle},
    listen,
    maps::{BACKENDS, ENDPOINTS, NEAR_ENDPOINTS, NODES, PARKED, PROGRAMS, UPLINK},
    mtu, nat, near, own, routed, tag,
};

pub const AF_INET: u8 = 2;

// Forced inline: the compiler would make a call of a function this large, which costs every packet as much
// as ten lookups.
#[xdp(frags)]
#[inline(always)]
pub fn xdp_uplink(ctx: XdpContext) -> u32 {
    run(&ctx)
}

#[inline(always)]
pub fn run(ctx: &XdpContext) -> u32 {
    settle(try_xdp_uplink(ctx))
}

#[inline(always)]
fn try_xdp_uplink(ctx: &XdpContext) -> Result<u32, Reason> {
    if let Some(done) = fast::forward(&mut Frame::new(ctx)) {
        return done;
    }
    listen::about_nobody();
    // Read the context anew from here on: values shared with the fast path would have to be saved there, at the
    // cost of every packet.
    let ctx = &XdpContext::new(black_box(ctx.ctx));
    let mut frame = Frame::new(ctx);
    match decide(&mut frame)? {
        Next::Done(action) => Ok(action),
        Next::Deliver(delivery) => delivery.deliver(&mut frame),
    }
}

pub enum Next {
    Done(u32),
    /// Deliver to a local backend. Both clients' packets and other nodes' packets end here, so that the verifier
    /// walks through the delivery only once.
    Deliver(Delivery),
}

#[inline(always)]
fn decide(frame: &mut Frame<'_>) -> Result<Next, Reason> {
    match ether_type(frame) {
        Ok(()) => {}
        Err(Skip::Ipv6) => return Ok(Next::Done(call(frame, programs::V6).unwrap_or(XDP_PASS))),
        Err(Skip::Vlan) => return Ok(pass_on(frame, programs::TAG)),
        Err(skip) => return pass(skip),
    }
    let ip = match Ipv4::parse(frame, L3) {
        Ok(ip) => ip,
        Err(Skip::Options) => return Ok(pass_on(frame, beside(frame, programs::OPTIONS))),
        Err(Skip::Fragment) => return Ok(pass_on(frame, beside(frame, programs::FRAGMENT))),
        Err(skip) => return pass(skip),
    };
    let l4 = match Transport::parse(frame, L3, &ip) {
        Ok(l4) => l4,
        Err(Skip::Transport) if ip.proto == PROTO_ICMP => return Ok(pass_on(frame, beside(frame, programs::ICMP))),
        Err(skip) => return pass(skip),
    };
    if l4.is_tcp() || l4.dst_port != GENEVE_PORT {
        return on_client(frame, ip, l4);
    }
    match uplink() {
        Some(uplink) if uplink.addr == ip.dst => on_tunnel(frame, &ip, uplink),
        _ => Ok(Next::Done(XDP_PASS)),
    }
}

/// The program to call for a rare kind of packet. Packets addressed to an allocation itself are for no
/// service: they all go to `ROUTED`.
#[inline(always)]
fn beside(frame: &Frame<'_>, program: u32) -> u32 {
    if routed::is_routed(frame) { programs::ROUTED } else { program }
}

/// Tail-calls a program for a rare kind of packet. If it is not loaded, the frame goes to the network stack.
#[inline(always)]
fn pass_on(frame: &Frame<'_>, program: u32) -> Next {
    Next::Done(call(frame, program).unwrap_or(XDP_PASS))
}

#[inline(always)]
fn pass(skip: Skip) -> Result<Next, Reason> {
    match skip {
        Skip::NotIpv4 | Skip::Ipv6 | Skip::Transport => Ok(Next::Done(XDP_PASS)),
        Skip::Vlan => Err(Reason::Vlan),
        Skip::Truncated => Err(Reason::Truncated),
        Skip::Options => Err(Reason::Ipv4Options),
        Skip::Fragment => Err(Reason::Fragment),
    }
}

#[inline(always)]
pub fn uplink() -> Option<&'static Uplink> {
    UPLINK.get(0).filter(|uplink| uplink.flags & UPLINK_READY != 0)
}

/// Handles a packet from a client, which may be for a service.
#[inline(always)]
fn on_client(frame: &mut Frame<'_>, ip: Ipv4, l4: Transport) -> Result<Next, Reason> {
    let key = VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let Some(vip) = near::frontend(&key) else {
        return Ok(if routed::is_routed(frame) {
            pass_on(frame, programs::ROUTED)
        } else if nat::may_be_back(l4.dst_port) {
            pass_on(frame, programs::SNAT_REPLY)
        } else {
            Next::Done(XDP_PASS)
        });
    };
    let Some(uplink) = uplink() else { return Ok(Next::Done(XDP_PASS)) };
    listen::about(ip.src, ip.dst, &l4);
    if vip.flags & (VIP_POLICY | VIP_ONLY_IPV6 | VIP_CLUSTER_IP) != 0 || own::may_be_stacks(&vip, &ip, &l4) {
        return call(frame, programs::POLICY).map(Next::Done);
    }
    let choice = entry::choose(&vip, &ip, &l4);
    lead(frame, ip, l4, uplink, choice, false)
}

/// Sends the packet to the chosen backend, or calls the program that answers why there is none.
#[inline(always)]
pub fn lead(
    frame: &mut Frame<'_>,
    ip: Ipv4,
    l4: Transport,
    uplink: &'static Uplink,
    choice: Choice,
    direct: bool,
) -> Result<Next, Reason> {
    if choice.refused == Reason::SourceDenied as u32 + 1 {
        return Err(Reason::SourceDenied);
    }
    if choice.refused != 0 {
        return answer(frame, programs::DELIVER, choice.refused);
    }
    let backend = BACKENDS.get(choice.id).ok_or(Reason::RingCorrupt)?;
    if entry::is_gone(backend) {
        return answer(frame, programs::DELIVER, Reason::BackendDown as u32 + 1);
    }
    if ip.ttl <= 1 {
        return answer(frame, programs::ICMP_ERROR, Reason::TtlExpired as u32 + 1);
    }
    let target = Target { addr: backend.addr, port: backend.port_for(l4.dst_port), proto: l4.proto };
    if backend.node == NODE_SELF {
        let (entry, neighbour) = (Be32::default(), 0);
        return Ok(Next::Deliver(Delivery {
            ip,
            l4,
            target,
            uplink,
            entry,
            neighbour,
            direct: false,
            from: From::Choice(choice),
        }));
    }
    if nat::is_needed(backend, ip.src) {
        return to_outside(frame, &ip, &l4, &choice, backend);
    }
    let node = NODES.get(backend.node).ok_or(Reason::NodeUnresolved)?;
    let mtu = mtu::inside(node.mtu(uplink));
    if ip.total_len as u32 > mtu {
        let parked = TailCallState { reject_reason: Reason::TooBig as u32 + 1, mtu, ..TailCallState::default() };
        return hand_on(frame, programs::ICMP_ERROR, &parked).map(Next::Done);
    }
    let kind = if direct { Kind::ForwardDsr } else { Kind::Forward };
    let action = send_to_node(frame, &ip, uplink, node, choice.hash.tunnel_port(), target, kind)?;
    count::backend(choice.id, ip.total_len, choice.opens);
    Ok(Next::Done(action))
}

/// Calls the program for backends that see this node as their client.
#[inline(always)]
fn to_outside(
    frame: &Frame<'_>,
    ip: &Ipv4,
    l4: &Transport,
    choice: &Choice,
    backend: &Backend,
) -> Result<Next, Reason> {
    let mut parked = TailCallState {
        client: ip.src,
        dialled: ip.dst,
        client_port: l4.src_port,
        dialled_port: l4.dst_port,
        proto: l4.proto,
        flags: l4.flags,
        target: backend.addr,
        target_port: backend.port_for(l4.dst_port),
        ..TailCallState::default()
    };
    choice.park(&mut parked);
    hand_on(frame, programs::SNAT, &parked).map(Next::Done)
}

/// Calls the program that tells the sender why its packet was not forwarded.
#[inline(always)]
fn answer(frame: &Frame<'_>, program: u32, answer: u32) -> Result<Next, Reason> {
    hand_on(frame, program, &TailCallState { reject_reason: answer, ..TailCallState::default() }).map(Next::Done)
}

#[inline(always)]
pub fn check_ttl(ip: &Ipv4) -> Result<(), Reason> {
    if ip.ttl > 1 { Ok(()) } else { Err(Reason::TtlExpired) }
}

/// Wraps a packet that fits the tunnel, and sends it to the backend's node.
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
    if node.dmac == [0; 6] {
        count::unresolved(node.addr);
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
    wrap(frame, &outer)
}

#[inline(always)]
pub fn wrap(frame: &mut Frame<'_>, outer: &Outer) -> Result<u32, Reason> {
    frame.move_start(-(OUTER as i32)).ok_or(Reason::AdjustRoomFailed)?;
    packet::Bytes::put(frame, 0, outer.bytes()).ok_or(Reason::AdjustRoomFailed)?;
    Ok(XDP_TX)
}

#[inline(always)]
pub fn endpoint(addr: Be32) -> Option<Endpoint> {
    // SAFETY: an endpoint's fields change only together with the interface they name.
    near_endpoint(addr).or_else(|| unsafe { ENDPOINTS.get(addr) }.copied())
}

/// As [`endpoint`], but only looks at the place that the low byte of the address selects.
#[inline(always)]
pub fn near_endpoint(addr: Be32) -> Option<Endpoint> {
    let &CachedEndpoint { ifindex, mac, host_mac, .. } =
        NEAR_ENDPOINTS.get(addr.get() & 0xff).filter(|near| near.addr == addr)?;
    Some(Endpoint { ifindex, mac, host_mac })
}

#[inline(always)]
pub fn redirect(ifindex: u32) -> u32 {
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_redirect(ifindex, 0) as u32 }
}

/// Handles a UDP packet to the tunnel port, which may come from another node.
#[inline(always)]
fn on_tunnel(frame: &mut Frame<'_>, outer: &Ipv4, uplink: &'static Uplink) -> Result<Next, Reason> {
    // Other software may use such tunnels as well: their frames go to the network stack.
    let Ok(inner) = parse_tunnel(frame) else { return Ok(Next::Done(XDP_PASS)) };
    near::node(outer.src).ok_or(Reason::TunnelPeerUnknown)?;
    if matches!(inner.kind, Kind::Probe) {
        make_probe_reply(frame).ok_or(Reason::Truncated)?;
        return tag::answer_as_it_is(frame).map(Next::Done);
    }
    let neighbour = word_of_mac(packet::Bytes::get::<6>(frame, 6).ok_or(Reason::Truncated)?);
    let half = dsr_half_index(frame);
    frame.move_start(OUTER as i32).ok_or(Reason::AdjustRoomFailed)?;
    match ether_type(frame) {
        Ok(()) => {}
        Err(Skip::Ipv6) => {
            let parked = TailCallState { direct: half as u32, ..parked(inner, outer.src, neighbour) };
            return hand_on(frame, programs::V6_TUNNEL, &parked).map(Next::Done);
        }
        Err(_) => return Err(Reason::TunnelMalformed),
    }
    match inner.kind {
        Kind::Forward | Kind::ForwardDsr => on_forward(frame, inner, uplink, outer.src, neighbour),
        Kind::Reply => on_reply(frame, uplink).map(Next::Done),
        Kind::Plain | Kind::Probe => on_plain(frame, uplink).map(Next::Done),
    }
}

/// Parks what the tunnel headers said of the inner frame.
#[inline(always)]
fn parked(Inner { kind, target }: Inner, entry: Be32, neighbour: u64) -> TailCallState {
    let Target { addr, port, proto } = target;
    let kind = kind as u32;
    TailCallState { target: addr, target_port: port, proto, entry, neighbour, kind, ..TailCallState::default() }
}

#[inline(always)]
fn on_forward(
    frame: &mut Frame<'_>,
    Inner { kind, target }: Inner,
    uplink: &'static Uplink,
    entry: Be32,
    neighbour: u64,
) -> Result<Next, Reason> {
    let ip = match Ipv4::parse_first(frame, L3) {
        Ok(ip) if ip.proto != PROTO_ICMP => ip,
        Ok(_) | Err(Skip::Fragment) => {
            let Target { addr, port, proto } = target;
            let parked =
                TailCallState { target: addr, target_port: port, proto, entry, neighbour, ..TailCallState::default() };
            return hand_on(frame, programs::TUNNEL_ICMP_FRAG, &parked).map(Next::Done);
        }
        Err(_) => return Err(Reason::TunnelMalformed),
    };
    let l4 = Transport::parse(frame, L3, &ip).map_err(|_| Reason::TunnelMalformed)?;
    if l4.proto != target.proto {
        return Err(Reason::TunnelMalformed);
    }
    listen::about(ip.src, ip.dst, &l4);
    check_ttl(&ip)?;
    // A direct reply from this node to itself would never leave it.
    let direct = matches!(kind, Kind::ForwardDsr) && ip.src != uplink.addr && uplink.flags & abi::UPLINK_NO_DSR == 0;
    Ok(Next::Deliver(Delivery { ip, l4, target, uplink, entry, neighbour, direct, from: From::Node }))
}

/// Parks `parked` and tail-calls a program. The data cannot be overwritten in between: programs run to their
/// end on one CPU.
#[inline(always)]
pub fn hand_on(frame: &Frame<'_>, program: u32, parked: &TailCallState) -> Result<u32, Reason> {
    let place = PARKED.get_ptr_mut(0).ok_or(Reason::ProgramMissing)?;
    // SAFETY: this CPU's own value; the lookup checked that it is there.
    unsafe { *place = *parked };
    call(frame, program)
}

/// Tail-calls a program, with whatever is parked.
#[inline(always)]
pub fn call(frame: &Frame<'_>, program: u32) -> Result<u32, Reason> {
    // SAFETY: nothing here needs to be dropped; it returns only when there is no such program.
    unsafe { PROGRAMS.tail_call(frame.ctx(), program) };
    Err(Reason::ProgramMissing)
}

/// Sends a reply on to its client. It is complete but for the last hop, which this node's routes and
/// neighbours know.
#[inline(always)]
fn on_reply(frame: &mut Frame<'_>, uplink: &Uplink) -> Result<u32, Reason> {
    let ip = Ipv4::parse_any(frame, L3).map_err(|_| Reason::TunnelMalformed)?;
    check_ttl(&ip)?;
    if ip.proto == PROTO_ICMP {
        return call(frame, programs::REPLY_ICMP);
    }
    let hop = next_hop(frame, uplink, [ip.src, ip.dst], ip.proto)?;
    decrement_ttl(frame, L3).ok_or(Reason::Truncated)?;
    send_out(frame, uplink, hop)
}

/// Where a packet leaves by this node's routes and neighbours. The lookup names the uplink as the ingress
/// interface: frames may really come in by a member of a bond or a virtual function, which has no routes.
#[inline(always)]
pub fn next_hop(
    frame: &Frame<'_>,
    uplink: &Uplink,
    [src, dst]: [Be32; 2],
    proto: u8,
) -> Result<&'static NextHop, Reason> {
    if let Some(hop) = near::next_hop(src, dst) {
        return Ok(hop);
    }
    // SAFETY: plain integers and unions of them: all zeroes is a value.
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
            count::unresolved(Be32::from_raw(unsafe { fib.__bindgen_anon_4.ipv4_dst }));
            return Err(Reason::NeighbourUnresolved);
        }
        BPF_FIB_LKUP_RET_FWD_DISABLED => return Err(Reason::ForwardingDisabled),
        _ => return Err(Reason::NoRoute),
    }
    near::keep_next_hop(src, dst, tag::vlan_of(fib.ifindex), mac(&fib.dmac), mac(&fib.smac)).ok_or(Reason::NoRoute)
}

#[inline(always)]
pub fn send_out(frame: &mut Frame<'_>, uplink: &Uplink, hop: &NextHop) -> Result<u32, Reason> {
    set_macs(frame, hop.dmac, hop.smac).ok_or(Reason::Truncated)?;
    if hop.tag != 0 {
        tag::tag_with(frame, hop.tag)?;
    }
    Ok(if hop.ifindex == uplink.ifindex { XDP_TX } else { redirect(hop.ifindex) })
}

/// Copies a MAC address from the stack in 16-bit reads: the compiler would join them, and the verifier
/// requires aligned access.
#[inline(always)]
pub fn mac(bytes: &[u8; 6]) -> [u8; 6] {
    let words: *const u16 = bytes.as_ptr().cast();
    // SAFETY: six bytes; both addresses in `bpf_fib_lookup` lie at even offsets.
    let [a, b, c] = unsafe { [words.read_volatile(), words.add(1).read_volatile(), words.add(2).read_volatile()] };
    let ([a0, a1], [b0, b1], [c0, c1]) = (a.to_ne_bytes(), b.to_ne_bytes(), c.to_ne_bytes());
    [a0, a1, b0, b1, c0, c1]
}

/// Delivers a packet from another node's allocation to an allocation here, or to this node itself.
#[inline(always)]
fn on_plain(frame: &mut Frame<'_>, uplink: &Uplink) -> Result<u32, Reason> {
    let ip = Ipv4::parse_any(frame, L3).map_err(|_| Reason::TunnelMalformed)?;
    check_ttl(&ip)?;
    if let Some(endpoint) = endpoint(ip.dst) {
        decrement_ttl(frame, L3).ok_or(Reason::Truncated)?;
        set_macs(frame, endpoint.mac, endpoint.host_mac).ok_or(Reason::Truncated)?;
        return Ok(redirect(endpoint.ifindex));
    }
    if ip.dst == uplink.overlay_addr || ip.dst == uplink.addr {
        set_macs(frame, uplink.mac, uplink.mac).ok_or(Reason::Truncated)?;
        count::reason(Reason::TunnelToHost);
        return Ok(XDP_PASS);
    }
    Err(Reason::NotOurEndpoint)
}
