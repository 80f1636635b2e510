//! The socket filter of the mesh proxy's listeners for redirected connections. It keeps each SYN
//! from the listener and passes it to the proxy, which sends it again once an instance has
//! accepted. So a program's `connect` succeeds only if it would without the mesh.
#![no_std]
#![no_main]

use abi::{
    barrier_var,
    mesh::{HELD_SYNS_BYTES, HeldSyn, RELEASED_PRIORITY},
};
use aya_ebpf::{
    EbpfContext,
    bindings::{__sk_buff, bpf_hdr_start_off::BPF_HDR_START_NET},
    btf_maps::RingBuf,
    helpers::{bpf_get_socket_cookie, bpf_skb_load_bytes, bpf_skb_load_bytes_relative},
    macros::{btf_map, socket_filter},
    programs::SkBuffContext,
};
use packet::{TCP, TCP_ACK, TCP_SYN};

#[btf_map(name = "held_syns")]
static HELD_SYNS: RingBuf<(), HELD_SYNS_BYTES> = RingBuf::new();

/// A socket filter returns how many of the packet's bytes the socket gets.
const PASS: i64 = u32::MAX as i64;
const DROP: i64 = 0;

/// Where a TCP header has its length, and then its flags.
const LENGTH_AT: usize = 12;

/// Accepted sockets inherit the filter, so it sees all their packets, too.
#[socket_filter]
pub fn hold_syn(ctx: SkBuffContext) -> i64 {
    // For a socket filter, the packet begins with its TCP header.
    let Ok([length, flags]) = ctx.load::<[u8; 2]>(LENGTH_AT) else { return PASS };
    // SAFETY: the field is readable for this program type.
    let priority = unsafe { (*ctx.as_ptr().cast::<__sk_buff>()).priority };
    if flags & (TCP_SYN | TCP_ACK) != TCP_SYN || priority == RELEASED_PRIORITY {
        return PASS;
    }
    // If this fails, the client retransmits, as it does when a backlog is full.
    let _ = report(&ctx, u32::from(length >> 4) * 4);
    DROP
}

#[inline(always)]
fn report(ctx: &SkBuffContext, tcp_len: u32) -> Option<()> {
    let mut syn = HeldSyn { listener: [0; 8], ip: [0; 40], tcp: [0; 64] };
    // The verifier has to see that the length is neither zero nor too large. The compiler would
    // check a range on a copy, from which the verifiers of Linux 6.1 and 6.12 learn nothing about
    // the original. So the length is computed from the value that was checked.
    let options_len = barrier_var(tcp_len.wrapping_sub(TCP as u32));
    if options_len > (syn.tcp.len() - TCP) as u32 {
        return None;
    }
    let tcp_len = TCP as u32 + options_len;
    let skb = ctx.as_ptr();
    // SAFETY: the helpers take this program type's context, and write within the arrays. While a
    // filter runs, the packet's socket is the one that is filtered.
    let failed = unsafe {
        syn.listener = bpf_get_socket_cookie(skb).to_ne_bytes();
        bpf_skb_load_bytes_relative(skb, 0, syn.ip.as_mut_ptr().cast(), syn.ip.len() as u32, BPF_HDR_START_NET)
            | bpf_skb_load_bytes(skb, 0, syn.tcp.as_mut_ptr().cast(), tcp_len)
    };
    if failed != 0 {
        return None;
    }
    HELD_SYNS.output_untyped::<HeldSyn>(&syn, 0).ok()
}

/// The kernel allows GPL-only helpers only to programs with a compatible license.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";

/// Nothing here panics, but the linker requires a handler.
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
