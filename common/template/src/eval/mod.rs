//! TODO

pub(crate) mod budget;
pub(crate) mod context;
pub(crate) mod exec;
pub(crate) mod format;
pub(crate) mod value;
