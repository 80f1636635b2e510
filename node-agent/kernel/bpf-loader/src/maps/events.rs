//! Selects the packets to report, and decodes the programs' events.

use std::{collections::BTreeSet, net::IpAddr};

use abi::{Be16, EventFilter, FlowEvent, Ip6, Reason};

/// The packets that the programs report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventSelector {
    pub client: Option<IpAddr>,
    /// The original destination port.
    pub port: Option<u16>,
    /// Report the first packet of each flow that reaches a backend.
    pub forwarded: bool,
    /// Also report one in this many of the flow's other packets; 0 for none.
    pub sample_rate: u32,
    pub reasons: BTreeSet<Reason>,
}

impl From<&EventSelector> for EventFilter {
    fn from(selector: &EventSelector) -> Self {
        let src = selector.client.map(|client| match client {
            IpAddr::V4(client) => client.to_ipv6_mapped().into(),
            IpAddr::V6(client) => client.into(),
        });
        let forwarded = if selector.forwarded { Self::FORWARDED } else { 0 };
        Self {
            src: src.unwrap_or_default(),
            dst_port: Be16::new(selector.port.unwrap_or(0)),
            pad: 0,
            sample_rate: selector.sample_rate,
            reasons: selector.reasons.iter().fold(forwarded, |bits, reason| bits | 1 << (*reason as u32)),
        }
    }
}

/// Decodes an event field by field, with the layout in `abi`.
pub(crate) fn event(bytes: &[u8; size_of::<FlowEvent>()]) -> FlowEvent {
    const { assert!(size_of::<FlowEvent>() == 48 && std::mem::offset_of!(FlowEvent, opens) == 38) };
    let part = |at: usize| bytes[at..at + 16].first_chunk().copied().unwrap_or_default();
    let pair = |at: usize| [bytes[at], bytes[at + 1]];
    let word = |at: usize| u32::from_ne_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
    FlowEvent {
        src: Ip6::from_bytes(part(0)),
        dst: Ip6::from_bytes(part(16)),
        src_port: Be16::from_bytes(pair(32)),
        dst_port: Be16::from_bytes(pair(34)),
        proto: bytes[36],
        flags: bytes[37],
        opens: u16::from_ne_bytes(pair(38)),
        reason: word(40),
        backend: word(44),
    }
}
