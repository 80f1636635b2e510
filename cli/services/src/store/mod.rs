//! Commands for the KV store, variables, locks and event streams.

pub mod event;
pub mod kv;
pub mod lock;
pub mod var;
mod var_history;
mod var_lock;
mod var_spec;
pub mod watch;
