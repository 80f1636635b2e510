//! Delivery to backends on this node.
//!
//! Packets of flows in the flow table are delivered at once, and so is the usual SYN. For others, [`xdp_admit`] inserts the flow, then
//! [`xdp_deliver`] delivers the packet, or sends a reset if there is no backend. These are separate programs because
//! they do not fit on one stack with the uplink's.

use crate::{
    shared::{
        admission::{admit_flow, reject_flow, tail_call_state},
        backend_cache::{self, Choice},
        flow_table::{Admitted, ClientFlow},
        lookup::{endpoint, uplink},
        maps::TAIL_CALL_STATE,
        metrics, mtu,
    },
    xdp::{
        forward::{encapsulate, to_endpoint, to_host},
        frame::{Frame, tail_call, tail_call_with, verdict},
        vlan,
    },
};
use abi::{Be16, Be32, Endpoint, Reason, TailCallState, Uplink, VipKey, programs};
use aya_ebpf::{macros::xdp, programs::XdpContext};
use packet::{FlowHash, IPV4, Ipv4, Kind, L3, Outer, Rewrite, Target, Transport, clamp_mss, rewrite};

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
    /// Replies use direct server return.
    pub direct: bool,
    pub from: SelectedBy,
}

/// Where the backend was selected.
pub enum SelectedBy {
    Node,
    /// This node chose it just now.
    Choice(Choice),
    /// Before the tail call, by this node or another one.
    TailCall,
}

impl Delivery {
    /// Delivers the packet at once if the flow table knows its flow or takes it at the first attempt; otherwise
    /// tail-calls the other programs.
    #[inline(always)]
    pub fn deliver(&self, frame: &mut Frame<'_>) -> Result<u32, Reason> {
        let Some(endpoint) = self.endpoint() else {
            return tail_call_with(frame, programs::DELIVER, &self.tail_call_state(Reason::NotOurEndpoint as u32 + 1));
        };
        let admitted = if self.l4.is_syn() { self.open() } else { self.lookup() };
        let Some(admitted) = admitted else {
            return tail_call_with(frame, programs::ADMIT, &self.tail_call_state(0));
        };
        if let SelectedBy::Choice(choice) = &self.from {
            metrics::backend(choice.id, self.ip.total_len, choice.opens);
            choice.cache_port(&admitted);
        }
        self.finish(frame, endpoint, admitted.port)
    }

    #[inline(always)]
    fn tail_call_state(&self, answer: u32) -> TailCallState {
        let mut state = TailCallState {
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
        if let SelectedBy::Choice(choice) = &self.from {
            choice.store(&mut state);
        }
        state
    }

    /// Delivers a packet whose flow was admitted.
    #[inline(always)]
    fn deliver_admitted(&self, frame: &mut Frame<'_>, state: &TailCallState) -> Result<u32, Reason> {
        let endpoint = self.endpoint().ok_or(Reason::NotOurEndpoint)?;
        if self.l4.is_syn()
            && let Some(max) = self.mss_max()
        {
            clamp_mss(frame, L3 + IPV4, max).ok_or(Reason::Truncated)?;
        }
        if state.backend != abi::BACKEND_NONE {
            metrics::backend(state.backend, self.ip.total_len, state.opens != 0);
            backend_cache::cache_port(state);
        }
        self.finish(frame, endpoint, state.source_port)
    }

    /// The MSS that the backend may use, unless its own routes say that already. The node's own stack is limited even
    /// for clients that reach this node directly: later packets may come through another node's tunnel.
    #[inline(always)]
    fn mss_max(&self) -> Option<u16> {
        let own = mtu::mss(mtu::inner(self.uplink.mtu), IPV4);
        mtu::lower_mss(self.entry, IPV4, self.uplink).or(self.to_host().then_some(own))
    }

    /// Sends the packet into the backend's allocation, or to the node's own stack.
    #[inline(always)]
    fn finish(&self, frame: &mut Frame<'_>, endpoint: Endpoint, src_port: Be16) -> Result<u32, Reason> {
        let Self { ip, l4, target, uplink, .. } = self;
        let ends = Rewrite { src: ip.src, dst: target.addr, src_port, dst_port: target.port };
        rewrite(frame, L3, ip, l4, &ends).ok_or(Reason::Truncated)?;
        if self.to_host() { to_host(frame, uplink, self.tunnelled()) } else { to_endpoint(frame, endpoint) }
    }

    /// Inserts the flow of a SYN, unless that takes a search or the SYN's MSS has to be clamped.
    #[inline(always)]
    fn open(&self) -> Option<Admitted> {
        if self.to_host() || self.tunnelled() && self.mss_max().is_some() {
            return None;
        }
        self.forward().open(&self.l4)
    }

    /// The client's port as the backend sees it, if the flow table need not be changed. For flows whose backend this
    /// node chose, the table is consulted only once per time unit.
    #[inline(always)]
    fn lookup(&self) -> Option<Admitted> {
        if let SelectedBy::Choice(choice) = &self.from
            && !choice.port.is_zero()
            && !self.l4.changes_state()
        {
            return Some(Admitted { port: choice.port, confirmed: true });
        }
        self.forward().lookup(&self.l4)
    }

    #[inline(always)]
    fn forward(&self) -> ClientFlow {
        ClientFlow {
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

#[xdp(frags)]
pub fn xdp_deliver(ctx: XdpContext) -> u32 {
    verdict(try_xdp_deliver(&ctx))
}

#[inline(always)]
fn try_xdp_deliver(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    let state = TAIL_CALL_STATE.get(0).ok_or(Reason::ProgramMissing)?;
    let uplink = uplink().ok_or(Reason::ProgramMissing)?;
    // The previous program has parsed this header already, so this does not fail in practice.
    let ip = Ipv4::parse_first(&frame, L3).map_err(|_| Reason::Truncated)?;
    let l4 = Transport::parse(&frame, L3, &ip).map_err(|_| Reason::Truncated)?;
    let target = Target { addr: state.target, port: state.target_port, proto: l4.proto };
    let (entry, neighbour) = (state.entry, state.neighbour);
    let direct = state.direct != 0;
    let delivery = Delivery { ip, l4, target, uplink, entry, neighbour, direct, from: SelectedBy::TailCall };
    if state.reject_reason == 0 {
        return delivery.deliver_admitted(&mut frame, state);
    }
    let reason = match state.reject_reason - 1 {
        r if r == Reason::NoBackend as u32 => Reason::NoBackend,
        r if r == Reason::BackendDown as u32 => Reason::BackendDown,
        r if r == Reason::NotOurEndpoint as u32 => Reason::NotOurEndpoint,
        _ => return Err(Reason::RingCorrupt),
    };
    send_reset(&mut frame, &delivery, reason)
}

/// Inserts the flow into the flow table. It reads only the tail call state and never the frame: otherwise the verifier
/// would explore the table's code once for each path into it.
#[xdp(frags)]
pub fn xdp_admit(ctx: XdpContext) -> u32 {
    verdict(try_xdp_admit(&ctx))
}

#[inline(always)]
fn try_xdp_admit(ctx: &XdpContext) -> Result<u32, Reason> {
    let state = tail_call_state()?;
    let client = state.client;
    let next = admit_flow(state, client, [programs::ADMIT, programs::DELIVER])?;
    tail_call(&Frame::new(ctx), next)
}

/// Resets a connection without a backend, so that its client fails at once instead of timing out. The reset takes the
/// same path as replies.
#[inline(always)]
fn send_reset(frame: &mut Frame<'_>, to: &Delivery, reason: Reason) -> Result<u32, Reason> {
    let Delivery { ip, l4, uplink, .. } = to;
    let dialled = VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let answer = reject_flow(ip.src, &dialled, l4, reason)?;
    packet::reset(frame, L3, ip, l4).ok_or(Reason::Truncated)?;
    frame.truncate(packet::RESET_LEN).ok_or(Reason::AdjustRoomFailed)?;
    metrics::reset(answer, &dialled);
    if !to.tunnelled() {
        return vlan::reflect(frame);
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
    encapsulate(frame, &outer)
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
