//! TODO

pub(crate) mod events;
pub(crate) mod flows;
pub(crate) mod routes;
pub(crate) mod socket_lb;
pub(crate) mod trace;
