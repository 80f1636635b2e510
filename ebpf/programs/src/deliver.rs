//! Delivery to backends on this node.
//!
//! Packets of flows that the flow table knows are delivered at once. For others, [`xdp_admit`] enters the
//! flow into the table, then [`xdp_deliver`] delivers the packet or answers one that leads nowhere. These are
//! separate programs because their work does not fit on one stack beside the uplink's.

use abi::{Be16, Be32, Endpoint, Reason, TailCallState, Uplink, VipKey, programs};
use aya_ebpf::{bindings::xdp_action::XDP_PASS, macros::xdp, programs::XdpContext};
use packet::{
    FlowHash, IPV4, Ipv4, Kind, L3, Outer, Rewrite, TCP_RST, Target, Transport, clamp_mss, rewrite, set_macs,
};

use crate::{
    count,
    entry::{self, Choice},
    flow::{Admitted, Client, Forward},
    frame::{Frame, settle},
    maps::PARKED,
    mtu, tag,
    xdp_uplink::{call, endpoint, hand_on, redirect, uplink, wrap},
};

/// A packet for a backend on this node.
pub struct Delivery {
    pub ip: Ipv4,
    pub l4: Transport,
    pub target: Target,
    pub uplink: &'static Uplink,
    /// The node that the packet came in by, and the neighbour that sent it; zero when it came in here.
    /// `neighbour` is a full word, because the verifier requires aligned reads of the stack.
    pub entry: Be32,
    pub neighbour: u64,
    /// Replies go straight to the client.
    pub direct: bool,
    pub from: From,
}

/// Where the choice of the backend comes from.
pub enum From {
    Node,
    /// This node chose it just now.
    Choice(Choice),
    /// It was chosen before the previous program parked it, by this node or another one.
    Parked,
}

impl Delivery {
    /// Delivers the packet at once if the flow table knows its flow; otherwise tail-calls the other programs.
    #[inline(always)]
    pub fn deliver(&self, frame: &mut Frame<'_>) -> Result<u32, Reason> {
        let Some(endpoint) = self.endpoint() else {
            return hand_on(frame, programs::DELIVER, &self.parked(Reason::NotOurEndpoint as u32 + 1));
        };
        let Some(admitted) = self.known() else {
            return hand_on(frame, programs::ADMIT, &self.parked(0));
        };
        if let From::Choice(choice) = &self.from {
            count::backend(choice.id, self.ip.total_len, choice.opens);
            choice.remember_port(&admitted);
        }
        self.finish(frame, endpoint, admitted.port)
    }

    #[inline(always)]
    fn parked(&self, answer: u32) -> TailCallState {
        let mut parked = TailCallState {
            client: self.ip.src,
            dialled: self.ip.dst,
            client_port: self.l4.src_port,
            dialled_port: self.l4.dst_port,
            proto: self.l4.proto,
            flags: self.l4.flags,
            target: self.target.addr,
            target_port: self.target.port,
            reject_reason: answer,
            entry: self.entry,
            neighbour: self.neighbour,
            direct: self.direct as u32,
            ..TailCallState::default()
        };
        if let From::Choice(choice) = &self.from {
            choice.park(&mut parked);
        }
        parked
    }

    /// Delivers a packet whose flow was admitted.
    #[inline(always)]
    fn deliver_parked(&self, frame: &mut Frame<'_>, parked: &TailCallState) -> Result<u32, Reason> {
        let endpoint = self.endpoint().ok_or(Reason::NotOurEndpoint)?;
        if self.l4.is_syn()
            && let Some(max) = self.mss_max()
        {
            clamp_mss(frame, L3 + IPV4, max).ok_or(Reason::Truncated)?;
        }
        if parked.backend != abi::BACKEND_NONE {
            count::backend(parked.backend, self.ip.total_len, parked.opens != 0);
            entry::remember_port(parked);
        }
        self.finish(frame, endpoint, parked.source_port)
    }

    /// The MSS that the backend may use, unless its own routes say that already. The node's own stack is limited even for
    /// clients that reach this node directly: later packets may come through another node's tunnel.
    #[inline(always)]
    fn mss_max(&self) -> Option<u16> {
        let own = mtu::mss(mtu::inside(self.uplink.mtu), IPV4);
        mtu::lower_mss(self.entry, IPV4, self.uplink).or(self.to_host().then_some(own))
    }

    /// Sends the packet into the backend's allocation, or to the node's own stack.
    #[inline(always)]
    fn finish(&self, frame: &mut Frame<'_>, endpoint: Endpoint, src_port: Be16) -> Result<u32, Reason> {
        let Self { ip, l4, target, uplink, .. } = self;
        let ends = Rewrite { src: ip.src, dst: target.addr, src_port, dst_port: target.port };
        rewrite(frame, L3, ip, l4, &ends).ok_or(Reason::Truncated)?;
        if self.to_host() { enter_host(frame, uplink, self.tunnelled()) } else { enter(frame, endpoint) }
    }

    /// The client's port as the backend sees it, if the flow table need not be changed. For flows whose backend
    /// this node chose, the table is asked only once per unit of time.
    #[inline(always)]
    fn known(&self) -> Option<Admitted> {
        if let From::Choice(choice) = &self.from
            && !choice.port.is_zero()
            && !self.l4.changes_state()
        {
            return Some(Admitted { port: choice.port, confirmed: true });
        }
        self.forward().known(&self.l4)
    }

    #[inline(always)]
    fn forward(&self) -> Forward {
        Forward {
            client: self.ip.src,
            client_port: self.l4.src_port,
            dialled: self.ip.dst,
            dialled_port: self.l4.dst_port,
            backend: self.target.addr,
            backend_port: self.target.port,
            entry: self.entry,
            direct: self.direct,
            proto: self.l4.proto,
        }
    }

    #[inline(always)]
    fn to_host(&self) -> bool {
        self.target.addr == self.uplink.addr
    }

    #[inline(always)]
    fn tunnelled(&self) -> bool {
        !self.entry.is_zero()
    }

    #[inline(always)]
    fn endpoint(&self) -> Option<Endpoint> {
        if self.to_host() { Some(Endpoint::default()) } else { endpoint(self.target.addr) }
    }
}

/// Delivers a finished packet to the backend with this address: an allocation, or the node's own stack.
#[inline(always)]
pub fn arrive(frame: &mut Frame<'_>, to: Be32, uplink: &Uplink, tunnelled: bool) -> Result<u32, Reason> {
    if to == uplink.addr {
        return enter_host(frame, uplink, tunnelled);
    }
    enter(frame, endpoint(to).ok_or(Reason::NotOurEndpoint)?)
}

/// Sends the packet into an allocation.
#[inline(always)]
pub fn enter(frame: &mut Frame<'_>, endpoint: Endpoint) -> Result<u32, Reason> {
    set_macs(frame, endpoint.mac, endpoint.host_mac).ok_or(Reason::Truncated)?;
    Ok(redirect(endpoint.ifindex))
}

/// Passes the packet to the node's own stack, which accepts only frames addressed to the interface's MAC.
#[inline(always)]
pub fn enter_host(frame: &mut Frame<'_>, uplink: &Uplink, tunnelled: bool) -> Result<u32, Reason> {
    if tunnelled {
        set_macs(frame, uplink.mac, uplink.mac).ok_or(Reason::Truncated)?;
    }
    Ok(XDP_PASS)
}

#[xdp(frags)]
pub fn xdp_deliver(ctx: XdpContext) -> u32 {
    settle(try_xdp_deliver(&ctx))
}

#[inline(always)]
fn try_xdp_deliver(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let parked = PARKED.get(0).ok_or(Reason::ProgramMissing)?;
    let uplink = uplink().ok_or(Reason::ProgramMissing)?;
    // The previous program has parsed this header already, so this does not fail in practice.
    let ip = Ipv4::parse_first(&frame, L3).map_err(|_| Reason::Truncated)?;
    let l4 = Transport::parse(&frame, L3, &ip).map_err(|_| Reason::Truncated)?;
    let target = Target { addr: parked.target, port: parked.target_port, proto: l4.proto };
    let (entry, neighbour) = (parked.entry, parked.neighbour);
    let direct = parked.direct != 0;
    let delivery = Delivery { ip, l4, target, uplink, entry, neighbour, direct, from: From::Parked };
    if parked.reject_reason == 0 {
        return delivery.deliver_parked(&mut frame, parked);
    }
    let reason = match parked.reject_reason - 1 {
        r if r == Reason::NoBackend as u32 => Reason::NoBackend,
        r if r == Reason::BackendDown as u32 => Reason::BackendDown,
        r if r == Reason::NotOurEndpoint as u32 => Reason::NotOurEndpoint,
        _ => return Err(Reason::RingCorrupt),
    };
    answer_to_sender(&mut frame, &delivery, reason)
}

/// Enters the parked packet's flow into the flow table. It reads only parked numbers and never the frame:
/// otherwise the verifier would walk through the table's code once for each way into it.
#[xdp(frags)]
pub fn xdp_admit(ctx: XdpContext) -> u32 {
    settle(try_xdp_admit(&ctx))
}

#[inline(always)]
fn try_xdp_admit(ctx: &XdpContext) -> Result<u32, Reason> {
    let parked = parked()?;
    let client = parked.client;
    let next = admit_parked(parked, client, [programs::ADMIT, programs::DELIVER])?;
    call(&Frame::new(ctx), next)
}

/// What the previous program has left for this one.
#[inline(always)]
pub fn parked() -> Result<&'static mut TailCallState, Reason> {
    // SAFETY: this CPU's own value, which no other program reaches before this one ends.
    Ok(unsafe { &mut *PARKED.get_ptr_mut(0).ok_or(Reason::ProgramMissing)? })
}

/// The flow of a parked packet, as the flow table knows it.
#[inline(always)]
fn parked_flow<C>(parked: &TailCallState, client: C) -> (Forward<C>, Transport) {
    let forward = Forward {
        client,
        client_port: parked.client_port,
        dialled: parked.dialled,
        dialled_port: parked.dialled_port,
        backend: parked.target,
        backend_port: parked.target_port,
        entry: parked.entry,
        direct: parked.direct != 0,
        proto: parked.proto,
    };
    let l4 = Transport {
        src_port: parked.client_port,
        dst_port: parked.dialled_port,
        proto: parked.proto,
        flags: parked.flags,
    };
    (forward, l4)
}

/// Tries one source port, and returns the program to call next: `again` to try another port, or `deliver`.
#[inline(always)]
fn admit_parked<C: Client>(parked: &mut TailCallState, client: C, [again, deliver]: [u32; 2]) -> Result<u32, Reason> {
    let (forward, l4) = parked_flow(parked, client);
    if parked.tries == 0 {
        parked.tries = forward.first_try(&l4);
    }
    // SAFETY: a field of this value. Read anew, or the verifier would walk through the table's code once for each
    // first try.
    let tries = unsafe { (&raw const parked.tries).read_volatile() };
    match forward.admit(&l4, tries)? {
        Some(admitted) => {
            parked.source_port = admitted.port;
            parked.confirmed = admitted.confirmed as u16;
            Ok(deliver)
        }
        None => {
            parked.tries = tries + 1;
            Ok(again)
        }
    }
}

/// As [`admit_parked`], but first looks for the flow in the table.
#[inline(always)]
pub fn find_or_admit<C: Client>(parked: &mut TailCallState, client: C, next: [u32; 2]) -> Result<u32, Reason> {
    let (forward, l4) = parked_flow(parked, client);
    if parked.tries == 0
        && let Some(admitted) = forward.known(&l4)
    {
        (parked.source_port, parked.confirmed) = (admitted.port, admitted.confirmed as u16);
        return Ok(next[1]);
    }
    admit_parked(parked, client, next)
}

/// Resets a connection that leads nowhere, so that its client fails at once instead of timing out. The reset
/// goes back the way that replies do.
#[inline(always)]
fn answer_to_sender(frame: &mut Frame<'_>, to: &Delivery, reason: Reason) -> Result<u32, Reason> {
    let Delivery { ip, l4, uplink, .. } = to;
    let answer = answer_to(l4, reason).ok_or(reason)?;
    packet::reset(frame, L3, ip, l4).ok_or(Reason::Truncated)?;
    frame.truncate(packet::RESET_LEN).ok_or(Reason::AdjustRoomFailed)?;
    count::reset(answer, &VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 });
    if !to.tunnelled() {
        return tag::answer(frame);
    }
    let outer = Outer {
        src_mac: uplink.mac,
        dst_mac: mac_of_word(to.neighbour),
        src: uplink.addr,
        dst: to.entry,
        src_port: FlowHash::of(ip.src, l4.src_port, ip.dst, l4.dst_port).tunnel_port(),
        inner_len: (packet::RESET_LEN - packet::ETHERNET) as u16,
        kind: Kind::Reply,
        target: Target::default(),
    };
    wrap(frame, &outer)
}

/// The reason to count for an answer to this packet; none if it gets no answer. A SYN that arrived while a
/// ring or node was changing gets none: its retransmission finds the new ring.
#[inline(always)]
pub fn answer_to(l4: &Transport, reason: Reason) -> Option<Reason> {
    if !l4.is_tcp() || l4.flags & TCP_RST != 0 {
        return None;
    }
    match reason {
        Reason::NoBackend => Some(Reason::ResetNoBackend),
        Reason::BackendDown if !l4.is_syn() => Some(Reason::ResetBackendGone),
        Reason::NotOurEndpoint if !l4.is_syn() => Some(Reason::ResetNotOurEndpoint),
        _ => None,
    }
}

#[inline(always)]
pub const fn word_of_mac([a, b, c, d, e, f]: [u8; 6]) -> u64 {
    u64::from_le_bytes([a, b, c, d, e, f, 0, 0])
}

#[inline(always)]
pub const fn mac_of_word(word: u64) -> [u8; 6] {
    let [a, b, c, d, e, f, ..] = word.to_le_bytes();
    [a, b, c, d, e, f]
}
