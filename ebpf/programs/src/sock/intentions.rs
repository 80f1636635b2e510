//! Enforces intentions for connections that do not go through the service mesh: which allocations may connect to a
//! protected port.
//!
//! The `sk_lookup` program runs in the allocation's network namespace when the kernel looks for the socket of a packet.
//! Established connections are found without it. So there is no packet to parse, connections survive a change of
//! intentions, and a denied client gets a reset or an ICMP error at once.

use crate::shared::{
    events,
    ip::AF_INET,
    maps::{INTENTIONS, UPLINK, WORKLOADS},
    metrics,
};
use abi::{Be16, Be32, IntentionKey, Ip6, Reason, UPLINK_INTENTIONS, WORKLOAD_NODE};
use aya_ebpf::{
    bindings::{
        bpf_sk_lookup,
        sk_action::{SK_DROP, SK_PASS},
    },
    btf_maps::lpm_trie::Key,
    macros::sk_lookup,
    programs::SkLookupContext,
};
use packet::Transport;

#[sk_lookup]
pub fn intention_check(ctx: SkLookupContext) -> u32 {
    if is_lookup_allowed(&ctx) { SK_PASS } else { SK_DROP }
}

#[inline(always)]
fn is_lookup_allowed(ctx: &SkLookupContext) -> bool {
    let Some([client, own]) = addresses(ctx) else { return true };
    // SAFETY: as in `addresses`; this port is in host byte order.
    let (port, proto) = unsafe {
        let lookup: *const bpf_sk_lookup = ctx.lookup;
        (Be16::new(read_word(&raw const (*lookup).local_port) as u16), read_word(&raw const (*lookup).protocol) as u8)
    };
    if is_allowed(client, own, port) {
        return true;
    }
    events::set_packet(client, own, &Transport { src_port: Be16::default(), dst_port: port, proto, flags: 0 });
    metrics::reason(Reason::IntentionDenied);
    false
}

/// The addresses of the client and of the allocation. `None` for external IPv6 clients.
#[inline(always)]
fn addresses(ctx: &SkLookupContext) -> Option<[Be32; 2]> {
    let lookup: *const bpf_sk_lookup = ctx.lookup;
    // SAFETY: the context is the one the program was called with; the fields are readable for this program type.
    unsafe {
        if read_word(&raw const (*lookup).family) == AF_INET as u32 {
            let ends = [&raw const (*lookup).remote_ip4, &raw const (*lookup).local_ip4];
            return Some([Be32::from_raw(read_word(ends[0])), Be32::from_raw(read_word(ends[1]))]);
        }
        let prefix = UPLINK.get(0)?.ipv6_prefix;
        let client = read_ipv6(&raw const (*lookup).remote_ip6);
        let own = read_ipv6(&raw const (*lookup).local_ip6);
        (client.has_same_prefix(prefix) && own.has_same_prefix(prefix))
            .then(|| [client.embedded_ipv4(), own.embedded_ipv4()])
    }
}

/// Reads one word of the context with its own load: merged with another read, its address would be computed, which the
/// verifier rejects.
///
/// # Safety
/// It must be a readable field of the context.
#[inline(always)]
unsafe fn read_word(field: *const u32) -> u32 {
    // SAFETY: guaranteed by the caller.
    unsafe { field.read_volatile() }
}

/// # Safety
/// As for [`read_word`].
#[inline(always)]
unsafe fn read_ipv6(field: *const [u32; 4]) -> Ip6 {
    let first: *const u32 = field.cast();
    // SAFETY: guaranteed by the caller, for each of the four words.
    let [a, b, c, d] =
        unsafe { [read_word(first), read_word(first.add(1)), read_word(first.add(2)), read_word(first.add(3))] };
    Ip6 { high: a as u64 | (b as u64) << 32, low: c as u64 | (d as u64) << 32 }
}

/// Whether intentions protect any port.
#[inline(always)]
pub fn is_needed() -> bool {
    UPLINK.get(0).is_some_and(|uplink| uplink.flags & UPLINK_INTENTIONS != 0)
}

/// Whether a client may connect to an allocation's port. Nodes and external clients always may, and an allocation may
/// connect to itself.
#[inline(always)]
pub fn is_allowed(client: Be32, addr: Be32, port: Be16) -> bool {
    if client == addr {
        return true;
    }
    let Some(&source) = WORKLOADS.get(&Key::new(u32::BITS, client)) else { return true };
    if source == WORKLOAD_NODE {
        return true;
    }
    let verdict = verdict(addr, port, source);
    let verdict = if verdict == UNPROTECTED { self::verdict(addr, Be16::default(), source) } else { verdict };
    verdict != 0
}

const UNPROTECTED: u32 = u32::MAX;

#[inline(always)]
fn verdict(addr: Be32, port: Be16, source: u32) -> u32 {
    let key = Key::new(IntentionKey::BITS, IntentionKey { addr, port, pad: 0, source });
    INTENTIONS.get(&key).map_or(UNPROTECTED, |verdict| *verdict)
}
