//! A task as the agent and its supervisor share it: the files in its control directory (spec, state, lock), and the
//! agent's handle to it.

pub(crate) mod cluster_dns;
pub(crate) mod exec;
pub(crate) mod handle;
pub(crate) mod image;
pub(crate) mod image_volumes;
pub(crate) mod lock;
pub(crate) mod mount_source;
pub(crate) mod network_view;
pub(crate) mod session;
pub(crate) mod spec;
pub(crate) mod state;
pub(crate) mod writer_lock;
