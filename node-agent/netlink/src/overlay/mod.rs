//! TODO

pub(crate) mod link;
pub(crate) mod plain_routes;
