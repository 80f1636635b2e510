//! The node's routes to allocations on other nodes: through the overlay link, or plain routes without a tunnel.

pub(crate) mod link;
pub(crate) mod plain_routes;
