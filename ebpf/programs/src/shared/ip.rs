//! Address families, conversions of IPv6 addresses, and small helpers that XDP and TC programs both
//! need.

use crate::shared::maps::TAIL_CALL_STATE;
use abi::Ip6;
use aya_ebpf::helpers::bpf_redirect;
use packet::{Skip, Transport, ipv6::Ipv6};

pub const AF_INET: u8 = 2;
pub const AF_INET6: u8 = 10;

/// Makes the verifier forget how the transport header's offset was found, by passing it through a
/// map's memory. Otherwise it would explore all later code once for each possible number of
/// extension headers.
#[inline(always)]
pub fn launder_offset((mut ip, l4): (Ipv6, Transport)) -> Result<(Ipv6, Transport), Skip> {
    let scratch = TAIL_CALL_STATE.get_ptr_mut(0).ok_or(Skip::Truncated)?;
    // The mask gives the verifier a bound for the value that it no longer knows.
    // SAFETY: this is a per-CPU value; the field has no other use.
    unsafe {
        (&raw mut (*scratch).pad).write_volatile(ip.transport_at as u32);
        ip.transport_at = (&raw const (*scratch).pad).read_volatile() as u16 & 0xff;
    }
    Ok((ip, l4))
}

/// An IPv6 address as the four words in which the kernel's structures hold it.
#[inline(always)]
pub const fn to_words(address: Ip6) -> [u32; 4] {
    [address.high as u32, (address.high >> 32) as u32, address.low as u32, (address.low >> 32) as u32]
}

/// The inverse of [`to_words`].
#[inline(always)]
pub const fn from_words([a, b, c, d]: [u32; 4]) -> Ip6 {
    Ip6 { high: a as u64 | (b as u64) << 32, low: c as u64 | (d as u64) << 32 }
}

/// Redirects the packet to the egress of an interface. The program must return the result as its
/// verdict.
#[inline(always)]
pub fn redirect(ifindex: u32) -> u32 {
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_redirect(ifindex, 0) as u32 }
}

/// The argument of `bpf_fib_lookup`. The compiler fills it in words of 64 bits, which the verifier
/// wants aligned.
#[repr(align(8))]
pub struct RouteQuery(pub aya_ebpf::bindings::bpf_fib_lookup);

impl RouteQuery {
    #[inline(always)]
    pub const fn empty() -> Self {
        // SAFETY: the type has only integers and unions of them, so all zeroes is valid.
        unsafe { core::mem::zeroed() }
    }
}
