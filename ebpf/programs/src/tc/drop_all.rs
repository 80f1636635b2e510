//! Drops everything that arrives at the uplink while its XDP program is being replaced. The network
//! stack would reset connections that it does not know, whereas dropped packets are retransmitted.

use aya_ebpf::{bindings::TC_ACT_SHOT, macros::classifier, programs::TcContext};

/// Drops the packet.
#[classifier]
pub fn tc_drop_all(_: TcContext) -> i32 {
    TC_ACT_SHOT
}
