//! Consensus: a Raft group built on raft-rs, its log on disk, and the handle through which the server uses it.
//!
//! ```text
//!  server ── propose / read_index / change / step ──> Raft (handle)
//!                                                       │ inbox
//!                          driver: Core (sans-IO), on whichever thread brings an input
//!                                       Persist │        │ Send      │ Apply
//!                                      IO thread      Transport    apply thread: StateMachine
//!                                  (LogStore, fsync)                 │ snapshots bypass the IO thread
//!                                                    snapshot files ── Transport ──> snapshot files of a peer
//! ```
//!
//! [`Core`] makes all decisions and never touches a clock, a disk or a socket, so `tests/sim` can drive the same
//! `Core` through crashes, lost writes and broken networks. A message that promises something (a vote, or that this
//! server holds an entry) is sent only after the write that records the promise is on disk.
//!
//! # The path of a command
//!
//! 1. [`Raft::propose`] puts the command into the `inbox`, and runs a round of the `driver` if that is idle.
//! 2. The driver collects a batch of commands (`batching`) and passes it to [`Core::propose`].
//! 3. The core returns [`Effect`]s: send the entries to the followers, and persist them. The `io` thread writes them
//!    to the `store`, syncs it, and reports that to the driver.
//! 4. Once a majority has the entries on disk, the core returns [`Effect::Apply`]. The `applier` thread applies them
//!    to the [`StateMachine`] and resolves the callers' futures.

mod api;
mod applier;
mod batching;
mod core;
mod driver;
mod inbox;
mod io;
mod limit;
pub mod mutation;
mod raft;
mod recover;
mod start;
mod store;
mod threads;

pub use api::{
    ChangeError, Committed, Config, MembershipChange, OnFatal, PeerState, ProposeError, ReadError, RestoreError, Role,
    SnapshotSerializer, StartError, StateMachine, Status, StoreError, Transport, Watcher,
};
pub use core::{
    CommittedEntry, Core, CoreConfig, CoreError, Effect, GroupState, Payload, Position, StepError,
    is_leadership_message, is_snapshot,
};
pub use raft::{Pending, Raft};
pub use recover::{RecoverError, Recovered, recover};
pub use store::{
    DiskStore, LogBase, LogStore, MemoryStore, SnapshotFileReader, SnapshotFileWriter, SnapshotWrite, StoredState,
    Write, genesis,
};
