//! Enforces intentions for connections that do not go through the service mesh: which allocations
//! may connect to a protected port.
//!
//! The `sk_lookup` program runs in the allocation's network namespace when the kernel looks for the
//! socket of a packet. Established connections are found without it. So there is no packet to
//! parse, connections survive a change of intentions, and a denied client gets a reset or an ICMP
//! error at once. The same program guards [`strict`] ports, and applies `mesh.allow`.

use crate::{
    shared::{
        firewall,
        ip::AF_INET,
        maps::{INTENTIONS, UPLINK, WORKLOADS},
        telemetry::{events, metrics},
    },
    sock::{
        fence,
        mesh::{
            self,
            strict::{self, Admission},
        },
        tuple::SocketTuple,
    },
};
use abi::{Be16, Be32, IntentionKey, Ip6, PROTO_TCP, PROTO_UDP, Reason, UPLINK_INTENTIONS, WORKLOAD_NODE};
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

/// Refuses the lookup of a listening socket if the port is strict, or if no intention allows the
/// client.
#[sk_lookup]
pub fn intention_check(ctx: SkLookupContext) -> u32 {
    if is_lookup_allowed(&ctx) { SK_PASS } else { SK_DROP }
}

#[inline(always)]
fn is_lookup_allowed(ctx: &SkLookupContext) -> bool {
    // SAFETY: as in `tuple_of`.
    let proto = unsafe { read_word(&raw const (*ctx.lookup).protocol) } as u8;
    let tuple = tuple_of(ctx);

    if fence::is_enabled() && fence::refuses(&tuple, proto) {
        return false;
    }

    if firewall::has_allowlists() && !passes_allowlist(&tuple) {
        metrics::reason(Reason::SourceDenied);
        return false;
    }

    // The mesh decides next.
    if proto == PROTO_TCP && mesh::is_enabled() {
        match strict::check(&tuple) {
            Admission::Open => {}
            Admission::Audited => return true,
            Admission::Refused => return false,
        }
    }

    // Then the intentions do.
    let Some([client, server]) = addresses(&tuple) else { return true };
    if is_allowed(client, server, tuple.local_port, proto, End::Receiver) {
        return true;
    }
    events::set_packet(
        client,
        server,
        &Transport { src_port: Be16::default(), dst_port: tuple.local_port, proto, flags: 0 },
    );
    metrics::reason(Reason::IntentionDenied);
    false
}

/// A program may always connect to itself. Addresses of the overlay are judged in their IPv4 form.
#[inline(always)]
fn passes_allowlist(tuple: &SocketTuple) -> bool {
    let Some(uplink) = UPLINK.get(0) else { return true };
    let has_ipv4 = |address: Ip6| address.has_same_prefix(Ip6::MAPPED) || address.has_same_prefix(uplink.ipv6_prefix);
    let addr = if has_ipv4(tuple.local) { tuple.local.embedded_ipv4() } else { tuple.local.surrogate() };
    let client = if has_ipv4(tuple.remote) { Ip6::MAPPED.map_ipv4(tuple.remote.embedded_ipv4()) } else { tuple.remote };
    (tuple.remote.high, tuple.remote.low) == (tuple.local.high, tuple.local.low)
        || firewall::instance_admits(addr, tuple.local_port, client.high, client.low)
}

/// The addresses and ports of the lookup, as the receiving socket sees them.
#[inline(always)]
fn tuple_of(ctx: &SkLookupContext) -> SocketTuple {
    let lookup: *const bpf_sk_lookup = ctx.lookup;
    // SAFETY: the context is the one the program was called with; the fields are readable for this
    // program type. Only the local port is in host byte order.
    unsafe {
        let ipv4 = |field| Ip6::MAPPED.map_ipv4(Be32::from_raw(read_word(field)));
        // Both families are read before one is chosen, so that each load has a constant offset.
        let v4 = (ipv4(&raw const (*lookup).local_ip4), ipv4(&raw const (*lookup).remote_ip4));
        let v6 = (read_ipv6(&raw const (*lookup).local_ip6), read_ipv6(&raw const (*lookup).remote_ip6));
        let (local, remote) = if read_word(&raw const (*lookup).family) == AF_INET as u32 { v4 } else { v6 };
        let local_port = Be16::new(read_word(&raw const (*lookup).local_port) as u16);
        SocketTuple {
            local,
            remote,
            local_port,
            remote_port: Be16::from_raw((&raw const (*lookup).remote_port).read_volatile()),
        }
    }
}

/// The IPv4 addresses of the client and of the allocation. `None` for external IPv6 clients.
#[inline(always)]
fn addresses(tuple: &SocketTuple) -> Option<[Be32; 2]> {
    let prefix = if tuple.local.has_same_prefix(Ip6::MAPPED) { Ip6::MAPPED } else { UPLINK.get(0)?.ipv6_prefix };
    (tuple.remote.has_same_prefix(prefix) && tuple.local.has_same_prefix(prefix))
        .then(|| [tuple.remote.embedded_ipv4(), tuple.local.embedded_ipv4()])
}

/// Reads one word of the context with its own load: merged with another read, its address would be
/// computed, which the verifier rejects.
///
/// # Safety
/// It must be a readable field of the context.
#[inline(always)]
unsafe fn read_word(field: *const u32) -> u32 {
    // SAFETY: guaranteed by the caller.
    unsafe { field.read_volatile() }
}

/// Reads an IPv6 address of the context, word by word.
///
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

/// The socket at which a call is judged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum End {
    Sender,
    Receiver,
}

/// Whether a client may connect to an allocation's port. Nodes and external clients always may, and
/// an allocation may connect to itself.
#[inline(always)]
pub fn is_allowed(client: Be32, addr: Be32, port: Be16, proto: u8, end: End) -> bool {
    if client == addr {
        return true;
    }
    // An address without an identity is an external client's.
    let Some(&source) = WORKLOADS.get(&Key::new(u32::BITS, client)) else { return true };
    if source == WORKLOAD_NODE {
        return true;
    }
    // An intention for the port takes precedence over one for all ports of the address.
    let for_port = intention_for(addr, port, source);
    if for_port == IntentionKey::DENIED {
        return false;
    }
    // Not compared with `ALLOWED` itself: the compiler would return that very register, whose range kernel 6.1 does not know.
    if for_port < PROTO_TCP as u32 || for_port == proto as u32 {
        return true;
    }
    // Only the receiver can tell that a datagram is a reply, by its connected socket.
    let may_be_reply = end == End::Sender && proto == PROTO_UDP && port.get() >= IntentionKey::CLIENT_PORT_MIN;
    may_be_reply || intention_for(addr, Be16::default(), source) != IntentionKey::DENIED
}

/// The result of [`intention_for`] if no intention protects the port.
const UNPROTECTED: u32 = u32::MAX;

/// The value of the most specific entry for this port and the caller's identity.
#[inline(always)]
fn intention_for(addr: Be32, port: Be16, source: u32) -> u32 {
    let key = Key::new(IntentionKey::BITS, IntentionKey { addr, port, pad: 0, source });
    INTENTIONS.get(&key).map_or(UNPROTECTED, |verdict| *verdict)
}
