//! TODO

pub(crate) mod exec;
pub(crate) mod handle;
pub(crate) mod lock;
pub(crate) mod spec;
pub(crate) mod state;
