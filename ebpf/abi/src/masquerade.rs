//! The maps of the programs that masquerade allocations' traffic at the uplink.
//!
//! Flows are in one array, at the hash of the remote end plus the node's port. Choosing a free port is therefore choosing
//! a free slot, a reply finds its flow with one access, and flows expire in place, also while no agent runs.
//!
//! The maps are pinned and outlive the programs, so they need other names if a type here changes.

use crate::{PROTO_ICMP, PROTO_TCP, PROTO_UDP};

pub const OUTBOUND_PROGRAM: &str = "masquerade_out";
pub const INBOUND_PROGRAM: &str = "masquerade_in";
pub const SETTINGS: &str = "masq_settings";
pub const FLOWS: &str = "masq_flows";
pub const FRAGMENTS: &str = "masq_fragments";
pub const EXHAUSTED: &str = "masq_exhausted";

/// The firewall gives this mark to the packets that are to be masqueraded, and the programs give it to their replies. It
/// avoids the bits that Kubernetes, Tailscale and WireGuard's tools route by.
pub const MARK: u32 = 0x6d00_0000;

/// Slots for TCP, UDP and ICMP.
pub const CAPACITY: u32 = 1 << 18;
/// Further slots for other protocols. Their flows cannot change their port, so each fits into only one.
pub const FIXED_CAPACITY: u32 = 1 << 12;
pub const SLOTS: u32 = CAPACITY + FIXED_CAPACITY;

/// The ports that a new flow tries. The first is its own.
pub const CANDIDATES: u32 = 32;

/// An IPv6 address, or an IPv4 address that is mapped to one, in network byte order.
pub type Address = [u32; 4];

#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// The uplink's IPv4 and IPv6 address, or zeroes.
    pub addresses: [Address; 2],
    /// The seed and the range of ports decide where a flow is, so they stay as long as the table does.
    pub seed: u32,
    pub first_port: u32,
    pub port_count: u32,
    /// A bit for each port that new flows must not get.
    pub reserved: [u8; 8192],
}

#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Slot {
    pub remote: Address,
    /// The allocation's address, or the node's for one of its own flows.
    pub inside: Address,
    pub remote_port: u16,
    pub inside_port: u16,
    /// [`PROTO_ICMP`] also stands for ICMPv6.
    pub proto: u8,
    /// [`SEEN`], [`FINISHED`] and [`RESET`] for each direction. The directions may run on different CPUs.
    pub sent: u8,
    pub received: u8,
    pub pad: u8,
    /// The second of the last packet, or [`FREE`] or [`BEING_WRITTEN`].
    pub seen_s: u32,
    /// A bit for each candidate that a flow of the node itself has got because this slot was taken. It outlasts the
    /// slot's flow.
    pub displaced: u32,
}

pub const FREE: u32 = 0;
pub const BEING_WRITTEN: u32 = u32::MAX;

pub const SEEN: u8 = 1;
pub const FINISHED: u8 = 2;
pub const RESET: u8 = 4;

impl Slot {
    #[inline(always)]
    pub fn is_live(&self, now_s: u32) -> bool {
        self.seen_s != FREE && self.seen_s != BEING_WRITTEN && now_s <= self.seen_s.wrapping_add(self.timeout_s())
    }

    /// Whether both ends have sent something, and have not closed the flow. No new flow replaces such a one.
    #[inline(always)]
    pub fn is_established(&self) -> bool {
        self.received != 0 && (self.sent | self.received) & RESET == 0 && self.sent & self.received & FINISHED == 0
    }

    /// Close to the defaults of the kernel's connection tracking.
    #[inline(always)]
    fn timeout_s(&self) -> u32 {
        let either = self.sent | self.received;
        match self.proto {
            PROTO_TCP if !self.is_established() => 120,
            PROTO_TCP if either & FINISHED != 0 => 3600,
            PROTO_TCP => 5 * 86_400,
            PROTO_UDP if self.received != 0 && self.remote_port != 53 => 180,
            PROTO_UDP | PROTO_ICMP => 30,
            _ => 600,
        }
    }
}

// The sizes are the sums of the fields' sizes, so there is no padding.
const _: () = assert!(size_of::<Slot>() == 48 && size_of::<Settings>() == 44 + 8192);

// SAFETY: repr(C), every field is Pod, and there is no padding (asserted above).
#[cfg(feature = "user")]
#[expect(unsafe_code, reason = "aya::Pod is an unsafe trait")]
unsafe impl aya::Pod for Slot {}

// SAFETY: as above.
#[cfg(feature = "user")]
#[expect(unsafe_code, reason = "aya::Pod is an unsafe trait")]
unsafe impl aya::Pod for Settings {}
