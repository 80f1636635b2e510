//! Refuses plain connections to strict ports, when the kernel looks for their listener.
//!
//! A packet's source address does not prove where it came from. So a connection counts as local
//! only while a socket of this node is opening it ([`handshakes`]). The mesh proxy's connections to
//! instances are local in that sense.

use super::{Port, handshakes, is_endpoint};
use crate::{
    shared::{
        flow_table,
        ip::to_words,
        lookup,
        maps::UPLINK,
        telemetry::{
            edges::{self, Edge, add},
            events, metrics,
        },
    },
    sock::tuple::SocketTuple,
};
use abi::{
    Be32, Ip6, PROTO_TCP, Reason, TrafficKey, Uplink, VIP_CLUSTER_IP, VipKey,
    mesh::{PORT_AUDITED, PORT_LOCAL, PORT_PUBLIC, PORT_STRICT, RULE_PUBLISHED, RULE_SOURCE},
};
use packet::Transport;

/// What the mesh says about a new connection to a local port.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Admission {
    /// The mesh has no objection.
    Open,
    /// The caller is on this node, and intentions are only audited.
    Audited,
    /// The port is strict, and the connection is plain.
    Refused,
}

/// Decides on a new TCP connection, and counts it if it is refused. `server` is its tuple as the
/// receiver sees it.
#[inline(never)]
pub fn check(server: &SocketTuple) -> Admission {
    // Only ports in the mesh are checked, and never on loopback.
    let Some(uplink) = UPLINK.get(0).filter(|_| !handshakes::is_on_loopback(server.local)) else {
        return Admission::Open;
    };
    let port = Port::local(ipv4_of(server.local, uplink), server.local_port, uplink);
    if !port.has(PORT_LOCAL) || !port.has(PORT_STRICT | PORT_AUDITED) {
        return Admission::Open;
    }

    // Connections from this node's own sockets were checked when they connected.
    if handshakes::is_pending(&server.reversed()) {
        return if port.has(PORT_AUDITED) { Admission::Audited } else { Admission::Open };
    }

    // The connection comes from elsewhere. A strict port accepts it only if the job has opened the
    // port to it.
    let client = ipv4_of(server.remote, uplink);
    if !port.has(PORT_STRICT)
        || is_admitted_outsider(server, client, port, uplink)
        || is_published(server, port, uplink)
    {
        return Admission::Open;
    }
    count_refusal(server, client, port, uplink);
    Admission::Refused
}

/// The IPv4 address inside a mapped address, or zero for an IPv6 address outside the overlay.
#[inline(always)]
fn ipv4_of(address: Ip6, uplink: &Uplink) -> Be32 {
    let is_mapped = address.has_same_prefix(Ip6::MAPPED) || address.has_same_prefix(uplink.ipv6_prefix);
    if is_mapped { address.embedded_ipv4() } else { Be32::default() }
}

/// Whether the client is outside the cluster, and the port is public or `mesh.allow` lists the
/// client.
#[inline(always)]
fn is_admitted_outsider(server: &SocketTuple, client: Be32, port: Port, uplink: &Uplink) -> bool {
    let is_inside =
        !client.is_zero() && (client == uplink.addr || edges::is_in_overlay(client) || lookup::node(client).is_some());
    !is_inside && (port.has(PORT_PUBLIC) || port.rule(RULE_SOURCE, to_words(server.remote)).is_some())
}

/// Whether the client connected to a kernel port at which a tag publishes this port.
#[inline(always)]
fn is_published(server: &SocketTuple, port: Port, uplink: &Uplink) -> bool {
    let Ok(Some(flow)) = flow_table::lookup(&server.flow_key(PROTO_TCP, uplink)) else { return false };
    let original_dst = VipKey { addr: flow.original_dst(), port: flow.original_dst_port(), proto: PROTO_TCP, pad: 0 };
    port.rule(RULE_PUBLISHED, [original_dst.port.get() as u32, 0, 0, 0]).is_some()
        && lookup::exact_frontend(&original_dst).is_none_or(|vip| vip.flags & VIP_CLUSTER_IP == 0)
}

/// Counts a refused connection. One that claims an address of this node without a handshake has a
/// forged source.
#[inline(always)]
fn count_refusal(server: &SocketTuple, client: Be32, port: Port, uplink: &Uplink) {
    let l4 = Transport { src_port: server.remote_port, dst_port: server.local_port, proto: PROTO_TCP, flags: 0 };
    events::set_packet_v6(server.remote, server.local, &l4);
    let is_forged = client == uplink.addr || client == uplink.overlay_addr || is_endpoint(client);
    metrics::reason(if is_forged { Reason::SourceSpoofed } else { Reason::PlainRefused });
    // Clients choose the port if the entry is for all of them, and must not be able to fill the
    // table of edges.
    let target =
        TrafficKey { backend: port.addr, backend_port: port.rule_port(), proto: PROTO_TCP, ..TrafficKey::default() };
    if edges::is_enabled()
        && let Some(edge) = Edge::of(&edges::from_client(target, client))
    {
        if is_forged { add!(edge, forged_source, 1) } else { add!(edge, refused_plain, 1) }
    }
}
