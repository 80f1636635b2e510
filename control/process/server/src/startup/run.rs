//! The main function of a server process: signals, readiness, and the lifecycle hooks of an Auto Scaling group.

use super::provision::waits_for_others;
use super::{NewHttpApi, RecoverError, Server, StartError, recover};
use crate::cluster::aws::lifecycle;
use crate::config::ServerConfig;
use tokio::signal::unix::{SignalKind, signal};

#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error("failed to install a signal handler")]
    Signal(#[from] std::io::Error),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error("failed to recover from an older copy of the data directory")]
    Recover(#[from] RecoverError),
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
    /// Its data directory is an older copy.
    Reverted,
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
    // A process recovers only once, so that no node can keep it from serving.
    let mut may_recover = true;
    loop {
        match run_once(config.clone(), new_http_api, &ready, may_recover, &mut stop).await? {
            Next::Exit => return Ok(()),
            Next::Restart => {}
            Next::Recover => {
                tracing::warn!(
                    "a node has seen changes that this server lacks, so its data directory is an older copy; taking over \
                     the nodes' jobs and volumes. Keys, variables and tokens stay as the copy has them"
                );
                recover(&config.data_dir, &config.name)?;
                may_recover = false;
            }
        }
    }
}

enum Next {
    Exit,
    Restart,
    Recover,
}

async fn run_once(
    config: ServerConfig,
    new_http_api: NewHttpApi,
    ready: impl Fn(),
    may_recover: bool,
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
    let snapshots = server.state().snapshot_saver().map(AsRef::as_ref);
    let end = tokio::select! {
        () = &mut stop => End::Stopped,
        () = server.merge_requested() => End::Merging,
        () = server.state().sessions().recovery_requested(), if may_recover => End::Reverted,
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
        End::Reverted => return Ok(Next::Recover),
        End::Removed(reason) => return Err(RunError::Removed(reason)),
        // The process stays alive, because a supervisor would restart it.
        End::Terminated(instance) => tokio::select! {
            () = instance.complete_termination() => stop.await,
            () = &mut stop => {}
        },
    }
    Ok(Next::Exit)
}
