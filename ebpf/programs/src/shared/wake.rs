//! Asks the agent to wake a service that was scaled to zero.

use crate::shared::{lookup, maps::WAKE_REQUESTS, telemetry::edges};
use abi::{Be16, Be32, TrafficKey, VIP_WAKES, VipKey};
use aya_ebpf::bindings::BPF_NOEXIST;

static ZERO: u32 = 0;

/// Records a caller that waits. `key` names it and the service.
#[expect(clippy::needless_borrows_for_generic_args, reason = "a copy would take space on the stack")]
#[inline(always)]
pub fn request(key: &TrafficKey) {
    // A lookup takes no lock, which matters in a flood.
    if WAKE_REQUESTS.get_ptr(key).is_none() {
        let _ = WAKE_REQUESTS.insert(key, &ZERO, BPF_NOEXIST as u64);
    }
}

/// Records the sender of a flow's first packet, if the frontend's service scales to zero. Returns
/// whether it does.
#[inline(always)]
pub fn request_for_packet(client: Be32, original_dst: &VipKey) -> bool {
    let Some(vip) = lookup::frontend(original_dst).filter(|vip| vip.flags & VIP_WAKES != 0) else { return false };
    request(&edges::from_client(edges::target(original_dst, Some(vip), Be32::default(), Be16::default()), client));
    true
}
