//! The authoritative region's side: sends a replica all objects, and then each change as this server applies it.

use super::{AclReplication, HEARTBEAT, batches};
use catalog::Catalog;
use cluster_state::acl::replication::ReplicationUpdate;
use cluster_state::{RegionLink, Table};
use server_core::raft::Replica;
use server_core::state::watch::Topic;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;
use wire::pb;

/// Less than the time that the caller gives one server, so that it can try another.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(3);
/// Changes within this time share an update.
const COALESCE: Duration = Duration::from_millis(50);

type Update = Result<pb::ReplicationUpdate, Status>;

impl AclReplication {
    /// Opens the stream to a linked region, in place of the one that it may have.
    pub(crate) async fn open_stream(&self, link: &RegionLink) -> Result<mpsc::Receiver<Update>, Status> {
        let own = self.regions.name();
        let other = &link.region;
        if !self.serves(other) {
            return Err(Status::failed_precondition(match self.source() {
                Some(source) => format!("{own:?} itself replicates from {source:?}; name that region instead"),
                None => format!("{own:?} does not list {other:?} in `federation.replicas`; add it on all its servers"),
            }));
        }
        check_up_to_date(&self.replica).await?;

        // The new entry drops the link's previous `keep`, which ends the task of its previous stream.
        let (sender, updates) = mpsc::channel(1);
        let (keep, replaced) = oneshot::channel();
        let mut streams = self.streams.lock();
        streams.retain(|_, keep| !keep.is_closed());
        streams.insert(link.id, keep);

        let replica = Arc::clone(&self.replica);
        tokio::spawn(async move {
            tokio::select! {
                Err(status) = send_updates(&replica, &sender) => {
                    let _ = sender.try_send(Err(status));
                }
                () = sender.closed() => {}
                _ = replaced => {}
            }
        });
        Ok(updates)
    }
}

async fn send_updates(replica: &Replica, sender: &mpsc::Sender<Update>) -> Result<Infallible, Status> {
    let watch = replica.watches().subscribe(vec![Topic::Table(Table::Access), Topic::Table(Table::Cluster)]);
    let mut sent = Catalog::default();
    loop {
        // The first round compares with an empty catalog, and so sends everything.
        let older = sent;
        let catalog = replica.snapshot();
        let compare = move || (batches(catalog.replicated_edits_since(&older)), catalog);
        let compared = tokio::task::spawn_blocking(compare).await;
        let (parts, catalog) = compared.map_err(|error| Status::internal(error.to_string()))?;

        // Only the last part marks the state as complete. Without changes there is one empty part, which serves as the
        // heartbeat.
        let last = parts.len();
        for (number, edits) in (1..).zip(parts) {
            let update = ReplicationUpdate { edits, complete_at: (number == last).then(|| catalog.index()) };
            let message = wire::replication::encode(&update);
            sender.send(Ok(message)).await.map_err(|_| Status::cancelled("the replica has closed the stream"))?;
        }
        sent = catalog;

        match tokio::time::timeout(HEARTBEAT, watch.changed()).await {
            Ok(()) => tokio::time::sleep(COALESCE).await,
            Err(_) => check_up_to_date(replica).await?,
        }
    }
}

/// A server that lags or is cut off would keep revoked tokens alive, or even bring them back.
async fn check_up_to_date(replica: &Replica) -> Result<(), Status> {
    match tokio::time::timeout(BARRIER_TIMEOUT, replica.read_barrier()).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) | Err(_) => Err(Status::unavailable("the server there has no contact with a leader")),
    }
}
