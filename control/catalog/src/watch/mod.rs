//! TODO

pub(crate) mod changes;
pub(crate) mod feed;
pub(crate) mod health_indexes;
pub(crate) mod removal_indexes;
