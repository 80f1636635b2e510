//! The server: provides clock, randomness, disk and network to `consensus`, `catalog`, `broker` and `scheduler`, which
//! make the decisions. The HTTP handlers are in the `http-api` crate; see [`HttpApi`].
//!
//! ```text
//!   HTTP 4646 (http-api) ──┐                      ┌─> apply thread: catalog ──watch──> readers, sessions, broker
//!   gRPC 4647 (mTLS) ──────┼─> propose ─> Raft ───┤
//!   the leader's duties ───┘      └─ a follower   └─> log on disk
//!                                    forwards it
//! ```
//!
//! To change something, propose a command and wait for the result of applying it. To read, take the newest catalog,
//! which is an immutable snapshot. Only the leader holds sessions of agents, schedules, and marks nodes down.
//!
//! The replica and authentication are in `server-core`, and each subsystem has a `server-` crate of its own, which gets
//! the handles that it needs from here. All are re-exported, so that the front ends depend on this crate alone.
//!
//! A module imports only from those listed after it:
//!
//! | module | owns |
//! |---|---|
//! | `startup` | starting, stopping, creating a cluster, recovery and restore |
//! | [`rpc`] | the gRPC port: connections, authentication, limits, services |
//! | `server_state` | [`ServerState`], which wires the subsystems together |
//! | [`leader`] | what runs only on the leader: failure detection, autopilot, deployments, drains, GC |
//! | [`cluster`] | joining and leaving, links to other regions, AWS |
//! | [`config`] | the settings of a server |
//! | `joiner` | the handle for `agent/join` |

pub mod cluster;
pub mod config;
mod joiner;
pub mod leader;
pub mod rpc;
mod server_state;
mod startup;
pub mod token_secrets;

pub use crate::config::{AwsConfig, CallerHttp, ConfigError, HTTP_PORT, Mode, NodeApi, RPC_PORT, ServerConfig, Timing};
pub use crate::joiner::{JoinPeerError, JoinReport, Joiner};
pub use crate::rpc::http::{HttpApi, NodePlace};
pub use crate::server_state::ServerState;
pub use crate::startup::{
    NewHttpApi, RecoverError, RestoreError, RestoreSource, RunError, Server, StartError, has_cluster, open_http,
    recover, restore, run, waiting_router, waits_for_others,
};
pub use http_util::{ListenerOptions, UnixSocket};
pub use pki::{ClusterSecret, JoinCertificate, JoinKey, JoinSecrets, SealKey};
pub use server_certificates as certificates;
pub use server_core::auth::TokenRequest;
pub use server_core::auth::workload_identity::IdentityConfig;
pub use server_core::data_dir::{API_CERTIFICATE_FILE, DataDirError};
pub use server_core::raft::ProposeError;
pub use server_core::snapshot::file::{SnapshotError, SnapshotMeta, read_snapshot};
pub use server_core::snapshot::{SnapshotSchedule, SnapshotStore};
pub use server_core::{audit_log, auth, clock, raft, snapshot, state, stats, util};
pub use server_nodes as nodes;
pub use server_scheduling as scheduling;
pub use server_storage::{pushed_images, volume_moves};
pub use server_traffic as traffic;
