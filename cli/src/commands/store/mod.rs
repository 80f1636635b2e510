//! TODO

pub(crate) mod event;
pub(crate) mod kv;
pub(crate) mod lock;
pub(crate) mod var_spec;
pub(crate) mod watch;
