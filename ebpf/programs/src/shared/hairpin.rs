//! Flows that this machine opens to another node's kernel port, and that come back to a backend in
//! its own network.
//!
//! The stack refuses packets from its own addresses, and its replies would not leave the machine.
//! So the backend sees the original destination as its client. The real client is remembered by that
//! destination alone, which also works for fragments: the routes choose one source for it.

use crate::shared::{maps::SNAT_CLIENTS, port_interfaces::OWN_ADDRESSES, snat::store_client_v6};
use abi::{Be32, FlowKey, Ip6, Uplink};

/// Whether a tunnelled packet's source must be replaced by its destination. If so, the source is
/// remembered.
#[inline(always)]
pub fn hides_source([src, dst]: [Be32; 2], backend: Be32, uplink: &Uplink) -> bool {
    let client = Ip6::MAPPED.map_ipv4(src);
    let is_hairpin = backend == uplink.addr && OWN_ADDRESSES.get_ptr(client).is_some();
    if is_hairpin {
        store_client_v6(Key::new(dst, 4).as_flow(), client);
    }
    is_hairpin
}

/// As [`hides_source`], for IPv6.
#[inline(always)]
pub fn hides_source_v6([src, dst]: [Ip6; 2], backend: Be32, uplink: &Uplink) -> bool {
    let is_hairpin = backend == uplink.addr && (src == uplink.external_ipv6 || OWN_ADDRESSES.get_ptr(src).is_some());
    if is_hairpin {
        store_client_v6(Key::new(dst.embedded_ipv4(), 6).as_flow(), src);
    }
    is_hairpin
}

/// Where a reply must go that its backend has sent to `seen`, in a flow from the node `entry`.
#[inline(always)]
pub fn client(seen: Be32, original_dst: Be32, entry: Be32, uplink: &Uplink) -> Be32 {
    if seen != original_dst || entry == uplink.addr {
        return seen;
    }
    // SAFETY: the value is copied at once. Values are replaced, not changed.
    unsafe { SNAT_CLIENTS.get(Key::new(original_dst, 4).as_flow()) }.map_or(seen, |client| client.embedded_ipv4())
}

/// As [`client`], for IPv6.
#[inline(always)]
pub fn client_v6(seen: Ip6, original_dst: Ip6, entry: Be32, uplink: &Uplink) -> Ip6 {
    if seen != original_dst || entry == uplink.addr {
        return seen;
    }
    // SAFETY: as above.
    match unsafe { SNAT_CLIENTS.get(Key::new(original_dst.embedded_ipv4(), 6).as_flow()) } {
        Some(client) => *client,
        // The programs of release 0.4.0 have opened the flow.
        None => uplink.external_ipv6,
    }
}

/// A [`FlowKey`] that no flow has, because its backend and protocol are zero. It is made of words:
/// the compiler would join the zero fields into a misaligned store, which the verifier rejects.
struct Key([u64; 2]);

impl Key {
    #[inline(always)]
    fn new(original_dst: Be32, ip_version: u64) -> Self {
        Self([original_dst.raw() as u64, ip_version])
    }

    #[inline(always)]
    fn as_flow(&self) -> &FlowKey {
        const { assert!(size_of::<FlowKey>() == size_of::<Self>()) };
        // SAFETY: the sizes are equal, the words are aligned, and any bytes are a valid key.
        unsafe { &*self.0.as_ptr().cast() }
    }
}
