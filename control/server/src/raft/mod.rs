//! TODO

pub(crate) mod chunked_restore;
pub(crate) mod network_thread;
pub(crate) mod peers;
pub(crate) mod pending_proposals;
pub(crate) mod proposal_dedup;
pub(crate) mod replica;
pub(crate) mod snapshot_transfer;
pub(crate) mod state_machine;
