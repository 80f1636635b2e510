//! Enforces intentions for connections that do not go through the service mesh: which allocations may connect to a
//! protected port.
//!
//! The `sk_lookup` program runs in the allocation's network namespace when the kernel looks for the socket of a packet.
//! Established connections are found without it. So there is no packet to parse, connections survive a change of
//! intentions, and a denied client gets a reset or an ICMP error at once. The same program guards [`strict`] ports.

use crate::{
    shared::{
        events,
        ip::AF_INET,
        maps::{INTENTIONS, UPLINK, WORKLOADS},
        metrics,
    },
    sock::{
        mesh::{
            self,
            strict::{self, Admission},
        },
        traffic::Ends,
    },
};
use abi::{Be16, Be32, IntentionKey, Ip6, PROTO_TCP, Reason, UPLINK_INTENTIONS, WORKLOAD_NODE};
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
    // SAFETY: as in `ends`.
    let proto = unsafe { read_word(&raw const (*ctx.lookup).protocol) } as u8;
    let ends = ends(ctx);
    if proto == PROTO_TCP && mesh::is_enabled() {
        match strict::check(&ends) {
            Admission::Open => {}
            Admission::Audited => return true,
            Admission::Refused => return false,
        }
    }
    let Some([client, own]) = addresses(&ends) else { return true };
    if is_allowed(client, own, ends.local_port) {
        return true;
    }
    events::set_packet(
        client,
        own,
        &Transport { src_port: Be16::default(), dst_port: ends.local_port, proto, flags: 0 },
    );
    metrics::reason(Reason::IntentionDenied);
    false
}

#[inline(always)]
fn ends(ctx: &SkLookupContext) -> Ends {
    let lookup: *const bpf_sk_lookup = ctx.lookup;
    // SAFETY: the context is the one the program was called with; the fields are readable for this program type. Only
    // the local port is in host byte order.
    unsafe {
        let ipv4 = |field| Ip6::MAPPED.map_ipv4(Be32::from_raw(read_word(field)));
        let v4 = (ipv4(&raw const (*lookup).local_ip4), ipv4(&raw const (*lookup).remote_ip4));
        let v6 = (read_ipv6(&raw const (*lookup).local_ip6), read_ipv6(&raw const (*lookup).remote_ip6));
        let (local, remote) = if read_word(&raw const (*lookup).family) == AF_INET as u32 { v4 } else { v6 };
        let local_port = Be16::new(read_word(&raw const (*lookup).local_port) as u16);
        Ends {
            local,
            remote,
            local_port,
            remote_port: Be16::from_raw((&raw const (*lookup).remote_port).read_volatile()),
        }
    }
}

/// The addresses of the client and of the allocation. `None` for external IPv6 clients.
#[inline(always)]
fn addresses(ends: &Ends) -> Option<[Be32; 2]> {
    let prefix = if ends.local.has_same_prefix(Ip6::MAPPED) { Ip6::MAPPED } else { UPLINK.get(0)?.ipv6_prefix };
    (ends.remote.has_same_prefix(prefix) && ends.local.has_same_prefix(prefix))
        .then(|| [ends.remote.embedded_ipv4(), ends.local.embedded_ipv4()])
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
