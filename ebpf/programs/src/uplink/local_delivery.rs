//! Delivery to backends on this node.
//!
//! ```text
//! known flow, or ordinary SYN:  xdp_uplink ─────────────────────────────> backend
//! any other flow:               xdp_uplink ── xdp_admit ── xdp_deliver ──> backend
//! no backend:                   xdp_uplink ─────────────── xdp_deliver ──> reset to the client
//! ```
//!
//! [`xdp_admit`] and [`xdp_deliver`] are separate programs because they do not fit on one stack
//! with the uplink's.

use crate::{
    shared::{
        admission::{NextPrograms, admit_flow, reject_flow, tail_call_state},
        backend_cache::{self, Choice},
        flow_table::{Admitted, ClientFlow},
        hairpin,
        lookup::{endpoint, uplink},
        maps::TAIL_CALL_STATE,
        mtu,
        telemetry::metrics,
    },
    uplink::{
        forward::{Arrival, encapsulate, to_endpoint, to_host},
        frame::{Frame, entry_points, tail_call, tail_call_with},
    },
};
use abi::{Be16, Be32, Endpoint, Reason, TailCallState, Uplink, VipKey, programs};
use packet::{FlowHash, IPV4, Ipv4, Kind, L3, Outer, Rewrite, Target, Transport, clamp_mss};

/// A packet for a backend on this node.
pub struct Delivery {
    pub ip: Ipv4,
    pub l4: Transport,
    pub target: Target,
    pub uplink: &'static Uplink,
    /// The address of the entry node, or zero if that is this node.
    pub entry: Be32,
    /// The MAC address of the neighbour that sent the tunnelled frame, or zero. It is a full word,
    /// because the verifier requires aligned reads of the stack.
    pub neighbour: u64,
    /// Whether replies use direct server return.
    pub is_dsr: bool,
    pub selected_by: SelectedBy,
}

/// Who selected the backend. Only the node that did so counts the packet and updates its backend
/// cache.
pub enum SelectedBy {
    /// Another node, which named the backend in the tunnel's headers.
    EntryNode,
    /// This program.
    ThisProgram(Choice),
    /// A program before the last tail call. If that made the selection itself, it is in the tail
    /// call state.
    EarlierProgram,
}

impl Delivery {
    /// Delivers the packet at once if the flow table knows its flow or takes it at the first
    /// attempt; otherwise tail-calls the other programs.
    #[inline(always)]
    pub fn deliver(&self, frame: &mut impl Frame) -> Result<u32, Reason> {
        let Some(endpoint) = self.endpoint() else {
            // The allocation has left this node, so `xdp_deliver` resets the connection.
            return tail_call_with(frame, programs::DELIVER, &self.tail_call_state(Reason::NotOurEndpoint.code()));
        };
        let admitted = if self.l4.is_syn() { self.open() } else { self.lookup() };
        let Some(admitted) = admitted else {
            return tail_call_with(frame, programs::ADMIT, &self.tail_call_state(0));
        };
        if let SelectedBy::ThisProgram(choice) = &self.selected_by {
            metrics::backend(choice.id, self.ip.total_len, choice.is_new_flow);
            choice.cache_port(&admitted);
        }
        self.finish(frame, endpoint, self.ip.src, admitted.port)
    }

    /// The state for the next program. `reject_reason` is a [`Reason::code`], or zero if the packet
    /// is to be delivered.
    #[inline(always)]
    fn tail_call_state(&self, reject_reason: u32) -> TailCallState {
        let mut state = TailCallState {
            client: self.ip.src,
            original_dst: self.ip.dst,
            client_port: self.l4.src_port,
            original_dst_port: self.l4.dst_port,
            proto: self.l4.proto,
            flags: self.l4.flags,
            target: self.target.addr,
            target_port: self.target.port,
            reject_reason,
            entry: self.entry,
            neighbour: self.neighbour,
            dsr: self.is_dsr as u32,
            ..TailCallState::default()
        };
        if let SelectedBy::ThisProgram(choice) = &self.selected_by {
            choice.store(&mut state);
        }
        state
    }

    /// Delivers a packet whose flow [`xdp_admit`] has admitted.
    #[inline(always)]
    fn deliver_admitted(&self, frame: &mut impl Frame, state: &TailCallState) -> Result<u32, Reason> {
        let endpoint = self.endpoint().ok_or(Reason::NotOurEndpoint)?;
        if self.l4.is_syn()
            && let Some(max) = self.mss_max()
        {
            clamp_mss(frame, L3 + IPV4, max).ok_or(Reason::Truncated)?;
        }
        // The packet is counted by the node that selected its backend, so a tunnelled one has no id
        // here.
        if state.backend != abi::BACKEND_NONE {
            metrics::backend(state.backend, self.ip.total_len, state.is_new_flow != 0);
            backend_cache::cache_port(state);
        }
        self.finish(frame, endpoint, state.client, state.source_port)
    }

    /// The largest MSS that the backend may use, or `None` if its own routes already limit it
    /// enough.
    ///
    /// The node's own stack is limited even for clients that reach this node directly, because
    /// later packets may come through another node's tunnel.
    #[inline(always)]
    fn mss_max(&self) -> Option<u16> {
        let tunnel_mss = mtu::mss(mtu::inner(self.uplink.mtu), IPV4);
        mtu::lower_mss(self.entry, IPV4, self.uplink).or(self.is_for_host().then_some(tunnel_mss))
    }

    /// Translates the packet and sends it into the backend's allocation, or to the node's own
    /// stack.
    #[inline(always)]
    fn finish(&self, frame: &mut impl Frame, endpoint: Endpoint, src: Be32, src_port: Be16) -> Result<u32, Reason> {
        let Self { ip, l4, target, uplink, .. } = self;
        let translated = Rewrite { src, dst: target.addr, src_port, dst_port: target.port };
        frame.translate(ip, l4, &translated)?;
        if self.is_for_host() {
            to_host(frame, uplink, Arrival::through(self.entry))
        } else {
            to_endpoint(frame, endpoint)
        }
    }

    /// Inserts the flow of a SYN, unless that takes a search or the SYN's MSS has to be clamped.
    #[inline(always)]
    fn open(&self) -> Option<Admitted> {
        if self.is_for_host() || self.is_tunnelled() && self.mss_max().is_some() {
            return None;
        }
        self.flow().open(&self.l4)
    }

    /// Finds the packet's flow, unless the flow table has to be changed for it.
    #[inline(always)]
    fn lookup(&self) -> Option<Admitted> {
        // If this node selected the backend, its cache has the source port, and the table is
        // consulted only once per time unit.
        if let SelectedBy::ThisProgram(choice) = &self.selected_by
            && !choice.port.is_zero()
            && !self.l4.changes_state()
        {
            return Some(Admitted { port: choice.port, confirmed: true });
        }
        self.flow().lookup(&self.l4)
    }

    #[inline(always)]
    fn flow(&self) -> ClientFlow {
        ClientFlow {
            client: self.ip.src,
            client_port: self.l4.src_port,
            original_dst: self.ip.dst,
            original_dst_port: self.l4.dst_port,
            backend: self.target.addr,
            backend_port: self.target.port,
            entry: self.entry,
            is_dsr: self.is_dsr,
            proto: self.l4.proto,
        }
    }

    /// Whether the backend is in the node's own network namespace.
    #[inline(always)]
    fn is_for_host(&self) -> bool {
        self.target.addr == self.uplink.addr
    }

    #[inline(always)]
    fn is_tunnelled(&self) -> bool {
        !self.entry.is_zero()
    }

    /// The backend's veth pair, or `None` if no local allocation has its address. The node's own
    /// stack needs none, and gets an empty one.
    #[inline(always)]
    fn endpoint(&self) -> Option<Endpoint> {
        if self.is_for_host() { Some(Endpoint::default()) } else { endpoint(self.target.addr) }
    }
}

entry_points! {
    /// Delivers a packet whose flow was admitted, or resets a connection that has no backend.
    xdp_deliver, tc_in_deliver => try_deliver
}

#[inline(always)]
fn try_deliver(frame: &mut impl Frame) -> Result<u32, Reason> {
    let state = TAIL_CALL_STATE.get(0).ok_or(Reason::ProgramMissing)?;
    let uplink = uplink().ok_or(Reason::ProgramMissing)?;
    // The previous program has parsed this header already, so this does not fail in practice.
    let ip = Ipv4::parse_first(frame, L3).map_err(|_| Reason::Truncated)?;
    let l4 = Transport::parse(frame, L3, &ip).map_err(|_| Reason::Truncated)?;
    let target = Target { addr: state.target, port: state.target_port, proto: l4.proto };
    let delivery = Delivery {
        ip,
        l4,
        target,
        uplink,
        entry: state.entry,
        neighbour: state.neighbour,
        is_dsr: state.dsr != 0,
        selected_by: SelectedBy::EarlierProgram,
    };
    if state.reject_reason == 0 {
        return delivery.deliver_admitted(frame, state);
    }

    // The packet was rejected. Only these reasons can lead to a reset.
    let reason = match state.reject_reason - 1 {
        number if number == Reason::NoBackend as u32 => Reason::NoBackend,
        number if number == Reason::BackendDown as u32 => Reason::BackendDown,
        number if number == Reason::NotOurEndpoint as u32 => Reason::NotOurEndpoint,
        _ => return Err(Reason::RingCorrupt),
    };
    send_reset(frame, &delivery, reason)
}

entry_points! {
    /// Inserts the flow into the flow table. It reads only the tail call state and never the frame:
    /// otherwise the verifier would explore the table's code once for each path into it.
    xdp_admit, tc_in_admit => try_admit
}

#[inline(always)]
fn try_admit(frame: &mut impl Frame) -> Result<u32, Reason> {
    let state = tail_call_state()?;
    let uplink = uplink().ok_or(Reason::ProgramMissing)?;
    // Every packet of a hairpin comes here, because the table has no flow with its source.
    if state.tries == 0
        && !state.entry.is_zero()
        && hairpin::hides_source([state.client, state.original_dst], state.target, uplink)
    {
        state.client = state.original_dst;
        state.dsr = 0;
    }
    // Look the state up again, so that the verifier explores the table's code only once.
    let state = tail_call_state()?;
    let client = state.client;
    let next = admit_flow(state, client, NextPrograms { retry: programs::ADMIT, done: programs::DELIVER })?;
    tail_call(frame, next)
}

/// Resets a connection without a backend, so that its client fails at once instead of timing out.
/// The reset takes the same path as replies.
#[inline(always)]
fn send_reset(frame: &mut impl Frame, delivery: &Delivery, reason: Reason) -> Result<u32, Reason> {
    let Delivery { ip, l4, uplink, .. } = delivery;
    let original_dst = VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    let counted = reject_flow(ip.src, &original_dst, l4, reason)?;
    packet::reset(frame, L3, ip, l4).ok_or(Reason::Truncated)?;
    frame.repair_checksum(l4.proto)?;
    frame.truncate(packet::RESET_LEN).ok_or(Reason::AdjustRoomFailed)?;
    metrics::reset(counted, &original_dst);

    // Send it straight back if the packet came from the client, and through the tunnel if it came
    // from an entry node.
    if !delivery.is_tunnelled() {
        return frame.reflect();
    }
    let outer = Outer {
        src_mac: uplink.mac,
        dst_mac: mac_of_word(delivery.neighbour),
        src: uplink.addr,
        dst: delivery.entry,
        src_port: FlowHash::of(ip.src, l4.src_port, ip.dst, l4.dst_port).tunnel_port(),
        inner_len: (packet::RESET_LEN - packet::ETHERNET) as u16,
        kind: Kind::Reply,
        target: Target::default(),
    };
    encapsulate(frame, &outer)
}

/// Packs a MAC address into a word, which can be copied on the stack with one aligned access.
#[inline(always)]
pub const fn word_of_mac([a, b, c, d, e, f]: [u8; 6]) -> u64 {
    u64::from_le_bytes([a, b, c, d, e, f, 0, 0])
}

/// The inverse of [`word_of_mac`].
#[inline(always)]
pub const fn mac_of_word(word: u64) -> [u8; 6] {
    let [a, b, c, d, e, f, ..] = word.to_le_bytes();
    [a, b, c, d, e, f]
}
