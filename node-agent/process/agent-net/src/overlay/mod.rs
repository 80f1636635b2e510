//! The node's part in the overlay network: its own addresses and link, next hops, plain routes and WireGuard.

pub mod client_hops;
pub mod interface;
pub mod next_hops;
pub mod plain_routes;
pub mod routers;
pub mod source_check;
pub mod wireguard;
