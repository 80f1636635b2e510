//! Moves HTTP keep-alive connections off an instance between two requests, by rewriting a response
//! so that the client closes the connection after it. `packet::http` says how.
//!
//! The programs are attached to the interfaces of instances that declare HTTP, where packets have
//! the instance's own address whatever way they take. Other ports get one lookup.
#![no_std]
#![no_main]
#![feature(core_intrinsics)]
#![expect(internal_features, reason = "compare-and-exchange is only available as an intrinsic")]

use abi::http::{
    CONNECTIONS_PER_CPU, Connection, ConnectionKey, Counters, LISTENERS_MAX, Listener, ListenerKey, REQUEST_INDEX,
    RESPONSE_INDEX,
};
use abi::{Be16, Be32, PROTO_TCP, barrier_var, barrier_var_u64};
use aya_ebpf::{
    bindings::{BPF_ANY, BPF_F_NO_PREALLOC, TC_ACT_SHOT, TC_ACT_UNSPEC},
    btf_maps::{HashMap, LruHashMap, PerCpuHashMap, ProgramArray},
    helpers::{bpf_ktime_get_coarse_ns, bpf_skb_load_bytes},
    macros::{btf_map, classifier},
    programs::TcContext,
};
use core::intrinsics::{AtomicOrdering, atomic_cxchg};
use core::mem::MaybeUninit;
use packet::http::{self, Overwrite, PATCH_LEN_MAX, PATCH_TEXT, Payload, Verdict, Window};
use packet::{ETHERNET, IPV4, TCP, TCP_FIN, TCP_RST, TCP_SYN};

const NO_PREALLOC: usize = BPF_F_NO_PREALLOC as usize;

#[btf_map(name = "http_listeners")]
static LISTENERS: HashMap<ListenerKey, Listener, LISTENERS_MAX, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "http_counters")]
static COUNTERS: PerCpuHashMap<ListenerKey, Counters, LISTENERS_MAX, NO_PREALLOC> = PerCpuHashMap::new();
#[btf_map(name = "http_connections")]
static CONNECTIONS: LruHashMap<ConnectionKey, Connection, CONNECTIONS_PER_CPU> = LruHashMap::new();
#[btf_map(name = "http_programs")]
static PROGRAMS: ProgramArray<2> = ProgramArray::new();

const ETHER_TYPE_IPV4: u32 = 0x0800_u16.to_be() as u32;
const ETHER_TYPE_IPV6: u32 = 0x86dd_u16.to_be() as u32;
const IPV6: usize = 40;
const TCP_CHECKSUM_AT: usize = 16;
/// Attempts to take a connection's lock. They last longer than another CPU normally holds it.
const LOCK_ATTEMPTS: u32 = 400;

/// Follows the requests that an instance receives, and withholds those that come after the last one.
#[classifier]
pub fn http_request(ctx: TcContext) -> i32 {
    try_http_request(&ctx).unwrap_or(TC_ACT_UNSPEC)
}

/// Follows the responses that an instance sends, and rewrites the one after which its connection is
/// to close.
#[classifier]
pub fn http_response(ctx: TcContext) -> i32 {
    try_http_response(&ctx).unwrap_or(TC_ACT_UNSPEC)
}

/// `None` lets the packet pass.
#[inline(always)]
fn try_http_request(ctx: &TcContext) -> Option<i32> {
    let segment = Segment::parse(ctx)?;
    // Plain acknowledgements say nothing.
    if segment.len == 0 && segment.flags & (TCP_SYN | TCP_RST) == 0 {
        return None;
    }
    let key = key_of(segment.dst, segment.src);
    let listener = listener(&key.listener)?;
    // An entry of an earlier listener at this port has missed segments.
    let known = connection(&key).filter(|known| known.listener == listener.id);

    if segment.flags & TCP_SYN != 0 {
        let is_repeated = known.is_some_and(|known| known.syn_seq == segment.seq);
        if !is_repeated {
            let _ = CONNECTIONS.insert(key, http::open(listener.id, now_s(), segment.seq), BPF_ANY.into());
        }
        return None;
    }
    if segment.flags & TCP_RST != 0 {
        forget(&key, known?);
        return None;
    }
    let Some(connection) = known else {
        // The handshake was missed. The entry is for counting the connection once.
        let mut missed = http::open(listener.id, now_s(), segment.seq);
        http::give_up(&mut missed);
        let _ = CONNECTIONS.insert(key, missed, BPF_ANY.into());
        return None;
    };

    let counters = counters(&key.listener)?;
    if !lock(connection) {
        return Some(TC_ACT_SHOT);
    }
    let verdict = http::on_client_segment(connection, &segment.header(), &segment, counters);
    unlock(connection);
    match verdict {
        Verdict::Pass => None,
        Verdict::Withhold => Some(TC_ACT_SHOT),
        Verdict::Unfinished => {
            read_on(ctx, connection, REQUEST_INDEX);
            None
        }
    }
}

/// `None` lets the packet pass.
#[inline(always)]
fn try_http_response(ctx: &TcContext) -> Option<i32> {
    let segment = Segment::parse(ctx)?;
    if segment.len == 0 && segment.flags & (TCP_SYN | TCP_FIN | TCP_RST) == 0 {
        return None;
    }
    let key = key_of(segment.src, segment.dst);
    let listener = listener(&key.listener)?;
    let connection = connection(&key).filter(|known| known.listener == listener.id)?;
    let counters = counters(&key.listener)?;

    if !lock(connection) {
        return Some(TC_ACT_SHOT);
    }
    let mut verdict = Verdict::Pass;
    if segment.flags & TCP_SYN != 0 {
        http::on_syn_ack(connection, segment.seq);
    } else if segment.len != 0 {
        verdict = http::on_instance_segment(connection, &segment.header(), &segment, is_to_close, listener, counters);
    }
    unlock(connection);
    if verdict == Verdict::Unfinished {
        read_on(ctx, connection, RESPONSE_INDEX);
    }

    // Apply the patch, also to a retransmission. It is read back from the map, so that the verifier
    // knows nothing of how it was found and checks the rest only once.
    // SAFETY: the pointer comes from a reference.
    let patch = unsafe { core::ptr::read_volatile(&connection.patch) };
    if segment.flags & (TCP_FIN | TCP_RST) != 0 {
        forget(&key, connection);
    }
    let overwrite = http::patch_in(patch, segment.seq, segment.len)?;
    // A segment without the patch would leave the client waiting for withheld requests.
    segment.overwrite(overwrite).is_none().then_some(TC_ACT_SHOT)
}

/// Runs this program again on the same packet. That returns only after 32 calls, and then the rest
/// of the segment stays unread.
#[inline(always)]
fn read_on(ctx: &TcContext, connection: &mut Connection, index: u32) {
    // SAFETY: nothing has to be dropped, and the lock is not held.
    unsafe { PROGRAMS.tail_call(ctx, index) };
    // This needs no lock: with an unread rest, no response is patched anyway.
    http::give_up(connection);
}

/// Removes a connection that ends. One that was patched stays, for retransmissions.
#[inline(always)]
fn forget(key: &ConnectionKey, connection: &Connection) {
    if connection.is_closing == 0 {
        let _ = CONNECTIONS.remove(key);
    }
}

/// Returns whether the lock was taken. Otherwise the segment has to be dropped, and TCP sends it
/// again. The kernel's spin locks would not do, because they allow no calls of helpers.
#[inline(always)]
fn lock(connection: &mut Connection) -> bool {
    (0..LOCK_ATTEMPTS).any(|_| exchange(&mut connection.lock, 0, 1))
}

#[inline(always)]
fn unlock(connection: &mut Connection) {
    exchange(&mut connection.lock, 1, 0);
}

/// Atomically replaces `old` by `new`, ordered with all other accesses. Returns false if the word
/// was not `old`.
#[inline(always)]
fn exchange(word: &mut u64, old: u64, new: u64) -> bool {
    // SAFETY: the pointer comes from a reference.
    unsafe { atomic_cxchg::<u64, { AtomicOrdering::SeqCst }, { AtomicOrdering::SeqCst }>(word, old, new).1 }
}

/// Whether the connection should leave this instance: all must, the instance has more than its
/// share, or this one is too old. Responses on other CPUs may use up the same surplus, which closes
/// a few connections more.
#[inline(always)]
fn is_to_close(listener: &Listener, connection: &Connection) -> bool {
    let is_old = || listener.age_s_max != 0 && now_s().wrapping_sub(connection.since_s) > listener.age_s_max;
    listener.close_all | listener.surplus != 0 || is_old()
}

/// One end of a connection. An IPv4 address is in the last word.
#[derive(Clone, Copy)]
struct End {
    addr: [Be32; 4],
    port: Be16,
}

#[inline(always)]
fn key_of(instance: End, client: End) -> ConnectionKey {
    let listener = ListenerKey { addr: instance.addr[3], port: instance.port, pad: 0 };
    ConnectionKey { listener, client: client.addr, client_port: client.port, pad: 0, more_pad: 0 }
}

/// A TCP segment. Its payload stays in the packet and is read on demand.
struct Segment<'a> {
    ctx: &'a TcContext,
    src: End,
    dst: End,
    seq: u32,
    ack: u32,
    flags: u8,
    tcp_at: u32,
    payload_at: u32,
    /// Length of the payload.
    len: u32,
}

impl<'a> Segment<'a> {
    /// `None` for anything but TCP, for IPv4 fragments, and behind IPv6 extension headers.
    #[inline(always)]
    fn parse(ctx: &'a TcContext) -> Option<Self> {
        // Read the IP header.
        let zero = Be32::new(0);
        let (src, dst, header_len, total_len) = match ctx.skb.protocol() {
            ETHER_TYPE_IPV4 => {
                let ip: [Be32; IPV4 / 4] = words(ctx, ETHERNET as u32)?;
                let is_fragment = ip[1].get() & 0x3fff != 0;
                if ip[2].to_bytes()[1] != PROTO_TCP || is_fragment {
                    return None;
                }
                let header_len = (ip[0].get() >> 24 & 0xf) * 4;
                ([zero, zero, zero, ip[3]], [zero, zero, zero, ip[4]], header_len, ip[0].get() & 0xffff)
            }
            ETHER_TYPE_IPV6 => {
                let ip: [Be32; IPV6 / 4] = words(ctx, ETHERNET as u32)?;
                if ip[1].to_bytes()[2] != PROTO_TCP {
                    return None;
                }
                let total_len = IPV6 as u32 + (ip[1].get() >> 16);
                ([ip[2], ip[3], ip[4], ip[5]], [ip[6], ip[7], ip[8], ip[9]], IPV6 as u32, total_len)
            }
            _ => return None,
        };

        // Read the TCP header.
        let tcp_at = ETHERNET as u32 + header_len;
        let tcp: [Be32; TCP / 4] = words(ctx, tcp_at)?;
        let [a, b, c, d] = tcp[0].to_bytes();
        let payload_at = tcp_at + (tcp[3].get() >> 28) * 4;
        // Short frames are padded, and the headers of packets above 64 KiB have no length.
        let end = if total_len > header_len { ETHERNET as u32 + total_len } else { ctx.len() };
        Some(Self {
            ctx,
            src: End { addr: src, port: Be16::from_bytes([a, b]) },
            dst: End { addr: dst, port: Be16::from_bytes([c, d]) },
            seq: tcp[1].get(),
            ack: tcp[2].get(),
            flags: tcp[3].to_bytes()[1],
            tcp_at,
            payload_at,
            len: end.checked_sub(payload_at)?,
        })
    }

    #[inline(always)]
    fn header(&self) -> http::Segment {
        http::Segment { seq: self.seq, ack: self.ack, len: self.len }
    }

    /// Writes the patch into the payload, byte by byte, and updates the checksum. The kernel first
    /// unshares the bytes from the socket's own copy.
    #[inline(always)]
    fn overwrite(&self, patch: Overwrite) -> Option<()> {
        // Once this has succeeded, the writes cannot fail half-way.
        self.ctx.pull_data(self.payload_at + patch.offset + patch.len as u32).ok()?;
        for index in 0..PATCH_LEN_MAX {
            // The barrier keeps the constant bound of the loop, by which the verifier sees that it
            // ends.
            if barrier_var(index) >= patch.len as u32 {
                break;
            }
            let at = self.payload_at + patch.offset + index;
            let old: u8 = self.ctx.load(at as usize).ok()?;
            let new = PATCH_TEXT[barrier_var(patch.from as u32 + index) as usize % PATCH_TEXT.len()];
            self.ctx.store(at as usize, &new, 0).ok()?;
            // The byte's place in its 16-bit word of the checksum.
            let shift = barrier_var(at & 1) * 8;
            let checksum_at = self.tcp_at as usize + TCP_CHECKSUM_AT;
            self.ctx.l4_csum_replace(checksum_at, (old as u64) << shift, (new as u64) << shift, 2).ok()?;
        }
        Some(())
    }
}

/// Copies `N` words of the packet. Each is read back on its own, because the compiler would merge
/// neighbours into misaligned reads of the stack, which the verifier rejects.
#[inline(always)]
fn words<const N: usize>(ctx: &TcContext, at: u32) -> Option<[Be32; N]> {
    let mut buffer = MaybeUninit::<[Be32; N]>::uninit();
    // SAFETY: the context is the one the program was called with, and the length is that of the
    // buffer.
    let result = unsafe { bpf_skb_load_bytes(ctx.skb.skb.cast(), at, buffer.as_mut_ptr().cast(), 4 * N as u32) };
    // SAFETY: the helper has filled the buffer, and the index is within it.
    let word = |index| unsafe { buffer.as_ptr().cast::<Be32>().add(index).read_volatile() };
    (result == 0).then(|| core::array::from_fn(word))
}

impl Payload for Segment<'_> {
    #[inline(always)]
    fn append(&self, window: &Window, kept: u32, offset: u32, count: u32) -> Option<Window> {
        // The verifier learns the ranges of the position and the length from their masks, so the
        // buffer is as long as those allow.
        let mut buffer = [barrier_var_u64(0); 16];
        buffer[..window.len()].copy_from_slice(window);
        let at = barrier_var(kept) as usize & 63;
        let len = (barrier_var(count.wrapping_sub(1)) & 63) + 1;
        // SAFETY: the context is the one the program was called with, and the buffer has room for
        // `len` bytes at `at`.
        let result = unsafe {
            let to = buffer.as_mut_ptr().cast::<u8>().add(at);
            bpf_skb_load_bytes(self.ctx.skb.skb.cast(), self.payload_at + offset, to.cast(), len)
        };
        (result == 0).then_some([buffer[0], buffer[1], buffer[2], buffer[3], buffer[4]])
    }
}

#[inline(always)]
fn listener(key: &ListenerKey) -> Option<&'static mut Listener> {
    // SAFETY: the kernel keeps an element's memory while the program runs; see `is_to_close` for
    // other CPUs.
    LISTENERS.get_ptr_mut(key).map(|listener| unsafe { &mut *listener })
}

#[inline(always)]
fn counters(key: &ListenerKey) -> Option<&'static mut Counters> {
    // SAFETY: as above, and each CPU has its own.
    COUNTERS.get_ptr_mut(key).map(|counters| unsafe { &mut *counters })
}

#[inline(always)]
fn connection(key: &ConnectionKey) -> Option<&'static mut Connection> {
    // SAFETY: as above, and the entry has a lock.
    CONNECTIONS.get_ptr_mut(key).map(|connection| unsafe { &mut *connection })
}

#[inline(always)]
fn now_s() -> u32 {
    // SAFETY: the helper has no preconditions.
    (unsafe { bpf_ktime_get_coarse_ns() } / 1_000_000_000) as u32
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
