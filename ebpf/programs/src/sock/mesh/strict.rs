//! Refuses plain connections to strict ports, when the kernel looks for their listener.
//!
//! A packet's source address says nothing about where it came from. So a connection counts as local only while a
//! socket of this node is opening it ([`handshakes`]); the mesh process's connections are such.

use super::{Port, handshakes, is_endpoint};
use crate::{
    shared::{
        edges::{self, Edge, add},
        events, flow_table,
        ip::to_words,
        lookup,
        maps::UPLINK,
        metrics,
    },
    sock::traffic::Ends,
};
use abi::{
    Be32, Ip6, PROTO_TCP, Reason, TrafficKey, Uplink, VIP_CLUSTER_IP, VipKey,
    mesh::{PORT_AUDITED, PORT_LOCAL, PORT_PUBLIC, PORT_STRICT, RULE_PUBLISHED, RULE_SOURCE},
};
use packet::Transport;

#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Admission {
    /// The mesh has no objection.
    Open,
    /// The caller is on this node, and intentions are only audited.
    Audited,
    Refused,
}

/// `server` has the ends of a new TCP connection as its receiver sees them.
#[inline(never)]
pub fn check(server: &Ends) -> Admission {
    let Some(uplink) = UPLINK.get(0).filter(|_| !handshakes::is_on_loopback(server.local)) else {
        return Admission::Open;
    };
    let port = Port::local(ipv4_of(server.local, uplink), server.local_port, uplink);
    if !port.has(PORT_LOCAL) || !port.has(PORT_STRICT | PORT_AUDITED) {
        return Admission::Open;
    }
    if handshakes::is_pending(&server.reversed()) {
        return if port.has(PORT_AUDITED) { Admission::Audited } else { Admission::Open };
    }
    let client = ipv4_of(server.remote, uplink);
    if !port.has(PORT_STRICT)
        || is_admitted_outsider(server, client, port, uplink)
        || is_published(server, port, uplink)
    {
        return Admission::Open;
    }
    count(server, client, port, uplink);
    Admission::Refused
}

/// Zero for an IPv6 address outside the overlay.
#[inline(always)]
fn ipv4_of(address: Ip6, uplink: &Uplink) -> Be32 {
    let is_mapped = address.has_same_prefix(Ip6::MAPPED) || address.has_same_prefix(uplink.ipv6_prefix);
    if is_mapped { address.embedded_ipv4() } else { Be32::default() }
}

#[inline(always)]
fn is_admitted_outsider(server: &Ends, client: Be32, port: Port, uplink: &Uplink) -> bool {
    let is_inside =
        !client.is_zero() && (client == uplink.addr || edges::is_in_overlay(client) || lookup::node(client).is_some());
    !is_inside && (port.has(PORT_PUBLIC) || port.rule(RULE_SOURCE, to_words(server.remote)).is_some())
}

/// Whether the client has dialled an edge port at which a tag publishes this one.
#[inline(always)]
fn is_published(server: &Ends, port: Port, uplink: &Uplink) -> bool {
    let Ok(Some(flow)) = flow_table::lookup(&server.flow_key(PROTO_TCP, uplink)) else { return false };
    let dialled = VipKey { addr: flow.dialled(), port: flow.dialled_port(), proto: PROTO_TCP, pad: 0 };
    port.rule(RULE_PUBLISHED, [dialled.port.get() as u32, 0, 0, 0]).is_some()
        && lookup::exact_frontend(&dialled).is_none_or(|vip| vip.flags & VIP_CLUSTER_IP == 0)
}

#[inline(always)]
fn count(server: &Ends, client: Be32, port: Port, uplink: &Uplink) {
    let l4 = Transport { src_port: server.remote_port, dst_port: server.local_port, proto: PROTO_TCP, flags: 0 };
    events::set_packet_v6(server.remote, server.local, &l4);
    let is_forged = client == uplink.addr || client == uplink.overlay_addr || is_endpoint(client);
    metrics::reason(if is_forged { Reason::SourceSpoofed } else { Reason::PlainRefused });
    // Clients choose the port if the entry is for all of them, and must not be able to fill the table of edges.
    let target =
        TrafficKey { backend: port.addr, backend_port: port.rule_port(), proto: PROTO_TCP, ..TrafficKey::default() };
    if edges::is_enabled()
        && let Some(edge) = Edge::of(&edges::from_client(target, client))
    {
        if is_forged { add!(edge, forged_source, 1) } else { add!(edge, refused_plain, 1) }
    }
}
