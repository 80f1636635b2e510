//! Compiles the routing that the servers push (nodes, services, instances) to the content of this
//! node's kernel maps.
//!
//! ```text
//! Snapshot ─┐
//!           ├─ compile ─> Compilation { Indices { MapImage }, services, problems } ─ diff(present, wanted) ─> MapDelta
//! Indices ──┘
//! ```
//!
//! A pure library: the agent supplies the input and writes the result to the kernel.

pub mod allowlists;
pub mod compile;
pub mod connections;
pub mod egress;
mod failing;
mod fences;
pub mod image;
pub mod indices;
pub mod intentions;
pub mod maglev;
pub mod mesh;
pub mod problem;
pub mod routes;
pub mod shares;
pub mod sites;
pub mod snapshot;
#[cfg(test)]
mod tests;
pub mod trace;

pub use compile::{Changes, Compilation, ForwardedPort, compile, pool_service, update};
pub use failing::Failing;
pub use fences::Fences;
pub use image::{MapDelta, MapImage, Ring, Write, diff};
pub use indices::{
    Indices, external_instances_at_kernel_ports, has_host_instance_at_kernel_port, has_kernel_ports, host_ports,
    instance_ports, ipv6_prefix, is_frontend, kernel_ports, own_blocks, ports_at_own_address, remote_blocks, serves,
};
pub use problem::{RouteProblem, RouteProblemKind};
pub use route_tags::edge as tags;
pub use routes::{BackendRoute, BackendState, FrontendRoute, FrontendSource, ServiceRoutes};
pub use snapshot::{LocalEndpoint, Mac, SlotInstance, SlotShortcut, Snapshot, Uplink};
pub use tags::{KernelPort, Proto};
pub use trace::{Observed, explain, is_refused};

// The servers enforce and report the sizes of these tables.
const _: () = {
    use model::routing::limits;
    assert!(limits::NODES_MAX == abi::maps::NODES_MAX as usize);
    assert!(limits::INSTANCES_MAX == abi::maps::BACKENDS_MAX as usize);
    assert!(limits::SERVICES_MAX == abi::maps::RING_HEADS_MAX as usize);
};
