//! IPv6 at the uplink. Each IPv6 address in the mesh is paired with an IPv4 address (`abi::Ip6`), by which
//! services, nodes and allocations are found, so both families share one set of tables. Clients outside the
//! mesh are known by a digest of their address.
//!
//! ```text
//! client ─ xdp_uplink ─ xdp_six ──── tunnel ──── xdp_uplink ─ xdp_six_node ─┐
//!                          └──────────────── here ──────────────────────── xdp_six_admit ─ xdp_six_deliver ─ veth
//! ```
//!
//! Inside the mesh, packets are addressed to mesh addresses (twins) only. For a packet to the node's own
//! outside address, the entry node sets the node's twin as the destination, and reverses that in replies.
//! Neither needs any state. If replies are to go straight to the client, the entry node also tells the address
//! (`packet::ipv6::put_dsr_half`), and the backend's node puts it into them.

use abi::{
    BACKEND_EXTERNAL, Be32, Ip6, NODE_SELF, Node, PROTO_UDP, Reason, TailCallState, UPLINK_READY, Uplink, VipKey, Vlan,
    is_entry_node_addr, programs,
};
use aya_ebpf::{
    bindings::{
        BPF_FIB_LKUP_RET_FWD_DISABLED, BPF_FIB_LKUP_RET_NO_NEIGH, BPF_FIB_LKUP_RET_SUCCESS,
        bpf_fib_lookup as FibLookup,
        xdp_action::{XDP_PASS, XDP_TX},
    },
    helpers::bpf_fib_lookup,
    macros::xdp,
    programs::XdpContext,
};
use packet::{
    FlowHash, Kind, L3, Outer, Skip, Target, Transport, clamp_mss,
    ipv6::{
        self, Digest, Error, FIRST_HALF, IPV6, Ipv6, SECOND_HALF,
        icmp::{Icmp, Quoted, is_port_unreachable},
        put_dsr_half,
    },
    set_macs,
};

use crate::{
    count,
    deliver::{answer_to, find_or_admit, mac_of_word, parked},
    edges,
    entry::{self, Memory},
    flow::Client,
    frame::{Frame, settle},
    listen,
    maps::{BACKENDS, NODES, PARKED, UPLINK},
    mtu, nat, nat_six, near, own, policy, tag,
    xdp_uplink::{call, endpoint, hand_on, mac, redirect, wrap},
};

pub const AF_INET6: u8 = 10;

impl Client for Digest {
    #[inline(always)]
    fn key(self, port: abi::Be16, backend: Be32, backend_port: abi::Be16, proto: u8) -> abi::FlowKey {
        self.flow(port, backend, backend_port, proto)
    }

    #[inline(always)]
    fn hint(self) -> Be32 {
        Be32::from_raw(self.word() as u32)
    }
}

/// The node's own data. None until the agent has published it, or if the mesh has no IPv6.
#[inline(always)]
pub fn uplink() -> Option<&'static Uplink> {
    UPLINK.get(0).filter(|uplink| uplink.flags & UPLINK_READY != 0 && !uplink.ipv6_prefix.is_zero())
}

/// Reads the transport header behind an IPv6 header, also of a first fragment. Returns the header with the
/// transport's offset.
#[inline(always)]
pub fn behind(header: &Ipv6, frame: &Frame<'_>) -> Result<(Ipv6, Transport), Skip> {
    placed(header.parse_first_transport(frame, L3)?)
}

/// Passes the transport's offset through a map's memory. Otherwise the verifier would walk through all later
/// code once for each possible number of extension headers.
#[inline(always)]
pub fn placed((mut ip, l4): (Ipv6, Transport)) -> Result<(Ipv6, Transport), Skip> {
    let note = PARKED.get_ptr_mut(0).ok_or(Skip::Truncated)?;
    // SAFETY: this CPU's own value; the field is nobody's.
    unsafe {
        (&raw mut (*note).pad).write_volatile(ip.transport_at as u32);
        ip.transport_at = (&raw const (*note).pad).read_volatile() as u16 & 0xff;
    }
    Ok((ip, l4))
}

#[xdp(frags)]
pub fn xdp_six(ctx: XdpContext) -> u32 {
    settle(try_xdp_six(&ctx))
}

/// Handles a frame from a client, which may be for a service.
#[inline(always)]
fn try_xdp_six(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let Some(uplink) = uplink() else { return Ok(XDP_PASS) };
    let Ok(header) = Ipv6::parse(&frame, L3) else { return Err(Reason::Truncated) };
    let Some(dialled) = edges::dialled(uplink, header.dst) else { return Ok(XDP_PASS) };
    let (ip, l4) = match header.parse_transport(&frame, L3).and_then(placed) {
        Ok(found) => found,
        Err(Skip::Transport) if header.proto == Ipv6::PROTO_ICMP => {
            return Ok(call(&frame, programs::V6_ICMP).unwrap_or(XDP_PASS));
        }
        Err(Skip::Fragment) => return Ok(call(&frame, programs::V6_FRAGMENT).unwrap_or(XDP_PASS)),
        Err(skip) => return pass(skip),
    };
    lead(&mut frame, &ip, &l4, dialled, uplink, |_| {})
}

/// Sends the packet to the chosen backend and counts it, or calls the program that answers why there is none.
#[inline(always)]
pub fn lead(
    frame: &mut Frame<'_>,
    ip: &Ipv6,
    l4: &Transport,
    dialled: Be32,
    uplink: &Uplink,
    note: impl Fn(u32),
) -> Result<u32, Reason> {
    let key = VipKey { addr: dialled, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let Some(vip) = near::frontend(&key) else {
        return Ok(if nat::may_be_back(l4.dst_port) {
            call(frame, programs::V6_SNAT_REPLY).unwrap_or(XDP_PASS)
        } else {
            XDP_PASS
        });
    };
    listen::about_six(ip.src, ip.dst, l4);
    policy::check_client_six(&vip, ip.src, uplink.ipv6_prefix)?;
    let digest = Digest::of(ip.src, uplink.seed);
    let mut parked = TailCallState {
        dialled,
        client_port: l4.src_port,
        dialled_port: l4.dst_port,
        proto: l4.proto,
        flags: l4.flags,
        digest: digest.word(),
        ..TailCallState::default()
    };
    let way = digest.cache_key(l4.src_port, vip.frontend);
    if own::is_stacks_six(frame.ctx(), &vip, ip, l4, way) {
        return Ok(XDP_PASS);
    }
    let slot = || ipv6::flow_hash(ip.src, l4.src_port, dialled, l4.dst_port).slot();
    let client = policy::Client { known_by: ipv6::client_surrogate(ip.src), address: ip.src };
    let memory = Memory::of(Digest::cache_hash(way), way);
    let Some(choice) = policy::choose_six(&vip, &key, client, memory, slot, l4) else { return Ok(XDP_PASS) };
    if choice.refused == Reason::SourceDenied as u32 + 1 {
        return Err(Reason::SourceDenied);
    }
    if choice.refused != 0 {
        parked.reject_reason = choice.refused;
        return hand_on(frame, programs::V6_DELIVER, &parked);
    }
    let backend = BACKENDS.get(choice.id).ok_or(Reason::RingCorrupt)?;
    if entry::is_gone(backend) {
        return answer(frame, &mut parked, Reason::BackendDown);
    }
    if ip.hop_limit <= 1 {
        return answer(frame, &mut parked, Reason::TtlExpired);
    }
    note(choice.id);
    let port = backend.port_for(l4.dst_port);
    if backend.node == NODE_SELF {
        (parked.target, parked.target_port) = (backend.addr, port);
        choice.park(&mut parked);
        if choice.port.is_zero() || l4.changes_state() {
            return hand_on(frame, programs::V6_ADMIT, &parked);
        }
        parked.source_port = choice.port;
        return hand_on(frame, programs::V6_DELIVER, &parked);
    }
    if backend.flags & BACKEND_EXTERNAL != 0 {
        (parked.client, parked.target, parked.target_port) = (nat_six::known_by(digest), backend.addr, port);
        choice.park(&mut parked);
        return hand_on(frame, programs::SNAT, &parked);
    }
    let node = NODES.get(backend.node).ok_or(Reason::NodeUnresolved)?;
    let len_max = mtu::inside(node.mtu(uplink));
    if ip.total_len > len_max {
        parked.mtu = len_max;
        return answer(frame, &mut parked, Reason::TooBig);
    }
    let target = Target { addr: backend.addr, port, proto: l4.proto };
    let is_inside = ip.dst.has_same_prefix(uplink.ipv6_prefix);
    if !is_inside {
        ipv6::dnat(frame, L3, ip, l4, uplink.ipv6_prefix.map_ipv4(dialled), [l4.src_port, l4.dst_port])
            .ok_or(Reason::Truncated)?;
    }
    let direct = policy::is_direct(&vip);
    let kind = if direct && is_inside { Kind::ForwardDsr } else { Kind::Forward };
    let action = send_to_node(frame, ip, uplink, node, choice.hash, kind, target)?;
    if direct && !is_inside {
        // The backend's node knows virtual addresses by their twins, but has to be told this one.
        put_dsr_half(frame, ip.dst, if choice.opens { FIRST_HALF } else { SECOND_HALF })
            .ok_or(Reason::AdjustRoomFailed)?;
    }
    count::backend(choice.id, ip.total_len as u16, choice.opens);
    Ok(action)
}

#[inline(always)]
fn pass(skip: Skip) -> Result<u32, Reason> {
    match skip {
        Skip::Truncated => Err(Reason::Truncated),
        Skip::Options => Err(Reason::Ipv6Extensions),
        _ => Ok(XDP_PASS),
    }
}

/// Calls the program that tells the sender why its packet was not forwarded.
#[inline(always)]
fn answer(frame: &Frame<'_>, parked: &mut TailCallState, reason: Reason) -> Result<u32, Reason> {
    parked.reject_reason = reason as u32 + 1;
    hand_on(frame, programs::V6_DELIVER, parked)
}

#[inline(always)]
pub fn send_to_node(
    frame: &mut Frame<'_>,
    ip: &Ipv6,
    uplink: &Uplink,
    node: &Node,
    hash: FlowHash,
    kind: Kind,
    target: Target,
) -> Result<u32, Reason> {
    if node.dmac == [0; 6] {
        count::unresolved(node.addr);
        return Err(Reason::NodeUnresolved);
    }
    ipv6::decrement_hop_limit(frame, L3, ip).ok_or(Reason::Truncated)?;
    let outer = Outer {
        src_mac: uplink.mac,
        dst_mac: node.dmac,
        src: uplink.addr,
        dst: node.addr,
        src_port: hash.tunnel_port(),
        inner_len: ip.total_len as u16,
        kind,
        target,
    };
    wrap(frame, &outer)
}

/// Handles IPv6 packets that another node sent through a tunnel. The tunnel's data is parked.
#[xdp(frags)]
pub fn xdp_six_node(ctx: XdpContext) -> u32 {
    settle(try_xdp_six_node(&ctx))
}

#[inline(always)]
fn try_xdp_six_node(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let parked = parked()?;
    let uplink = uplink().ok_or(Reason::TunnelMalformed)?;
    let ip = Ipv6::parse(&frame, L3).map_err(|_| Reason::TunnelMalformed)?;
    if ip.hop_limit <= 1 {
        return Err(Reason::TtlExpired);
    }
    match parked.kind {
        kind if kind == Kind::Forward as u32 || kind == Kind::ForwardDsr as u32 => {
            on_forward(&mut frame, &ip, uplink, parked)
        }
        kind if kind == Kind::Reply as u32 => on_reply(&mut frame, &ip, uplink),
        _ => on_plain(&mut frame, &ip, uplink, parked),
    }
}

/// Delivers a packet to the backend that the entry node chose.
#[inline(always)]
fn on_forward(frame: &mut Frame<'_>, ip: &Ipv6, uplink: &Uplink, parked: &mut TailCallState) -> Result<u32, Reason> {
    let (whole, l4) = match behind(ip, frame) {
        Ok(found) => found,
        // An ICMP error or a later fragment.
        Err(Skip::Transport | Skip::Fragment) => return call(frame, programs::V6_TUNNEL_ICMP_FRAG),
        Err(_) => return Err(Reason::TunnelMalformed),
    };
    if l4.proto != parked.proto || !ip.dst.has_same_prefix(uplink.ipv6_prefix) {
        return Err(Reason::TunnelMalformed);
    }
    listen::about_six(ip.src, ip.dst, &l4);
    (parked.client_port, parked.dialled_port, parked.flags) = (l4.src_port, l4.dst_port, l4.flags);
    parked.dialled = ip.dst.embedded_ipv4();
    // `xdp_uplink` has parked which half of the entry node's own address the frame carries.
    if parked.direct != 0 && is_entry_node_addr(parked.dialled, parked.entry) {
        edges::learn(frame, parked.dialled, parked.direct as u8);
    } else {
        parked.direct = (parked.kind == Kind::ForwardDsr as u32) as u32;
    }
    // This node dialled another node and was given an instance of its own: a direct reply to its own address would
    // never leave it.
    if parked.direct != 0 && (uplink.flags & abi::UPLINK_NO_DSR != 0 || edges::dialled(uplink, ip.src).is_some()) {
        parked.direct = 0;
    }
    // Nor would one of the node's own stack, which therefore sees the dialled address as its client.
    let is_own = ip.src == uplink.external_ipv6 && parked.target == uplink.addr;
    if is_own {
        ipv6::snat(frame, L3, &whole, &l4, ip.dst).ok_or(Reason::Truncated)?;
    }
    parked.digest = Digest::of(if is_own { ip.dst } else { ip.src }, uplink.seed).word();
    call(frame, programs::V6_ADMIT)
}

/// Sends a reply on to its client. It is complete but for the last hop, and for this node's outside address
/// if the client dialled one.
#[inline(always)]
fn on_reply(frame: &mut Frame<'_>, ip: &Ipv6, uplink: &Uplink) -> Result<u32, Reason> {
    let src = edges::shown(uplink, ip.src);
    if src != ip.src {
        match behind(ip, frame) {
            Ok((whole, l4)) => ipv6::snat(frame, L3, &whole, &l4, src).ok_or(Reason::Truncated)?,
            Err(_) => return call(frame, programs::V6_TUNNEL_ICMP_FRAG),
        }
    }
    if ip.proto == Ipv6::PROTO_ICMP
        && let Icmp::Error(quoted) = Icmp::parse(frame, L3, ip)
        && is_port_unreachable(frame, L3)
    {
        on_refusal(&quoted, uplink);
    }
    if ip.dst.has_same_prefix(uplink.ipv6_prefix) {
        return into_mesh(frame, ip, uplink);
    }
    ipv6::decrement_hop_limit(frame, L3, ip).ok_or(Reason::Truncated)?;
    send_home(frame, ip, src, uplink)
}

/// As `icmp::on_refusal`, for a packet that was sent to a twin.
#[inline(always)]
pub fn on_refusal(quoted: &Quoted, uplink: &Uplink) {
    let key = VipKey { addr: quoted.dst.embedded_ipv4(), port: quoted.dst_port, proto: quoted.proto, pad: 0 };
    if quoted.proto == PROTO_UDP
        && let Some(vip) = near::frontend(&key)
    {
        let way = Digest::of(quoted.src, uplink.seed).cache_key(quoted.src_port, vip.frontend);
        entry::forget(Digest::cache_hash(way), way);
    }
}

/// Sends a packet to a client by this node's routes and neighbours.
#[inline(always)]
pub fn send_home(frame: &mut Frame<'_>, ip: &Ipv6, src: Ip6, uplink: &Uplink) -> Result<u32, Reason> {
    // SAFETY: plain integers and unions of them: all zeroes is a value.
    let mut fib: FibLookup = unsafe { core::mem::zeroed() };
    fib.family = AF_INET6;
    fib.l4_protocol = ip.proto;
    fib.ifindex = uplink.ifindex; // as in `xdp_uplink::next_hop`
    fib.__bindgen_anon_3.ipv6_src = words(src);
    fib.__bindgen_anon_4.ipv6_dst = words(ip.dst);
    // SAFETY: both pointers are valid for the call, the size is the structure's.
    let found =
        unsafe { bpf_fib_lookup(frame.ctx().ctx.cast(), &raw mut fib, core::mem::size_of::<FibLookup>() as i32, 0) };
    match found as u32 {
        BPF_FIB_LKUP_RET_SUCCESS => {}
        BPF_FIB_LKUP_RET_NO_NEIGH => {
            // SAFETY: the helper replaced the destination by the next hop's address.
            count::unresolved_six(address(unsafe { fib.__bindgen_anon_4.ipv6_dst }));
            return Err(Reason::NeighbourUnresolved);
        }
        BPF_FIB_LKUP_RET_FWD_DISABLED => return Err(Reason::ForwardingDisabled),
        _ => return Err(Reason::NoRoute),
    }
    set_macs(frame, mac(&fib.dmac), mac(&fib.smac)).ok_or(Reason::Truncated)?;
    let Vlan { uplink: out, tag } = tag::vlan_of(fib.ifindex);
    if tag != 0 {
        tag::tag_with(frame, tag)?;
    }
    Ok(if out == uplink.ifindex { XDP_TX } else { redirect(out) })
}

#[inline(always)]
pub const fn words(address: Ip6) -> [u32; 4] {
    [address.high as u32, (address.high >> 32) as u32, address.low as u32, (address.low >> 32) as u32]
}

#[inline(always)]
pub const fn address([a, b, c, d]: [u32; 4]) -> Ip6 {
    Ip6 { high: a as u64 | (b as u64) << 32, low: c as u64 | (d as u64) << 32 }
}

/// Handles a packet from another node's allocation. A datagram to the node's mesh address whose receiver would answer
/// from the node's other address is treated as one to a service with that single instance, as in
/// `tc_service::to_any_address`.
#[inline(always)]
fn on_plain(frame: &mut Frame<'_>, ip: &Ipv6, uplink: &Uplink, parked: &mut TailCallState) -> Result<u32, Reason> {
    if ip.dst == uplink.ipv6_prefix.map_ipv4(uplink.overlay_addr)
        && let Ok((whole, l4)) = ip.parse_transport(frame, L3).and_then(placed)
        && !l4.is_tcp()
        && own::is_for_any_address_six(frame.ctx(), &whole, &l4)
    {
        (parked.client_port, parked.dialled_port, parked.proto) = (l4.src_port, l4.dst_port, l4.proto);
        (parked.dialled, parked.target, parked.target_port) = (uplink.overlay_addr, uplink.addr, l4.dst_port);
        (parked.digest, parked.direct) = (Digest::of(ip.src, uplink.seed).word(), 0);
        return call(frame, programs::V6_ADMIT);
    }
    into_mesh(frame, ip, uplink)
}

/// Delivers a packet to an allocation here, or to this node itself.
#[inline(always)]
fn into_mesh(frame: &mut Frame<'_>, ip: &Ipv6, uplink: &Uplink) -> Result<u32, Reason> {
    if !ip.dst.has_same_prefix(uplink.ipv6_prefix) {
        return Err(Reason::NotOurEndpoint);
    }
    let to = ip.dst.embedded_ipv4();
    if let Some(endpoint) = endpoint(to) {
        ipv6::decrement_hop_limit(frame, L3, ip).ok_or(Reason::Truncated)?;
        set_macs(frame, endpoint.mac, endpoint.host_mac).ok_or(Reason::Truncated)?;
        return Ok(redirect(endpoint.ifindex));
    }
    if to == uplink.overlay_addr || to == uplink.addr {
        set_macs(frame, uplink.mac, uplink.mac).ok_or(Reason::Truncated)?;
        count::reason(Reason::TunnelToHost);
        return Ok(XDP_PASS);
    }
    Err(Reason::NotOurEndpoint)
}

/// As `xdp_admit`, for IPv6: enters the packet's flow into the flow table, unless it is there.
#[xdp(frags)]
pub fn xdp_six_admit(ctx: XdpContext) -> u32 {
    settle(try_xdp_six_admit(&ctx))
}

#[inline(always)]
fn try_xdp_six_admit(ctx: &XdpContext) -> Result<u32, Reason> {
    let parked = parked()?;
    let client = Digest::from_word(parked.digest);
    let next = find_or_admit(parked, client, [programs::V6_ADMIT, programs::V6_DELIVER])?;
    call(&Frame::new(ctx), next)
}

/// Delivers admitted packets, and answers those that lead nowhere.
#[xdp(frags)]
pub fn xdp_six_deliver(ctx: XdpContext) -> u32 {
    settle(try_xdp_six_deliver(&ctx))
}

#[inline(always)]
fn try_xdp_six_deliver(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let parked = parked()?;
    let uplink = uplink().ok_or(Reason::ProgramMissing)?;
    // The previous program has parsed this header already, so this does not fail in practice.
    let header = Ipv6::parse(&frame, L3).map_err(|_| Reason::Truncated)?;
    let (ip, l4) = behind(&header, &frame).map_err(|_| Reason::Truncated)?;
    if parked.reject_reason != 0 {
        return tell(&mut frame, &ip, &l4, uplink, parked);
    }
    let (to, from, ifindex) = if parked.target == uplink.addr {
        (uplink.mac, uplink.mac, 0)
    } else if let Some(endpoint) = endpoint(parked.target) {
        (endpoint.mac, endpoint.host_mac, endpoint.ifindex)
    } else {
        return tell_as(&mut frame, &ip, &l4, uplink, parked, Reason::NotOurEndpoint);
    };
    if parked.backend != abi::BACKEND_NONE {
        count::backend(parked.backend, ip.total_len as u16, parked.opens != 0);
        entry::remember_port(parked);
    }
    let dst = uplink.ipv6_prefix.map_ipv4(parked.target);
    ipv6::dnat(&mut frame, L3, &ip, &l4, dst, [parked.source_port, parked.target_port]).ok_or(Reason::Truncated)?;
    ipv6::decrement_hop_limit(&mut frame, L3, &ip).ok_or(Reason::Truncated)?;
    set_macs(&mut frame, to, from).ok_or(Reason::Truncated)?;
    // A SYN with extension headers keeps its MSS.
    if l4.is_syn()
        && header.proto == Ipv6::PROTO_TCP
        && let Some(max) = mtu::lower_mss(parked.entry, IPV6, uplink)
    {
        clamp_mss(&mut frame, L3 + IPV6, max).ok_or(Reason::Truncated)?;
    }
    Ok(if ifindex == 0 { XDP_PASS } else { redirect(ifindex) })
}

#[inline(always)]
fn tell(
    frame: &mut Frame<'_>,
    ip: &Ipv6,
    l4: &Transport,
    uplink: &Uplink,
    parked: &TailCallState,
) -> Result<u32, Reason> {
    let error = match parked.reject_reason - 1 {
        r if r == Reason::TooBig as u32 => Some((Error::TooBig(parked.mtu), Reason::IcmpTooBigSent)),
        r if r == Reason::TtlExpired as u32 => Some((Error::HopLimit, Reason::IcmpTtlExpiredSent)),
        r if r == Reason::NoBackend as u32 => {
            return tell_as(frame, ip, l4, uplink, parked, Reason::NoBackend);
        }
        r if r == Reason::BackendDown as u32 => {
            return tell_as(frame, ip, l4, uplink, parked, Reason::BackendDown);
        }
        _ => None,
    };
    let (error, told) = error.ok_or(Reason::RingCorrupt)?;
    ipv6::put_ports_first(frame, L3, ip).ok_or(Reason::Truncated)?;
    frame.move_start(-(ipv6::ERROR_HEADROOM as i32)).ok_or(Reason::AdjustRoomFailed)?;
    ipv6::make_error(frame, ip, error).ok_or(Reason::AdjustRoomFailed)?;
    frame.truncate(ipv6::ERROR_LEN).ok_or(Reason::AdjustRoomFailed)?;
    count::reason(told);
    tag::answer_as_it_is(frame)
}

/// Resets a connection that leads nowhere. The reset goes back the way that replies do.
#[inline(always)]
fn tell_as(
    frame: &mut Frame<'_>,
    ip: &Ipv6,
    l4: &Transport,
    uplink: &Uplink,
    parked: &TailCallState,
    reason: Reason,
) -> Result<u32, Reason> {
    let told = answer_to(l4, reason).ok_or(reason)?;
    ipv6::reset(frame, L3, ip, l4).ok_or(Reason::Truncated)?;
    frame.truncate(ipv6::RESET_LEN).ok_or(Reason::AdjustRoomFailed)?;
    count::reset(told, &VipKey { addr: parked.dialled, port: l4.dst_port, proto: l4.proto, pad: 0 });
    if parked.entry.is_zero() {
        return tag::answer(frame);
    }
    let outer = Outer {
        src_mac: uplink.mac,
        dst_mac: mac_of_word(parked.neighbour),
        src: uplink.addr,
        dst: parked.entry,
        src_port: ipv6::flow_hash(ip.src, l4.src_port, parked.dialled, l4.dst_port).tunnel_port(),
        inner_len: (ipv6::RESET_LEN - packet::ETHERNET) as u16,
        kind: Kind::Reply,
        target: Target::default(),
    };
    wrap(frame, &outer)
}
