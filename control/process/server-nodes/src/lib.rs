//! The servers' side of nodes: agent sessions, the routing data sent over them, tunnels to agents, node status, and CSI
//! volumes. Only the leader holds sessions.

pub mod adoption;
mod calls;
pub mod coordinates;
pub mod preparations;
pub mod routing;
pub mod routing_lag;
pub mod sessions;
pub mod status;
pub mod tunnels;
pub mod volumes;
