//! Problems with routes, as data. Each one belongs to a service and does not affect others.

use crate::indices::Table;
use crate::tags::{EdgePort, TagProblem};
use model::AllocId;
use route_tags::tag::Excerpt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use thiserror::Error;

/// Why a route of a service is missing from this node's data path.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{service}: {kind}")]
pub struct RouteProblem {
    pub service: String,
    #[source]
    pub kind: RouteProblemKind,
}

#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RouteProblemKind {
    #[error("tag `{tag}`: {problem}")]
    Tag { tag: Excerpt, problem: TagProblem },
    #[error("port {port} of the node already belongs to service `{holder}`; choose another port")]
    PortTaken { port: u16, holder: String },
    #[error(
        "port {port} cannot be opened at {first} alone, as this node's first IPv6 address has the same ports as {own}: name the \
         port without an address, with {own}, or with an additional IPv6 address of the node"
    )]
    FirstIpv6 { port: u16, first: Ipv6Addr, own: IpAddr },
    #[error("port {port} is kept for the node itself; choose another port")]
    PortReserved { port: u16 },
    #[error(
        "another program of the node listens at port {port}, or did in the last five minutes: stop the one that \
         `ss -l{kind}np sport = :{port}` names, or choose another port",
        port = .0.port,
        kind = &.0.proto.as_str()[..1]
    )]
    PortHeld(EdgePort),
    #[error(
        "a program of the node listens at {0}, or did in the last five minutes, and has the port at this address alone: stop \
         it if the service shall have it there, too"
    )]
    PortHeldAt(SocketAddr),
    #[error(
        "port {port} is also the host port of allocation {alloc_id} here; the route stands, the host port does not"
    )]
    HostPortShadowed { port: u16, alloc_id: AllocId },
    #[error("{address}:{port} is already dialled for service `{holder}`; stop one of the two, and the other keeps it")]
    AddressTaken { address: IpAddr, port: u16, holder: String },
    #[error(
        "instance {address}:{port} of allocation {alloc_id} can be sent nothing: it has no port, or no address that \
         other machines reach"
    )]
    NoAddress { address: IpAddr, port: u16, alloc_id: AllocId },
    #[error(
        "ports of this node do not lead to instance {address}:{port}, which is on this node at an address of a host \
         network; those of other nodes do"
    )]
    OtherAddress { address: IpAddr, port: u16 },
    #[error("every instance behind port {port} weighs nothing, so none takes new flows; give one a weight")]
    NoWeight { port: u16 },
    #[error(
        "the instance at {address} is left out, as this node has no IPv6 address by which it could reach it; give its uplink one"
    )]
    NoIpv6Uplink { address: Ipv6Addr },
    #[error(
        "the instance at {address} is left out, as this node takes it for {other}; give one of the two another address"
    )]
    SurrogateCollision { address: Ipv6Addr, other: Ipv6Addr },
    #[error(
        "the node's {table} table holds {capacity} entries and {needed} are needed; what was there goes on, the rest waits \
         until services go"
    )]
    TableFull { table: &'static str, needed: u32, capacity: u32 },
    #[error(
        "the node's table of ring slots has no room for the new ring of port {port} beside the old one, by which new connections \
         still go, even to instances that are gone; it follows within seconds, when other replaced rings have made room, or else \
         when services go"
    )]
    RingStale { port: u16 },
    #[error(
        "instance {address}:{port} is on node {node}, which this agent does not know; it is left out until it does"
    )]
    NodeUnknown { address: IpAddr, port: u16, node: String },
}

impl RouteProblemKind {
    /// Whether a table was too full, or another entry has the place.
    pub(crate) fn is_capacity_problem(&self) -> bool {
        matches!(self, Self::TableFull { .. } | Self::RingStale { .. } | Self::SurrogateCollision { .. })
    }

    /// Whether a ring found no room for its slots.
    pub(crate) fn is_out_of_slots(&self) -> bool {
        match self {
            Self::TableFull { table, .. } => *table == Table::RingSlots.name(),
            Self::RingStale { .. } => true,
            _ => false,
        }
    }
}
