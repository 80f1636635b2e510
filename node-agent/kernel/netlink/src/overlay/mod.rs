//! The node's routes to allocations on other nodes: through the overlay link, or plain routes without a tunnel. Also the
//! WireGuard device that encrypts tunnels.

pub(crate) mod link;
pub(crate) mod plain_routes;
mod unreachable_routes;
pub(crate) mod wireguard;
