//! The lifecycle hooks of a server. An instance refresh keeps the quorum because a new server is in service only when
//! it votes, and an old one is terminated only when it has left.

use crate::cluster::membership::{Membership, MembershipError};
use cloud::Instance;
use server_core::housekeeping;
use server_core::snapshot::SnapshotSaver;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a server tries to leave. The last voter cannot, until the group has started another server.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5 * 60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Completes the termination hook of a server that belongs to no cluster.
pub(crate) async fn run_without_cluster(instance: Option<&Instance>) -> Infallible {
    if let Some(instance) = instance {
        instance.terminating().await;
        instance.complete_termination().await;
    }
    std::future::pending().await
}

/// Completes the launch hook when this server votes. Returns when the instance is being terminated.
pub(crate) async fn serve_until_terminated<'a>(
    membership: &Membership,
    instance: Option<&'a Instance>,
) -> &'a Instance {
    let Some(instance) = instance else { return std::future::pending().await };
    let launch = async {
        let mut status = membership.replica.status().clone();
        let votes = status.wait_for(|status| status.voters.contains(&membership.replica.id().0)).await.is_ok();
        if votes {
            instance.complete_launch().await;
        }
        std::future::pending().await
    };

    tokio::select! {
        never = launch => never,
        () = instance.terminating() => instance,
    }
}

/// Leaves the cluster while the termination hook waits. If that fails, this server may have the only copy of the state.
pub(crate) async fn leave(membership: &Membership, instance: &Instance, snapshots: Option<&SnapshotSaver>) {
    tracing::info!("the Auto Scaling group terminates this instance; leaving the cluster");
    let leave = async {
        if timeout(LEAVE_TIMEOUT, housekeeping::scope(remove_self(membership))).await.is_ok() {
            return;
        }
        tracing::error!(
            timeout_s = LEAVE_TIMEOUT.as_secs(),
            "timed out leaving the cluster; the instance will be terminated anyway"
        );
        if let Some(snapshots) = snapshots.filter(|_| membership.replica.is_leader())
            && let Err(error) = snapshots.save().await
        {
            tracing::error!(%error, "failed to save a last snapshot");
        }
    };

    tokio::select! {
        () = leave => {}
        never = instance.delay_termination() => match never {},
    }
}

async fn remove_self(membership: &Membership) {
    let mut last_error = String::new();
    loop {
        match membership.remove_server(membership.replica.id()).await {
            Ok(()) | Err(MembershipError::Unknown(_)) => break,
            // The response to an earlier attempt was lost, and the others have since rejected this server.
            Err(_) if membership.data_dir.was_removed() => break,
            Err(error) if error.to_string() == last_error => {}
            Err(error) => {
                tracing::warn!(%error, "failed to leave the cluster; will retry");
                last_error = error.to_string();
            }
        }
        sleep(RETRY_INTERVAL).await;
    }

    tracing::info!("left the cluster");
    // Otherwise a restart before the termination would join again.
    if let Err(error) = membership.data_dir.mark_removed(true) {
        tracing::warn!(%error, "failed to record that this server has left");
    }
}
