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

mod authority;
mod autopilot;
mod aws;
mod backup;
mod barred;
mod callers;
mod clock;
mod config;
mod connect;
mod datadir;
mod draft;
mod due_steps;
mod duty_stats;
mod evals;
mod events;
#[cfg(test)]
mod fixtures;
mod form;
mod http;
mod inherit;
mod join;
mod leader;
mod locks;
mod lookup;
mod member;
mod membership;
mod nodes;
mod peers;
mod raft_thread;
mod refusals;
mod regions;
mod renewal;
mod routing;
mod rpc;
mod rpc_connections;
mod rpc_limits;
mod scheduling;
mod self_drain;
mod sent;
mod servers;
mod sessions;
mod snapshot_transfer;
mod snapshots;
mod start;
mod state_machine;
mod taken;
mod task_identity;
mod tunnels;
mod turns;
mod variables;
mod volumes;
mod waits;
mod workload;

pub use aws::AwsConfig;
pub use backup::{SnapshotError, SnapshotMeta, read_snapshot};
pub use config::{ConfigError, HTTP_PORT, Mode, NodeApi, RPC_PORT, ServerConfig, Timing};
pub use datadir::DataDirError;
pub use http::routes;
pub use identity::{ClusterSecret, SealKey};
pub use member::ProposeError;
pub use snapshots::{RestoreSource, SnapshotSchedule, SnapshotStore, restore};
pub use start::{Server, TokenRequest, recover};
pub use workload::IdentityConfig;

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
    let waits = start::waits_for_others(&config);
    if waits {
        ready();
    }
    // Starting may wait for other servers, and must be interruptible meanwhile.
    let server = tokio::select! {
        server = Server::start(config) => server?,
        never = aws::lifecycle::run_without_cluster(instance.as_ref()), if waits => match never {},
        () = &mut stop => return Ok(()),
    };
    let end = tokio::select! {
        () = &mut stop => End::Stopped,
        reason = server.removed() => End::Removed(reason),
        instance = aws::lifecycle::serve_until_terminated(server.member(), instance.as_ref()) => tokio::select! {
            () = aws::lifecycle::leave(server.member(), instance, snapshots.as_ref()) => End::Terminated(instance),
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
