//! Socket load balancing for IPv6 sockets. They reach a service at its overlay IPv6 address, or at
//! its IPv4-mapped address (RFC 4291, section 2.5.5.2). In the second case the connection stays an
//! IPv4 connection.

use crate::{
    shared::{
        external_addrs,
        maps::{BLOCKS, UPLINK},
        snat::external_backend_or,
    },
    sock::{
        docker_dns, mesh,
        socket_lb::{
            ALLOW, LOCALHOST, LOCALHOST_V6, SockAddr, node_address, on_connect, on_getpeername, on_recvmsg, on_sendmsg,
        },
    },
};
use abi::{Be16, Be32, Ip6, block_of, is_surrogate};
use aya_ebpf::{macros::cgroup_sock_addr, programs::SockAddrContext};

/// The context of an IPv6 socket.
struct Inet6;

impl SockAddr for Inet6 {
    #[inline(always)]
    fn destination(ctx: &SockAddrContext) -> Option<(Be32, Be16)> {
        let address = address(ctx);
        let addr = if address == LOCALHOST_V6 { LOCALHOST } else { address.embedded_ipv4() };
        let is_known = address.has_same_prefix(Ip6::MAPPED)
            || is_overlay_address(address)
            || (address == LOCALHOST_V6 && !overlay_prefix().is_zero());
        is_known.then_some((addr, port(ctx)))
    }

    #[inline(always)]
    fn source(ctx: &SockAddrContext) -> Option<(Be32, Be16)> {
        Self::destination(ctx).or_else(|| {
            // An external IPv6 backend is known by its surrogate, which another address may share.
            let surrogate = address(ctx).surrogate();
            (external_backend_or(surrogate, Ip6::MAPPED) == address(ctx)).then(|| (surrogate, port(ctx)))
        })
    }

    #[inline(always)]
    fn judged_destination(ctx: &SockAddrContext) -> Option<(Be32, Be16)> {
        Some(Self::destination(ctx).unwrap_or_else(|| (address(ctx).surrogate(), port(ctx))))
    }

    #[inline(always)]
    fn external_destination(ctx: &SockAddrContext) -> Option<(Be32, Be16)> {
        let surrogate = address(ctx).surrogate();
        (external_addrs::lookup(surrogate) == Some(address(ctx))).then(|| (surrogate, port(ctx)))
    }

    /// Keeps the first 96 bits, so that the new address has the same form as the old one: overlay
    /// or IPv4-mapped. Only an external backend and the node's further addresses have their own.
    #[inline(always)]
    fn set(ctx: &SockAddrContext, addr: Be32, port: Be16) {
        let replacement = match address(ctx) {
            mapped if mapped.has_same_prefix(Ip6::MAPPED) => mapped.map_ipv4(addr),
            _ if addr == LOCALHOST => LOCALHOST_V6,
            _ if is_surrogate(addr) => {
                external_backend_or(addr, external_addrs::lookup_or(addr, overlay_prefix().map_ipv4(addr)))
            }
            _ => overlay_prefix().map_ipv4(addr),
        };
        // SAFETY: the fields are writable for this program type, word by word.
        unsafe {
            put_words(&raw mut (*ctx.sock_addr).user_ip6, replacement);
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
    // SAFETY: this program type may read these bytes of its context; the port is the low half, in
    // network order.
    Be16::from_raw(unsafe { (*ctx.sock_addr).user_port } as u16)
}

#[inline(always)]
fn address(ctx: &SockAddrContext) -> Ip6 {
    // SAFETY: this program type may read these bytes of its context, word by word.
    let [a, b, c, d] = unsafe { (*ctx.sock_addr).user_ip6 };
    Ip6 { high: a as u64 | (b as u64) << 32, low: c as u64 | (d as u64) << 32 }
}

#[inline(always)]
fn is_overlay_address(address: Ip6) -> bool {
    let prefix = overlay_prefix();
    !prefix.is_zero() && address.has_same_prefix(prefix)
}

/// The overlay's IPv6 prefix. Zero if it has none.
#[inline(always)]
fn overlay_prefix() -> Ip6 {
    UPLINK.get(0).map_or(Ip6 { high: 0, low: 0 }, |uplink| uplink.ipv6_prefix)
}

/// Runs when an IPv6 socket connects.
#[cgroup_sock_addr(connect6)]
pub fn connect6(ctx: SockAddrContext) -> i32 {
    if docker_dns::redirect::<Inet6>(&ctx) {
        return ALLOW;
    }
    if mesh::connect::applies(&ctx) { mesh::connect::on_connect::<Inet6>(&ctx) } else { on_connect::<Inet6>(&ctx) }
}

/// Runs when an IPv6 UDP socket sends to an explicit address.
#[cgroup_sock_addr(sendmsg6)]
pub fn sendmsg6(ctx: SockAddrContext) -> i32 {
    set_node_source(&ctx);
    on_sendmsg::<Inet6>(&ctx)
}

/// Sets the source address of datagrams from the node's own instances to allocations, as for IPv4.
/// Here that includes other nodes' allocations, which know the instances by the same address.
#[inline(always)]
fn set_node_source(ctx: &SockAddrContext) {
    // SAFETY: the field is readable for this program type, word by word.
    let [a, b, c, d] = unsafe { (*ctx.sock_addr).msg_src_ip6 };
    let dst = address(ctx);
    if a | b | c | d == 0
        && is_overlay_address(dst)
        // SAFETY: only the entry's presence is checked.
        && unsafe { BLOCKS.get(block_of(dst.embedded_ipv4())) }.is_some()
        && let Some(own) = node_address(ctx)
    {
        let own = overlay_prefix().map_ipv4(own);
        // SAFETY: the field is writable for this program type, word by word.
        unsafe { put_words(&raw mut (*ctx.sock_addr).msg_src_ip6, own) };
    }
}

/// Writes an IPv6 address to the context.
///
/// # Safety
/// `words` is a field of the program's context, which is written word by word.
#[inline(always)]
unsafe fn put_words(words: *mut [u32; 4], address: Ip6) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        (&raw mut (*words)[0]).write_volatile(address.high as u32);
        (&raw mut (*words)[1]).write_volatile((address.high >> 32) as u32);
        (&raw mut (*words)[2]).write_volatile(address.low as u32);
        (&raw mut (*words)[3]).write_volatile((address.low >> 32) as u32);
    }
}

/// Runs when an IPv6 UDP socket asks for the sender of a datagram.
#[cgroup_sock_addr(recvmsg6)]
pub fn recvmsg6(ctx: SockAddrContext) -> i32 {
    on_recvmsg::<Inet6>(&ctx);
    ALLOW
}

/// Runs when an IPv6 socket asks for its peer.
#[cgroup_sock_addr(getpeername6)]
pub fn getpeername6(ctx: SockAddrContext) -> i32 {
    on_getpeername::<Inet6>(&ctx);
    ALLOW
}

/// Runs when an IPv6 socket asks for its own address.
#[cgroup_sock_addr(getsockname6)]
pub fn getsockname6(ctx: SockAddrContext) -> i32 {
    mesh::redirect::on_getsockname::<Inet6>(&ctx);
    ALLOW
}
