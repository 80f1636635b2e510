//! Everything in which the two hooks differ: access to the packet, its offloads, tail calls, and the
//! ways out.

pub mod skb;
mod vlan;
pub mod xdp;

use crate::shared::maps::TAIL_CALL_STATE;
use abi::{Be16, Ip6, Reason, TailCallState, Uplink};
use aya_ebpf::{
    EbpfContext,
    bindings::{bpf_fib_lookup as FibLookup, xdp_action},
};
use packet::{
    Bytes, Checksum, Ipv4, L3, Rewrite, Transport,
    ipv6::{self, Ipv6},
    swap_macs,
};

/// The action that leaves an unchanged packet to the network stack. Actions have XDP's values, and
/// [`skb::verdict`] translates them.
pub const PASS: u32 = xdp_action::XDP_PASS;
/// The action that sends a frame out of the uplink.
pub const TRANSMIT: u32 = xdp_action::XDP_TX;

/// Defines the XDP program and the TC program that run one function.
macro_rules! entry_points {
    ($(#[$doc:meta])* $xdp:ident, $tc:ident => $logic:ident) => {
        // Inlining is forced: the compiler would call a large function, which costs every packet as
        // much as ten lookups.
        $(#[$doc])*
        #[aya_ebpf::macros::xdp(frags)]
        #[inline(always)]
        pub fn $xdp(ctx: aya_ebpf::programs::XdpContext) -> u32 {
            use $crate::uplink::frame::xdp::{XdpFrame, verdict};
            verdict($logic(&mut XdpFrame::new(&ctx)))
        }

        $(#[$doc])*
        #[aya_ebpf::macros::classifier]
        #[inline(always)]
        pub fn $tc(ctx: aya_ebpf::programs::TcContext) -> i32 {
            use $crate::uplink::frame::skb::{SkbFrame, verdict};
            verdict(&ctx, $logic(&mut SkbFrame::new(&ctx)))
        }
    };
}
pub(crate) use entry_points;

/// An arriving packet, from its Ethernet header on.
///
/// The methods whose default does nothing concern offloads and further interfaces, which only TC has.
pub trait Frame: Bytes + Sized {
    type Context: EbpfContext;

    /// The program's context, for helpers that need it.
    fn ctx(&self) -> &Self::Context;

    /// The same frame, of which the compiler remembers nothing.
    fn opaque(&self) -> Self;

    /// Returns only if that program is not loaded.
    fn try_tail_call(&self, program: u32);

    /// Whether the packet comes from the node's own WireGuard device.
    fn was_decrypted(&self) -> bool;

    /// Whether another node can answer the client directly. It cannot be expected to reach the
    /// clients of another interface than the uplink.
    #[inline(always)]
    fn allows_dsr(&self, _uplink: &Uplink) -> bool {
        true
    }

    /// Whether the IP packet, or each segment of a merged one, is longer than `mtu`.
    fn exceeds(&self, total_len: u32, mtu: u32) -> bool;

    // Access and length.

    /// Makes the headers inside a tunnel accessible. A tail call does that for all headers.
    #[inline(always)]
    fn pull_inner_headers(&self) {}

    /// The first `N` bytes in place, so that several changes need only one bounds check.
    fn first<const N: usize>(&mut self) -> Option<&mut [u8; N]>;

    /// Truncates the frame to `len` bytes. A shorter frame stays as it is.
    fn truncate(&mut self, len: usize) -> Option<()>;

    /// Truncates the frame to `len` bytes, or lengthens it. If that fails, it stays as it is.
    fn resize(&mut self, len: usize) -> Option<()>;

    /// Makes room for the tunnel's headers in front of the frame.
    fn push_tunnel(&mut self) -> Option<()>;

    /// Leaves the frame that is inside the tunnel's headers.
    fn pop_tunnel(&mut self) -> Option<()>;

    /// Removes the first `len` bytes. What takes the place of the Ethernet header is undefined.
    fn pop(&mut self, len: usize) -> Option<()>;

    /// Makes room for `headers` bytes in front of the frame, and truncates the result to `len`.
    fn make_room_for_error(&mut self, headers: usize, len: usize) -> Option<()>;

    /// Sets the VLAN in which the frame leaves. Zero stands for none.
    fn set_tag(&mut self, tag: u32) -> Result<(), Reason>;

    // Checksums. The rewrites of `packet` take them for complete, and know nothing of the card's.

    /// Must follow every write to the checksum of TCP or UDP, in case it is yet to be completed.
    #[inline(always)]
    fn repair_checksum(&mut self, _proto: u8) -> Result<(), Reason> {
        Ok(())
    }

    /// As [`Self::repair_checksum`], for a transport header at this offset from the IPv6 header.
    #[inline(always)]
    fn repair_checksum_v6(&mut self, _transport_at: usize, _proto: u8) -> Result<(), Reason> {
        Ok(())
    }

    /// Updates the sum over the whole packet that some cards provide (`CHECKSUM_COMPLETE`). If it
    /// is wrong for a packet that ends on this machine, the kernel logs a fault of the card.
    #[inline(always)]
    fn update_received_sum(&mut self, _change: Checksum) {}

    /// The slow alternative to [`Self::update_received_sum`], for rare packets.
    #[inline(always)]
    fn discard_received_sum(&mut self) {}

    /// Rewrites the addresses and ports of an IPv4 packet, and decrements its TTL.
    #[inline(always)]
    fn translate(&mut self, ip: &Ipv4, l4: &Transport, to: &Rewrite) -> Result<(), Reason> {
        packet::rewrite(self, L3, ip, l4, to).ok_or(Reason::Truncated)?;
        self.on_translated(ip, l4, to)
    }

    /// The second half of [`Self::translate`].
    #[inline(always)]
    fn on_translated(&mut self, ip: &Ipv4, l4: &Transport, to: &Rewrite) -> Result<(), Reason> {
        // Two checksums have made up for the new addresses, so the sum has moved the opposite way.
        self.update_received_sum(Checksum::unchanged().replace32(to.src, ip.src).replace32(to.dst, ip.dst));
        self.repair_checksum(l4.proto)
    }

    /// Decrements the hop limit, which the caller has checked.
    #[inline(always)]
    fn decrement_hop_limit(&mut self, ip: &Ipv6) -> Result<(), Reason> {
        self.update_received_sum(Checksum::unchanged().replace16(Be16::new(1), Be16::new(0)));
        ipv6::decrement_hop_limit(self, L3, ip).ok_or(Reason::Truncated)
    }

    /// Asks the kernel's forwarding table, and returns one of `BPF_FIB_LKUP_RET_*`.
    fn lookup_route(&self, fib: &mut FibLookup, flags: u32) -> u32;

    // The ways out. Each returns the program's action.

    /// Sends the frame out of the interface and the VLAN that it came from.
    fn send_back(&mut self) -> Result<u32, Reason>;

    /// As [`Self::send_back`], for a frame that still has its sender's MAC addresses.
    #[inline(always)]
    fn reflect(&mut self) -> Result<u32, Reason> {
        swap_macs(self).ok_or(Reason::Truncated)?;
        self.send_back()
    }

    /// Sends the frame into an allocation, past the programs at the host side of its veth.
    fn send_to_veth(&mut self, ifindex: u32) -> Result<u32, Reason>;

    /// Gives the node's own stack a packet that was translated or decapsulated.
    fn send_to_stack(&mut self) -> u32;

    fn send_to_wireguard(&mut self) -> Result<u32, Reason>;

    /// Sends the packet to a next hop at this interface whose MAC address is not known yet.
    fn send_unresolved(&mut self, ifindex: u32) -> Result<u32, Reason>;

    /// Sends a reply out of the further interface that has its source address, if there is one.
    #[inline(always)]
    fn send_by_port_interface(&mut self, _src: Ip6, _dst: Ip6, _uplink: &Uplink) -> Option<u32> {
        None
    }
}

/// Stores the state and tail-calls a program. Nothing can overwrite the state in between, because a
/// chain of programs runs to completion on one CPU.
#[inline(always)]
pub fn tail_call_with(frame: &impl Frame, program: u32, state: &TailCallState) -> Result<u32, Reason> {
    let slot = TAIL_CALL_STATE.get_ptr_mut(0).ok_or(Reason::ProgramMissing)?;
    // SAFETY: the pointer comes from a checked lookup, and no other CPU uses this value.
    unsafe { *slot = *state };
    tail_call(frame, program)
}

/// Tail-calls a program with the current tail call state. It returns only if that program is not
/// loaded.
#[inline(always)]
pub fn tail_call(frame: &impl Frame, program: u32) -> Result<u32, Reason> {
    frame.try_tail_call(program);
    Err(Reason::ProgramMissing)
}
