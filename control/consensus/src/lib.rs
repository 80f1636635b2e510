//! Consensus: a Raft group built on raft-rs, its log on disk, and the handle through which the server uses it.
//!
//! ```text
//!  server ── propose / read_index / change / step ──> Raft (handle)
//!                                                       │ one queue
//!                          driver: Core (sans-IO), on whichever thread brings an input
//!                                       Persist │        │ Send      │ Apply
//!                                      IO thread      Transport    apply thread: StateMachine
//!                                  (LogStore, fsync)      │ states of any size, bypassing the log's thread
//!                                                      state files ── Transport ──> state files of a peer
//! ```
//!
//! [`Core`] makes all decisions and never touches a clock, a disk or a socket, so `tests/sim` can drive the
//! same `Core` through crashes, lost writes and broken networks. A message that promises something (a vote,
//! or that this node holds an entry) is sent only after the write that records the promise is on disk.

mod api;
mod applier;
mod batching;
mod core;
mod driver;
mod inbound;
mod inbox;
mod io;
mod log;
#[cfg(debug_assertions)]
pub mod mutation;
mod raft;
mod reads;
mod recover;
mod store;

pub use api::{
    ChangeError, Committed, Config, MembershipChange, OnFatal, PeerState, ProposeError, ReadError, RestoreError, Role,
    SnapshotWriter, StartError, StateMachine, Status, StoreError, Transport, Watcher,
};
pub use core::{
    Applied, Core, CoreConfig, CoreError, Effect, GroupState, Payload, Position, is_leadership_message, is_snapshot,
};
pub use inbound::StepError;
pub use raft::{Pending, Raft};
pub use recover::{RecoverError, Recovered, recover};
pub use store::{
    Base, DiskStore, Loaded, LogStore, MemoryStore, SnapshotWrite, StateReader, StateWriter, Write, genesis,
};
