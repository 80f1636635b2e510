//! Refuses new flows that a node with outdated routes sends to an address which their service has left. Another service
//! may listen there by now.

use crate::{
    shared::{
        flow_table, lookup,
        maps::{RETIRED_PORTS, STALE_NODES},
        telemetry::{edges, metrics},
    },
    sock::tuple::SocketTuple,
};
use abi::{Be16, Be32, Ip6, Reason, VipKey, block_of};

/// Whether any node is fenced.
#[inline(always)]
pub fn is_enabled() -> bool {
    STALE_NODES.get_ptr(Be32::default()).is_some()
}

/// Decides on a flow, and counts it if it is refused. `server` is its tuple as the receiver sees it.
#[inline(never)]
pub fn refuses(server: &SocketTuple, proto: u8) -> bool {
    let Some(uplink) = lookup::uplink() else { return false };
    let mut addr = server.local.embedded_ipv4();
    let mut port = server.local_port;

    // Of a balanced flow, the entry node has chosen the instance, and the client only the original destination.
    if let Ok(Some(flow)) = flow_table::lookup(&server.flow_key(proto, uplink)) {
        if is_outdated(flow.entry(), addr, port) {
            return true;
        }
        addr = flow.original_dst();
        port = flow.original_dst_port();
    }

    if !server.remote.has_same_prefix(Ip6::MAPPED) && !server.remote.has_same_prefix(uplink.ipv6_prefix) {
        // An external IPv6 client calls one of this node's own addresses, all of which have the same host ports.
        return is_outdated(server.remote.surrogate(), uplink.addr, port);
    }
    let client = server.remote.embedded_ipv4();
    is_outdated(if edges::is_in_overlay(client) { block_of(client) } else { client }, addr, port)
}

/// Whether the node with this address or block may not know that a service has left the port.
#[inline(always)]
fn is_outdated(node: Be32, addr: Be32, port: Be16) -> bool {
    // SAFETY: the value is one word, and is copied at once.
    let Some(&known) = (unsafe { STALE_NODES.get(node) }) else { return false };
    let is_outdated = known < retired_at(addr, port) || known < retired_at(addr, Be16::default());
    if is_outdated {
        metrics::reason(Reason::StaleRoute);
    }
    is_outdated
}

#[inline(always)]
fn retired_at(addr: Be32, port: Be16) -> u64 {
    // SAFETY: the value is one word, and is copied at once.
    unsafe { RETIRED_PORTS.get(VipKey { addr, port, proto: 0, pad: 0 }.word()) }.map_or(0, |generation| *generation)
}
