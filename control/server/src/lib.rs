//! The server process: a thin shell around `consensus`, `catalog` and `scheduler`, which provides
//! clock, randomness, disk and network.
//!
//! ```text
//!   HTTP 4646 (loopback) ─┐                      ┌─> apply thread: catalog ──watch──> readers, sessions, broker
//!   gRPC 4647 (mTLS) ─────┼─> propose ─> Raft ───┤
//!     Join, Servers,      │      └─ a follower   └─> log on disk
//!     Agents::Session     │         forwards it
//!   leader: broker ───────┘
//! ```
//!
//! To change something, propose a command and wait for the result of applying it. To read, take the
//! newest catalog, which is an immutable snapshot. Only the leader holds sessions of agents,
//! schedules, and declares nodes down.

mod auth;
mod clock;
mod cluster;
mod config;
mod data_dir;
mod http;
mod leader;
mod nodes;
mod raft;
mod rpc;
mod scheduling;
mod snapshot;
mod startup;
mod state;
mod stats;

pub use auth::workload_identity::IdentityConfig;
pub use cluster::aws::AwsConfig;
pub use config::{ConfigError, HTTP_PORT, Mode, NodeApi, RPC_PORT, ServerConfig, Timing};
pub use data_dir::DataDirError;
pub use http::routes;
pub use pki::{ClusterSecret, SealKey};
pub use raft::replica::ProposeError;
pub use snapshot::file::{SnapshotError, SnapshotMeta, read_snapshot};
pub use snapshot::schedule::{RestoreSource, SnapshotSchedule, SnapshotStore};
pub use startup::restore::restore;
pub use startup::{Server, TokenRequest, recover};

pub(crate) use wire::pb;

/// Starts a server and runs it until SIGINT or SIGTERM. Calls `ready` when the server has caught up with the cluster, so
/// that the next one may be restarted; while a new cluster forms, at once, as the others may be started only then.
pub async fn run(config: ServerConfig, ready: impl Fn()) -> anyhow::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let mut stop = std::pin::pin!(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    });
    let (instance, snapshots) = (config.aws.instance.clone(), config.snapshots.clone());
    let waits = startup::waits_for_others(&config);
    if waits {
        ready();
    }
    // Starting may wait for other servers, and must be interruptible meanwhile.
    let server = tokio::select! {
        server = Server::start(config) => server?,
        never = cluster::aws::lifecycle::run_without_cluster(instance.as_ref()), if waits => match never {},
        () = &mut stop => return Ok(()),
    };
    let end = tokio::select! {
        () = &mut stop => End::Stopped,
        reason = server.removed() => End::Removed(reason),
        instance = cluster::aws::lifecycle::serve_until_terminated(server.member(), instance.as_ref()) => tokio::select! {
            () = cluster::aws::lifecycle::leave(server.member(), instance, snapshots.as_ref()) => End::Terminated(instance),
            () = &mut stop => End::Stopped,
        },
        never = async {
            server.caught_up().await;
            ready();
            std::future::pending().await
        } => never,
    };
    tracing::info!("stopping");
    server.shutdown().await;
    match end {
        End::Stopped => {}
        End::Removed(reason) => anyhow::bail!(reason),
        // A process that ended would be started again.
        End::Terminated(instance) => tokio::select! {
            () = instance.complete_termination() => stop.await,
            () = &mut stop => {}
        },
    }
    Ok(())
}

/// Why a server stops serving.
enum End<'a> {
    Stopped,
    Removed(String),
    Terminated(&'a cloud::Instance),
}
