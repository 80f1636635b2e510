//! The main function of a server process: signals, readiness, and the lifecycle hooks of an Auto Scaling group.

use super::provision::waits_for_others;
use super::{NewHttpApi, Server, StartError};
use crate::cluster::aws::lifecycle;
use crate::config::ServerConfig;
use tokio::signal::unix::{SignalKind, signal};

#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error("failed to install a signal handler")]
    Signal(#[from] std::io::Error),
    #[error(transparent)]
    Start(#[from] StartError),
    /// The cluster has removed this server. Contains a message for the operator.
    #[error("{0}")]
    Removed(String),
}

/// Why a server stops serving.
enum End<'a> {
    Stopped,
    Removed(String),
    /// To start again as a member of another cluster.
    Merging,
    Terminated(&'a cloud::Instance),
}

/// Starts a server and runs it until SIGINT or SIGTERM. Calls `ready` when the server has caught up with the cluster,
/// so that the next one may be restarted; while a new cluster forms, at once, as the others may be started only then.
pub async fn run(config: ServerConfig, new_http_api: NewHttpApi, ready: impl Fn()) -> Result<(), RunError> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut stop = std::pin::pin!(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    });
    while run_once(config.clone(), new_http_api, &ready, &mut stop).await? == Next::Restart {}
    Ok(())
}

#[derive(PartialEq, Eq)]
enum Next {
    Exit,
    Restart,
}

async fn run_once(
    config: ServerConfig,
    new_http_api: NewHttpApi,
    ready: impl Fn(),
    mut stop: impl Future<Output = ()> + Unpin,
) -> Result<Next, RunError> {
    let instance = config.aws.instance.clone();
    // Report readiness before waiting, because whoever starts the other servers may wait for that report.
    let waits = waits_for_others(&config);
    if waits {
        ready();
    }

    // Starting may wait for other servers, and must be interruptible meanwhile.
    let server = tokio::select! {
        server = Server::start(config, new_http_api) => server?,
        never = lifecycle::run_without_cluster(instance.as_ref()), if waits => match never {},
        () = &mut stop => return Ok(Next::Exit),
    };

    // Serve until there is a reason to stop. The last branch only reports readiness, and never completes.
    let membership = server.state().membership();
    let snapshots = server.state().snapshot_saver();
    let end = tokio::select! {
        () = &mut stop => End::Stopped,
        () = server.merge_requested() => End::Merging,
        reason = server.removed() => End::Removed(reason),
        instance = lifecycle::serve_until_terminated(membership, instance.as_ref()) => tokio::select! {
            () = lifecycle::leave(membership, instance, snapshots) => End::Terminated(instance),
            () = &mut stop => End::Stopped,
        },
        never = async {
            server.caught_up().await;
            ready();
            std::future::pending().await
        } => never,
    };

    tracing::info!("stopping");
    if matches!(end, End::Merging) {
        server.shutdown_and_discard().await.map_err(StartError::from)?;
        return Ok(Next::Restart);
    }
    server.shutdown().await;
    match end {
        End::Stopped | End::Merging => {}
        End::Removed(reason) => return Err(RunError::Removed(reason)),
        // The process stays alive, because a supervisor would restart it.
        End::Terminated(instance) => tokio::select! {
            () = instance.complete_termination() => stop.await,
            () = &mut stop => {}
        },
    }
    Ok(Next::Exit)
}
