//! TODO

pub(crate) mod aws;
pub(crate) mod join;
pub(crate) mod membership;
pub(crate) mod regions;
