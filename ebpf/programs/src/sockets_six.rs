//! Socket hooks for IPv6 sockets. They dial a service by its twin (the IPv6 counterpart of its IPv4 address),
//! or by its IPv4-mapped address (RFC 4291, section 2.5.5.2); the latter stays an IPv4 connection.

use abi::{Be16, Be32, Ip6, block_of, is_surrogate};
use aya_ebpf::{macros::cgroup_sock_addr, programs::SockAddrContext};

use crate::{
    maps::{BLOCKS, UPLINK},
    nat_six::outsider_or,
    sockets::{ALLOW, LOCALHOST, Names, dial, hear, node, send, show_dialled},
};

const LOCALHOST_SIX: Ip6 = Ip6::from_bytes([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);

struct Six;

impl Names for Six {
    #[inline(always)]
    fn named(ctx: &SockAddrContext) -> Option<(Be32, Be16)> {
        let address = address(ctx);
        let addr = if address == LOCALHOST_SIX { LOCALHOST } else { address.embedded_ipv4() };
        let is_known = address.has_same_prefix(Ip6::MAPPED)
            || is_twin(address)
            || (address == LOCALHOST_SIX && !twins().is_zero());
        is_known.then_some((addr, port(ctx)))
    }

    #[inline(always)]
    fn heard(ctx: &SockAddrContext) -> Option<(Be32, Be16)> {
        Self::named(ctx).or_else(|| {
            let stand_in = address(ctx).surrogate();
            (outsider_or(stand_in, Ip6::MAPPED) == address(ctx)).then(|| (stand_in, port(ctx)))
        })
    }

    /// Keeps the first 96 bits, so the backend's address has the same form as the dialled one: twin or
    /// IPv4-mapped. A backend outside the mesh has its own address.
    #[inline(always)]
    fn name(ctx: &SockAddrContext, addr: Be32, port: Be16) {
        let named = match address(ctx) {
            mapped if mapped.has_same_prefix(Ip6::MAPPED) => mapped.map_ipv4(addr),
            _ if addr == LOCALHOST => LOCALHOST_SIX,
            _ if is_surrogate(addr) => outsider_or(addr, twins().map_ipv4(addr)),
            _ => twins().map_ipv4(addr),
        };
        // SAFETY: the fields are writable for this program type, word by word.
        unsafe {
            put_words(&raw mut (*ctx.sock_addr).user_ip6, named);
            (*ctx.sock_addr).user_port = port.raw() as u32;
        }
    }

    #[inline(always)]
    fn is_ipv6(ctx: &SockAddrContext) -> bool {
        !address(ctx).has_same_prefix(Ip6::MAPPED)
    }
}

#[inline(always)]
fn port(ctx: &SockAddrContext) -> Be16 {
    // SAFETY: readable for this program type; the port is the low half, in network order.
    Be16::from_raw(unsafe { (*ctx.sock_addr).user_port } as u16)
}

#[inline(always)]
fn address(ctx: &SockAddrContext) -> Ip6 {
    // SAFETY: readable for this program type, word by word.
    let [a, b, c, d] = unsafe { (*ctx.sock_addr).user_ip6 };
    Ip6 { high: a as u64 | (b as u64) << 32, low: c as u64 | (d as u64) << 32 }
}

#[inline(always)]
fn is_twin(address: Ip6) -> bool {
    let twins = twins();
    !twins.is_zero() && address.has_same_prefix(twins)
}

/// The prefix of all twins. Zero if the mesh has none.
#[inline(always)]
fn twins() -> Ip6 {
    UPLINK.get(0).map_or(Ip6 { high: 0, low: 0 }, |uplink| uplink.ipv6_prefix)
}

#[cgroup_sock_addr(connect6)]
pub fn connect6(ctx: SockAddrContext) -> i32 {
    dial::<Six>(&ctx)
}

#[cgroup_sock_addr(sendmsg6)]
pub fn sendmsg6(ctx: SockAddrContext) -> i32 {
    speak_as_node(&ctx);
    send::<Six>(&ctx)
}

/// As for IPv4, and towards other nodes' allocations as well: they know the node's own instances by the same address.
#[inline(always)]
fn speak_as_node(ctx: &SockAddrContext) {
    // SAFETY: the field is readable for this program type, word by word.
    let [a, b, c, d] = unsafe { (*ctx.sock_addr).msg_src_ip6 };
    let dst = address(ctx);
    if a | b | c | d == 0
        && is_twin(dst)
        // SAFETY: only whether it is there is asked.
        && unsafe { BLOCKS.get(block_of(dst.embedded_ipv4())) }.is_some()
        && let Some(own) = node(ctx)
    {
        let own = twins().map_ipv4(own);
        // SAFETY: the field is writable for this program type, word by word.
        unsafe { put_words(&raw mut (*ctx.sock_addr).msg_src_ip6, own) };
    }
}

/// # Safety
/// `words` is a field of the program's context, which is written word by word.
#[inline(always)]
unsafe fn put_words(words: *mut [u32; 4], address: Ip6) {
    // SAFETY: the caller's.
    unsafe {
        (&raw mut (*words)[0]).write_volatile(address.high as u32);
        (&raw mut (*words)[1]).write_volatile((address.high >> 32) as u32);
        (&raw mut (*words)[2]).write_volatile(address.low as u32);
        (&raw mut (*words)[3]).write_volatile((address.low >> 32) as u32);
    }
}

#[cgroup_sock_addr(recvmsg6)]
pub fn recvmsg6(ctx: SockAddrContext) -> i32 {
    hear::<Six>(&ctx);
    ALLOW
}

#[cgroup_sock_addr(getpeername6)]
pub fn getpeername6(ctx: SockAddrContext) -> i32 {
    show_dialled::<Six>(&ctx);
    ALLOW
}
