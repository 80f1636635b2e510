//! Stops a server that was started beside servers of a release that it cannot run with.

use super::membership::Membership;
use cluster_state::features::{self, PeerTooOld};
use server_core::raft::Replica;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until the cluster's feature level has reached the baseline. From then on, an old server stops by itself, at the
/// log entry that has raised the level.
pub(crate) async fn watch(
    replica: Arc<Replica>,
    membership: Arc<Membership>,
    must_stop: watch::Sender<Option<String>>,
) {
    tokio::select! {
        () = replica.when_initialized() => {}
        error = first_old_peer(&replica, &membership) => {
            tracing::error!(%error, "this server cannot run in its cluster");
            must_stop.send_replace(Some(error.to_string()));
        }
    }
}

async fn first_old_peer(replica: &Replica, membership: &Membership) -> PeerTooOld {
    loop {
        let catalog = replica.snapshot();
        for server in catalog.cluster().servers().filter(|server| server.id != replica.id()) {
            let Some(hello) = membership.hello_of(server.id).await else { continue };
            if let Err(error) = features::check_peer(&format!("server `{}`", server.name), hello.feature_level) {
                return error;
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
