//! Nodes' IPv6 addresses outside the mesh, and the IPv4 addresses that stand for them in the tables.

use abi::{Be32, Ip6, Uplink};
use aya_ebpf::bindings::BPF_ANY;
use packet::ipv6::merge_dsr_half;

use crate::{
    frame::Frame,
    maps::{EDGES, PEER_EDGES},
};

/// The IPv4 address that a dialled IPv6 address stands for.
#[inline(always)]
pub fn dialled(uplink: &Uplink, address: Ip6) -> Option<Be32> {
    uplink.to_ipv4_key(address, edge)
}

/// The address that a client outside knows where the mesh has `twin`: one of this node's own, or the same.
#[inline(always)]
pub fn shown(uplink: &Uplink, twin: Ip6) -> Ip6 {
    uplink.to_external(twin, edge)
}

#[inline(always)]
fn edge(stand_in: Be32) -> Option<Ip6> {
    // SAFETY: copied at once. Entries are not changed, only added and removed.
    unsafe { EDGES.get(stand_in) }.copied()
}

/// Notes what the entry node tells of the address that its client dialled (`packet::ipv6::put_dsr_half`).
#[inline(always)]
pub fn learn(frame: &Frame<'_>, dialled: Be32, half: u8) {
    // SAFETY: copied at once; of a value that is being replaced, any mixture is checked.
    let known = unsafe { PEER_EDGES.get(dialled) }.copied().unwrap_or_default();
    if let Some(address) = merge_dsr_half(frame, half, known)
        && address != known
    {
        let _ = PEER_EDGES.insert(dialled, address, BPF_ANY as u64);
    }
}

/// The other node's address that `dialled` stands for, if that node has told all of it.
#[inline(always)]
pub fn of_peer(dialled: Be32) -> Option<Ip6> {
    // SAFETY: copied at once. Values are replaced, not changed.
    unsafe { PEER_EDGES.get(dialled) }.copied().filter(|address| address.high != 0 && address.low != 0)
}
