//! The lower layers of a server: its replica of the cluster state, its files, and the identities of its callers.
//! `server` and the other `server-` crates build on them.
//!
//! To change something, propose a command to the [`raft::Replica`] and wait for the result of applying it. To read,
//! take the newest catalog, which is an immutable snapshot.
//!
//! A module imports only from those listed after it:
//!
//! | module | owns |
//! |---|---|
//! | [`audit_log`] | the files of the audit log, its checkpoints and exports |
//! | [`auth`] | ACL tokens, the certificate authority, workload identities |
//! | [`snapshot`] | operator snapshots |
//! | [`raft`] | the replica: proposing, consistent reads, the state machine, transport |
//! | [`state`], [`stats`] | watches and events; counters |
//! | [`data_dir`], [`clock`], [`util`] | files, time, small utilities |
//! | [`housekeeping`] | which proposals wait when Raft's queue is full |
//!
//! Long-running tasks return a `BoxFuture`. The body of an `async fn` is compiled in every crate that polls it, whereas
//! a boxed future is compiled once, here.

pub mod audit_log;
pub mod auth;
pub mod clock;
pub mod data_dir;
pub mod housekeeping;
pub mod raft;
pub mod snapshot;
pub mod state;
pub mod stats;
pub mod util;
