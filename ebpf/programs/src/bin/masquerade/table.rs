//! Finds and claims the slots of flows; see [`abi::masquerade`].
//!
//! A CPU claims a slot by exchanging its time for [`BEING_WRITTEN`]. Only slots that have been idle
//! for seconds are claimed, so no packet is still being translated by the flow that was there.

use crate::header::{Header, Kind, is_ipv4, is_same};
use abi::masquerade::{
    Address, BEING_WRITTEN, CANDIDATES, CAPACITY, FINISHED, FIXED_CAPACITY, RESET, SEEN, SLOTS, Settings, Slot,
};
use abi::{PROTO_TCP, barrier_memory, barrier_var};
use aya_ebpf::{
    EbpfContext,
    bindings::{BPF_F_CURRENT_NETNS, BPF_F_MMAPABLE},
    btf_maps::Array,
    helpers::{bpf_ktime_get_coarse_ns, bpf_sk_lookup_udp, bpf_sk_release, bpf_skc_lookup_tcp},
    macros::btf_map,
    programs::TcContext,
};
use core::intrinsics::{AtomicOrdering, atomic_cxchg};
use packet::{TCP_FIN, TCP_RST};

#[btf_map(name = "masq_flows")]
static FLOWS: Array<Slot, { SLOTS as usize }, { BPF_F_MMAPABLE as usize }> = Array::new();

/// From this candidate on, a new flow also replaces one that is closed or was never answered.
const FIRST_TO_EVICT: u32 = 4;
const EVICTION_IDLE_S_MIN: u32 = 2;

#[repr(C)]
pub struct Search {
    pub flow: Header,
    /// A bit for each candidate that [`Self::find`] looks at.
    pub candidates: u32,
    /// The number and the port of the current candidate.
    pub candidate: u32,
    pub port: u32,
    peer_hash: u32,
    now_s: u32,
    /// The kernel's `bpf_sock_tuple`.
    tuple: [u32; 9],
}

impl Search {
    /// Starts at the port that the packet has.
    #[inline(always)]
    pub fn begin(&mut self, settings: &Settings) {
        let Header { remote, remote_port, proto, .. } = &self.flow;
        let hash = mix(mix(mix(mix(settings.seed, remote[0]), remote[1]), remote[2]), remote[3]);
        self.peer_hash = mix(hash, remote_port << 8 | *proto as u32);
        self.port = self.flow.local_port;
        // SAFETY: the helper has no preconditions.
        self.now_s = (unsafe { bpf_ktime_get_coarse_ns() } / 1_000_000_000) as u32;
    }

    /// The slot for the current port.
    #[inline(always)]
    pub fn slot(&self) -> Option<&'static mut Slot> {
        let position = self.peer_hash.wrapping_add(self.port);
        let index = if self.is_fixed() { CAPACITY + position % FIXED_CAPACITY } else { position % CAPACITY };
        // SAFETY: the map's memory stays valid. The module's comment says what other CPUs do.
        FLOWS.get_ptr_mut(index).map(|slot| unsafe { &mut *slot })
    }

    /// Whether the slot has a live flow with this flow's remote end.
    #[inline(always)]
    pub fn has_same_peer(&self, slot: &Slot) -> bool {
        slot.remote_port as u32 == self.flow.remote_port
            && slot.proto == self.flow.proto
            && is_same(&slot.remote, &self.flow.remote)
            // These have fewer slots than ports.
            && (!self.is_fixed() || slot.inside_port as u32 == self.flow.local_port)
            && slot.is_live(self.now_s)
    }

    #[inline(always)]
    pub fn may_keep_port(&self, settings: &Settings) -> bool {
        self.is_fixed() || is_in_range(settings, self.flow.local_port)
    }

    /// Moves to the port that an outbound flow has got, if it has one.
    #[inline(always)]
    pub fn find(&mut self, settings: &Settings) -> bool {
        for candidate in 0..CANDIDATES {
            barrier_memory();
            self.candidate = candidate;
            barrier_memory();
            if self.candidates >> (self.candidate % u32::BITS) & 1 != 0
                && let Some(slot) = self.candidate_slot(settings)
                && slot.inside_port as u32 == self.flow.local_port
                && is_same(&slot.inside, &self.flow.local)
                && self.has_same_peer(slot)
            {
                return true;
            }
        }
        false
    }

    /// Gives a new outbound flow a port, and moves there. `node` is the uplink's address.
    #[inline(always)]
    pub fn claim(&mut self, ctx: &TcContext, settings: &Settings, node: &Address) -> bool {
        for candidate in 0..CANDIDATES {
            barrier_memory();
            self.candidate = candidate;
            barrier_memory();
            let Some(slot) = self.candidate_slot(settings) else { continue };
            let seen_s = slot.seen_s;
            let is_idle = seen_s != BEING_WRITTEN && seen_s.wrapping_add(EVICTION_IDLE_S_MIN) <= self.now_s;
            let may_evict = self.candidate >= FIRST_TO_EVICT && !slot.is_established();
            if !is_idle || (!may_evict && slot.is_live(self.now_s)) {
                continue;
            }
            barrier_memory();
            if self.flow.kind == Kind::Ports && (is_reserved(settings, self.port) || self.has_socket(ctx, node)) {
                continue;
            }
            if exchange(&mut slot.seen_s, seen_s, BEING_WRITTEN) {
                self.fill(slot);
                return true;
            }
        }
        false
    }

    #[inline(always)]
    fn fill(&self, slot: &mut Slot) {
        slot.remote = self.flow.remote;
        slot.inside = self.flow.local;
        slot.remote_port = self.flow.remote_port as u16;
        slot.inside_port = self.flow.local_port as u16;
        slot.proto = self.flow.proto;
        slot.sent = 0;
        slot.received = 0;
        // Unlike a store, this is ordered after the others on arm64.
        exchange(&mut slot.seen_s, BEING_WRITTEN, self.now_s);
    }

    /// Keeps a flow from expiring. Its slot is written at most once a second.
    #[inline(always)]
    pub fn refresh(&self, slot: &mut Slot) {
        let seen_s = slot.seen_s;
        if seen_s < self.now_s {
            exchange(&mut slot.seen_s, seen_s, self.now_s);
        }
    }

    #[inline(always)]
    fn candidate_slot(&mut self, settings: &Settings) -> Option<&'static mut Slot> {
        self.port = self.flow.local_port;
        if !self.is_fixed() && (self.candidate != 0 || !is_in_range(settings, self.port)) {
            // The peer is left out, so that a socket has one port for all its peers where it can
            // (RFC 4787, section 4.1).
            let hash = mix(mix(settings.seed, self.flow.local[3]), self.port << 8 | self.candidate);
            self.port = settings.first_port + ((hash as u64 * settings.port_count as u64) >> 32) as u32;
        }
        barrier_memory();
        self.slot()
    }

    /// Whether a socket of the node would receive the replies to the current port.
    #[inline(always)]
    fn has_socket(&mut self, ctx: &TcContext, node: &Address) -> bool {
        let ports = (self.flow.remote_port << 16 | self.port).to_be();
        let [a, b, c, d] = self.flow.remote;
        let words = if is_ipv4(ctx) {
            self.tuple = [d, node[3], ports, 0, 0, 0, 0, 0, 0];
            3
        } else {
            self.tuple = [a, b, c, d, node[0], node[1], node[2], node[3], ports];
            9
        };
        let tuple = self.tuple.as_mut_ptr().cast();
        let netns = BPF_F_CURRENT_NETNS as u64;
        // SAFETY: the helpers read as many bytes as they are told, from which they infer the
        // family. The socket is released.
        unsafe {
            let socket = if self.flow.proto == PROTO_TCP {
                let socket = bpf_skc_lookup_tcp(ctx.as_ptr(), tuple, 4 * words, netns, 0);
                // This keeps the compiler from merging both calls into an indirect one.
                barrier_memory();
                socket
            } else {
                bpf_sk_lookup_udp(ctx.as_ptr(), tuple, 4 * words, netns, 0)
            };
            if socket.is_null() {
                return false;
            }
            bpf_sk_release(socket.cast());
        }
        true
    }

    #[inline(always)]
    fn is_fixed(&self) -> bool {
        self.flow.kind == Kind::Fixed
    }
}

/// Updates the state of one direction by a packet with these TCP flags. A reset holds only until
/// that end sends something else, because its sequence number is not checked.
#[inline(always)]
pub fn record(state: &mut u8, flags: u8) {
    let finished = if flags & TCP_FIN != 0 { FINISHED } else { *state & FINISHED };
    let reset = if flags & TCP_RST != 0 { RESET } else { 0 };
    if *state != SEEN | finished | reset {
        *state = SEEN | finished | reset;
    }
}

#[inline(always)]
pub fn is_in_range(settings: &Settings, port: u32) -> bool {
    port.wrapping_sub(settings.first_port) < settings.port_count
}

#[inline(always)]
fn is_reserved(settings: &Settings, port: u32) -> bool {
    settings.reserved[barrier_var(port / 8) as usize % settings.reserved.len()] >> (port % 8) & 1 != 0
}

#[inline(always)]
fn mix(hash: u32, word: u32) -> u32 {
    let product = ((hash ^ word) as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (product >> 32) as u32 ^ product as u32
}

/// Atomically replaces `old` by `new`. Returns false if the word was not `old`.
#[inline(always)]
fn exchange(word: &mut u32, old: u32, new: u32) -> bool {
    // SAFETY: the pointer comes from a reference.
    unsafe { atomic_cxchg::<u32, { AtomicOrdering::SeqCst }, { AtomicOrdering::SeqCst }>(word, old, new).1 }
}
