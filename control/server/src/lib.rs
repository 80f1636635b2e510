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
//! A module imports only from those listed after it:
//!
//! | module | owns |
//! |---|---|
//! | `startup` | starting, stopping, creating a cluster, recovery and restore |
//! | [`rpc`] | the gRPC port: connections, authentication, limits, services |
//! | `server_state` | [`ServerState`], which wires the subsystems together |
//! | [`leader`] | what runs only on the leader: failure detection, autopilot, deployments, drains, GC |
//! | [`mod@traffic`] | the figures that nodes report, and their copies on the other servers |
//! | [`audit_log`] | the files of the audit log, its checkpoints and exports |
//! | [`certificates`] | the ingress's certificates: variables, Vault, ACME |
//! | [`scheduling`] | evaluations to plans; periodic and parameterized jobs |
//! | [`nodes`] | agent sessions, routing data, tunnels, node status, CSI volumes |
//! | [`cluster`] | joining and leaving, links to other regions, AWS |
//! | [`config`] | the settings of a server |
//! | `joiner` | the handle for `agent/join` |
//! | [`auth`] | ACL tokens, the certificate authority, workload identities |
//! | [`snapshot`] | operator snapshots |
//! | [`raft`] | the replica: proposing, consistent reads, the state machine, transport |
//! | [`state`], [`stats`], `data_dir`, `housekeeping`, [`clock`], [`util`] | watches and events, counters, files, time |

pub mod audit_log;
pub mod auth;
pub mod certificates;
pub mod clock;
pub mod cluster;
pub mod config;
mod data_dir;
mod housekeeping;
mod joiner;
pub mod leader;
pub mod nodes;
pub mod raft;
pub mod rpc;
pub mod scheduling;
mod server_state;
pub mod snapshot;
mod startup;
pub mod state;
pub mod stats;
pub mod token_secrets;
pub mod traffic;
pub mod util;

pub use crate::auth::TokenRequest;
pub use crate::auth::workload_identity::IdentityConfig;
pub use crate::config::{AwsConfig, CallerHttp, ConfigError, HTTP_PORT, Mode, NodeApi, RPC_PORT, ServerConfig, Timing};
pub use crate::data_dir::DataDirError;
pub use crate::joiner::{JoinPeerError, JoinReport, Joiner};
pub use crate::raft::ProposeError;
pub use crate::rpc::http::{HttpApi, NodePlace};
pub use crate::server_state::ServerState;
pub use crate::snapshot::file::{SnapshotError, SnapshotMeta, read_snapshot};
pub use crate::snapshot::{SnapshotSchedule, SnapshotStore};
pub use crate::startup::{
    NewHttpApi, RecoverError, RestoreError, RestoreSource, RunError, Server, StartError, has_cluster, open_http,
    recover, restore, run, waiting_router, waits_for_others,
};
pub use http_util::{ListenerOptions, UnixSocket};
pub use pki::{ClusterSecret, JoinCertificate, JoinKey, JoinSecrets, SealKey};
