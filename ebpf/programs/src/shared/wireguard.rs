//! The interfaces through which tunnelled frames pass if the node uses WireGuard. Otherwise their
//! indices are zero, which the verifier knows at load time, so it removes the code for them.
//!
//! XDP can neither send into a WireGuard device nor run on one, so a veth pair lies in between. Its
//! XDP end has the uplink's program, and [`crate::tc`] has the programs that connect the rest.
//!
//! ```text
//! xdp_uplink ─ tunnelled ─> XDP end ═ TC end ─> WireGuard device <─ tunnelled ─ tc_veth, tc_uplink
//!
//! WireGuard device ─> TC end ═ XDP end: xdp_uplink ─┬─ redirected ─> an allocation
//!                                                   ├─ transmitted ─> TC end ─> the uplink's egress
//!                                                   └─ passed ─> the uplink's ingress
//! ```
//!
//! In TC mode, the logic runs at the WireGuard device itself, and the pair is idle.

// The indices of the three interfaces in the picture, set by the loader.
#[unsafe(no_mangle)]
static WIREGUARD_DEVICE: u32 = 0;
#[unsafe(no_mangle)]
static WIREGUARD_TC_END: u32 = 0;
#[unsafe(no_mangle)]
static WIREGUARD_XDP_END: u32 = 0;

/// The destination MAC address of frames that XDP has tunnelled. Their headers alone do not tell: a
/// service's reply to a forged client can look the same.
pub const ENCRYPT_MAC: [u8; 6] = *b"\x02meshE";

#[inline(always)]
pub fn is_enabled() -> bool {
    device() != 0
}

#[inline(always)]
pub fn device() -> u32 {
    read(&WIREGUARD_DEVICE)
}

#[inline(always)]
pub fn tc_end() -> u32 {
    read(&WIREGUARD_TC_END)
}

#[inline(always)]
pub fn xdp_end() -> u32 {
    read(&WIREGUARD_XDP_END)
}

#[inline(always)]
fn read(global: &'static u32) -> u32 {
    // SAFETY: the pointer is to a static, which only the loader writes.
    unsafe { core::ptr::read_volatile(global) }
}
