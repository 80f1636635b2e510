//! Builds the responses of `meshctl route` and its subcommands from the compiled routes and the kernel's maps.

pub mod events;
pub mod flows;
pub mod mesh_trace;
pub mod routes;
pub mod socket_lb;
pub mod trace;
