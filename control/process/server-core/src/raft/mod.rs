//! This server's replica of the cluster state, and what connects it to `consensus`.
//!
//! ```text
//!  Replica::propose ──> the local log, or forwarded to the leader ──> state_machine ──> catalog, events, watches
//!                                         transport <──> peers <──> other servers
//! ```

mod author;
mod chunked_restore;
mod error;
mod leader_term;
mod network_thread;
pub mod peers;
mod pending_proposals;
mod proposal_dedup;
mod propose;
mod replica;
pub mod snapshot_transfer;
pub mod state_machine;
mod transport;

pub use author::{current_author, with_author};
pub use error::{ProposeError, ReadUnavailable};
pub use leader_term::only_in_term;
pub use propose::REQUEST_BYTES_MAX;
pub use propose::{COMMAND_BYTES_MAX, PlannedRegistration, RegistrationPlanner};
pub use replica::{Replica, api_index};
pub use replica::{ReplicaError, ReplicaOptions};
