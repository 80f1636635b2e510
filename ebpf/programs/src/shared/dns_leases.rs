//! Which clients outside the node get DNS answers from XDP, and how many.
//!
//! XDP runs ahead of the node's firewall and routes, and cannot tell whether they would let a
//! client reach the resolver. So it answers only clients that the resolver itself has just
//! answered: a response that leaves by the uplink grants its client a **lease** of one second, with
//! a limited number of answers. A client without a lease, or with one that is used up, is left to
//! the network stack.
//!
//! ```text
//! first query:  xdp_dns ─ firewall ─ resolver ─ firewall ─ tc_uplink: grant
//! next queries: xdp_dns: answer
//! ```
//!
//! A client has one slot in the table. While another client's lease holds that slot, it gets none.

use crate::shared::barrier;
use abi::{Be16, Be32};
use aya_ebpf::{btf_maps::Array, helpers::generated::bpf_ktime_get_coarse_ns, macros::btf_map};
use core::intrinsics::{AtomicOrdering, atomic_xadd};
use packet::FlowHash;

/// The resolver's address, set by the loader. Zero means that it listens at all addresses of the
/// node.
#[unsafe(no_mangle)]
static DNS_LISTEN_ADDR: u32 = 0;
/// The resolver's port, set by the loader. If it is zero, XDP answers nobody, and the verifier
/// removes all code for that.
#[unsafe(no_mangle)]
static DNS_LISTEN_PORT: u32 = 0;
/// How many answers one lease allows, set by the loader.
#[unsafe(no_mangle)]
static DNS_RATE_LIMIT: u32 = 0;

const LEASE_NS: u64 = 1_000_000_000;
const SLOTS: u32 = 16_384;

/// The lease of one client.
#[repr(C)]
struct Slot {
    /// The client's address, and the node's address that has answered it.
    addresses: u64,
    expires_ns: u64,
    /// How many answers the client has asked for under this lease.
    answers: u64,
}

/// The leases, indexed by a hash of the client's address. The map is not pinned, because programs
/// that are loaded with other settings must not inherit leases.
#[btf_map(name = "dns_leases")]
static LEASES: Array<Slot, { SLOTS as usize }> = Array::new();

/// The resolver's port, if XDP answers at all.
#[inline(always)]
pub fn port() -> Option<Be16> {
    let port = global(&DNS_LISTEN_PORT);
    (port != 0).then_some(Be16::new(port as u16))
}

/// Whether XDP may answer UDP queries to this address and port.
#[inline(always)]
pub fn is_listener(addr: Be32, port: Be16) -> bool {
    self::port() == Some(port) && (global(&DNS_LISTEN_ADDR) == 0 || global(&DNS_LISTEN_ADDR) == addr.get())
}

/// Starts a lease, unless the client's slot has one that is still running. CPUs that do so at the
/// same time may each reset its count.
#[inline(always)]
pub fn grant(client: Be32, server: Be32) {
    let slot = slot_of(client);
    let now = now();
    let Some(slot) = slot else { return };
    // SAFETY: the pointer comes from a checked lookup; words are read and written whole.
    unsafe {
        if now < (&raw const (*slot).expires_ns).read_volatile() {
            return;
        }
        (&raw mut (*slot).addresses).write_volatile(addresses(client, server));
        (&raw mut (*slot).answers).write_volatile(0);
        // The expiry makes the lease valid, so it is written last.
        barrier::before_publish();
        (&raw mut (*slot).expires_ns).write_volatile(now + LEASE_NS);
    }
}

/// A lease that has not expired.
pub struct Lease(*mut Slot);

impl Lease {
    /// The client's lease for this address of the node, if it has one.
    #[inline(always)]
    pub fn of(client: Be32, server: Be32) -> Option<Self> {
        let slot = slot_of(client)?;
        let now = now();
        // Read in the opposite order of `grant`'s writes.
        // SAFETY: the pointer comes from a checked lookup; the word is written whole.
        let expires_ns = unsafe { (&raw const (*slot).expires_ns).read_volatile() };
        barrier::between_loads();
        // SAFETY: as above.
        let holder = unsafe { (&raw const (*slot).addresses).read_volatile() };
        (now < expires_ns && holder == addresses(client, server)).then_some(Self(slot))
    }

    /// Counts an answer. Returns false if the lease is used up.
    #[inline(always)]
    pub fn take_answer(&self) -> bool {
        // SAFETY: the pointer is to an aligned word from a checked lookup; other CPUs add to it
        // atomically, too.
        let before = unsafe { atomic_xadd::<u64, u64, { AtomicOrdering::SeqCst }>(&raw mut (*self.0).answers, 1) };
        before < global(&DNS_RATE_LIMIT) as u64
    }
}

#[inline(always)]
fn slot_of(client: Be32) -> Option<*mut Slot> {
    LEASES.get_ptr_mut(FlowHash::of_client(client).bucket() & (SLOTS - 1))
}

/// Both addresses in one word, which other CPUs see either whole or not at all.
#[inline(always)]
const fn addresses(client: Be32, server: Be32) -> u64 {
    (client.raw() as u64) << 32 | server.raw() as u64
}

#[inline(always)]
fn now() -> u64 {
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_ktime_get_coarse_ns() }
}

/// Reads a setting of the loader.
#[inline(always)]
fn global(value: &'static u32) -> u32 {
    // SAFETY: a reference is valid for reads. The read is volatile, because the loader has replaced
    // the value.
    unsafe { core::ptr::read_volatile(value) }
}
