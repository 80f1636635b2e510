//! Names and sizes of the programs and maps that enforce egress policies.
//!
//! Those programs are an object of their own, which is loaded once for each allocation with a policy. So no allocation
//! can evict another's entries. Only the rules, the last denials and the counters are shared with the data path.

use crate::{Be16, Be32, EgressKey};

/// TC ingress at the host side of the allocation's veth, where no task can remove it.
pub const OUTBOUND_PROGRAM: &str = "egress_outbound";
/// TC ingress at the allocation's own interface. Frames that XDP redirects pass no hook of the host side.
pub const INBOUND_PROGRAM: &str = "egress_inbound";

/// `family -> EgressKey` with the allocation's own address of that family.
pub const ADDRESSES: &str = "egress_addrs";
/// `EgressKey -> expiry` in seconds of uptime: addresses that the resolver has answered for listed names.
pub const GRANTS: &str = "egress_grants";
/// Established TCP connections.
pub const CONNECTIONS: &str = "egress_conns";
/// All other flows, so that a flood of them evicts no established connection.
pub const FLOWS: &str = "egress_flows";

pub const GRANTS_MAX: usize = 4_096;
pub const CONNECTIONS_MAX: usize = 32_768;
pub const FLOWS_MAX: usize = 16_384;
/// How long an entry of [`FLOWS`] lasts without a packet. TCP's longest retransmission timeout is 120 s.
pub const FLOW_IDLE_S_MAX: u32 = 180;

pub const FAMILY_IPV4: u16 = 0;
pub const FAMILY_IPV6: u16 = 1;

/// The value of the entry that says that an allocation has a policy, and so matches all that no rule does.
pub const DENY: u32 = 0;
pub const ALLOW: u32 = 1;

impl EgressKey {
    /// Length in bits of a key with only the source.
    pub const SOURCE_BITS: u32 = 32;
    /// Length in bits of a key without the address.
    pub const PORT_BITS: u32 = 64;
    /// Length in bits of a whole key.
    pub const BITS: u32 = 192;

    #[inline(always)]
    pub const fn ipv4(source: Be32, addr: Be32, port: Be16) -> Self {
        let zero = Be32::new(0);
        Self { source, port, family: FAMILY_IPV4, addr: [addr, zero, zero, zero] }
    }

    /// The key of rules for every port and protocol of the same address.
    #[inline(always)]
    pub const fn any_port(self) -> Self {
        Self { port: Be16::new(0), ..self }
    }
}
