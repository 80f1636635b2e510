//! TODO

pub(crate) mod client_hops;
pub(crate) mod interface;
pub(crate) mod next_hops;
pub(crate) mod plain_routes;
pub(crate) mod source_check;
