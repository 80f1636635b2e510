//! Problems with routes, as data. Each one belongs to a service and does not affect others.

use crate::indices::Table;
use crate::tags::{KernelPort, TagProblem};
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
        "port {port} cannot be opened on {first} alone, because this node's first IPv6 address shares its ports with \
         {own}; omit the address, add a tag for {own}, or use a secondary IPv6 address of the node"
    )]
    FirstIpv6 { port: u16, first: Ipv6Addr, own: IpAddr },
    #[error(
        "{at} is closed, because its interface {interface} is not the uplink; add that to \
         `client.kernel_port_interfaces` on this node"
    )]
    ClosedInterface { at: SocketAddr, interface: String },
    #[error("port {port} is reserved for the node itself; choose another port")]
    PortReserved { port: u16 },
    #[error(
        "port {port} is in use by another program on the node, or was within the last five minutes; stop that \
         program (see `ss -l{kind}np sport = :{port}`) or choose another port",
        port = .0.port,
        kind = &.0.proto.as_str()[..1]
    )]
    PortHeld(KernelPort),
    #[error(
        "{0} is in use by another program on the node, or was within the last five minutes; stop that program to \
         serve this address, too"
    )]
    PortHeldAt(SocketAddr),
    #[error(
        "port {port} is also the host port of allocation {alloc_id} on this node; the route takes precedence over \
         the host port"
    )]
    HostPortShadowed { port: u16, alloc_id: AllocId },
    #[error(
        "{} is already in use by service `{holder}`; stop one of the two services",
        SocketAddr::new(*address, *port)
    )]
    AddressTaken { address: IpAddr, port: u16, holder: String },
    #[error(
        "instance {} of allocation {alloc_id} is not routable: it has no port, or no address that \
         other machines can reach",
        SocketAddr::new(*address, *port)
    )]
    NoAddress { address: IpAddr, port: u16, alloc_id: AllocId },
    #[error(
        "this node's ports do not forward to instance {}, which is on one of its host networks; the \
         ports of other nodes do",
        SocketAddr::new(*address, *port)
    )]
    OtherAddress { address: IpAddr, port: u16 },
    #[error("all instances behind port {port} have weight 0 and get no new flows; give at least one a weight")]
    NoWeight { port: u16 },
    #[error("skipped the instance at {address}: this node has no IPv6 address to reach it from; add one to the uplink")]
    NoIpv6Uplink { address: Ipv6Addr },
    #[error(
        "skipped the instance at {address}: its map key collides with that of {other}; change one of the two addresses"
    )]
    SurrogateCollision { address: Ipv6Addr, other: Ipv6Addr },
    #[error(
        "the node's {table} table is full: its capacity is {capacity} and at least {needed} entries are needed; \
         existing entries keep working, and new ones wait until services are removed"
    )]
    TableFull { table: &'static str, needed: u32, capacity: u32 },
    #[error(
        "the node's ring slot table has no space for the new ring of port {port}, so new connections still use the \
         old ring, including removed instances; it is updated within seconds when replaced rings are freed, or else \
         when services are removed"
    )]
    RingStale { port: u16 },
    #[error("skipped instance {}: its node {node} is not known to this agent yet", SocketAddr::new(*address, *port))]
    NodeUnknown { address: IpAddr, port: u16, node: String },
}

impl RouteProblemKind {
    /// Whether a table was too full, or another entry has the same key.
    pub(crate) fn is_capacity_problem(&self) -> bool {
        matches!(self, Self::TableFull { .. } | Self::RingStale { .. } | Self::SurrogateCollision { .. })
    }

    /// Whether a ring's slots did not fit.
    pub(crate) fn is_out_of_slots(&self) -> bool {
        match self {
            Self::TableFull { table, .. } => *table == Table::RingSlots.name(),
            Self::RingStale { .. } => true,
            _ => false,
        }
    }
}
