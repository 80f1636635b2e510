//! Copies namespaces, policies, roles and global tokens from the authoritative region.
//!
//! ```text
//!  any server there: source ──stream──> the leader here: wanted ──Catalog::plan_replication──> Raft
//! ```
//!
//! The leader keeps the other region's objects in memory, and compares them with its own catalog. So a conflict that an
//! operator resolves here, or a snapshot that is restored here, needs nothing from the other region.

mod source;
mod wanted;

use super::regions::{RegionError, Regions};
use cluster_state::acl::AclChange;
use cluster_state::acl::replication::{ReplicatedEdit, ReplicationChange};
use cluster_state::{Command, RegionLink, Table};
use futures::StreamExt;
use model::{Index, LinkId, Timestamp};
use parking_lot::Mutex;
use server_core::clock;
use server_core::raft::{ProposeError, Replica};
use server_core::state::watch::Topic;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use wanted::Wanted;
use wire::pb::FollowAclsRequest;
use wire::pb::acl_replication_client::AclReplicationClient;

/// How often an idle source confirms that it is up to date.
const HEARTBEAT: Duration = Duration::from_secs(5);
/// A stream that is silent for this long is opened anew.
const SILENCE_MAX: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long a leader without an authoritative region keeps the copies. While a changed configuration is rolled out, or
/// before `nomad agent` has started beside `consul agent`, the setting is missing for a moment.
const RELEASE_DELAY: Duration = Duration::from_secs(60);
/// Messages and commands are closed once they have this size.
const BATCH_BYTES: usize = 512 << 10;
/// How many messages that have already arrived are taken before the next plan.
const MESSAGES_PER_PLAN: usize = 16;
const CONFLICTS_SHOWN: usize = 3;
/// Its name in `meshctl region list`.
const PART: &str = "ACL replication";

pub struct AclReplication {
    replica: Arc<Replica>,
    regions: Arc<Regions>,
    status: Mutex<ReplicationStatus>,
    /// Dropping a sender ends the stream that this server sends to that region.
    streams: Mutex<BTreeMap<LinkId, oneshot::Sender<Infallible>>>,
}

/// Known only to the leader.
#[derive(Clone, Debug, Default)]
pub struct ReplicationStatus {
    /// Whether changes arrive.
    pub is_running: bool,
    /// The newest index of the authoritative region that has been processed.
    pub index: Index,
    /// When the copies were last known to be complete and up to date.
    pub last_success: Option<Timestamp>,
    /// It names no object, as everybody may read it.
    pub last_error: Option<(Timestamp, String)>,
}

#[derive(Debug, thiserror::Error)]
enum FollowError {
    #[error("{0}")]
    Call(#[from] RegionError),
    #[error("the stream was interrupted: {0}")]
    Interrupted(String),
    #[error("failed to decode an update: {0}")]
    Decode(#[from] wire::ConvertError),
    #[error("failed to store the copies: {0}")]
    Store(#[from] ProposeError),
}

impl AclReplication {
    pub(crate) fn new(replica: Arc<Replica>, regions: Arc<Regions>) -> Self {
        Self { replica, regions, status: Mutex::default(), streams: Mutex::default() }
    }

    /// The configured authoritative region, unless it is this one.
    pub fn source(&self) -> Option<&str> {
        self.regions.settings().authoritative_region.as_deref().filter(|region| *region != self.regions.name())
    }

    pub fn status(&self) -> ReplicationStatus {
        self.status.lock().clone()
    }

    /// Whether this region gives its objects to that one. Copies are not passed on, so there are no cycles.
    fn serves(&self, region: &str) -> bool {
        self.source().is_none() && self.is_replica(region)
    }

    /// Whether the operator trusts that region with global tokens. A replica cannot tell otherwise who else is one.
    pub fn is_replica(&self, region: &str) -> bool {
        self.regions.settings().allows_replica(region)
    }

    /// Runs while this server leads.
    pub(crate) async fn run(&self) {
        *self.status.lock() = ReplicationStatus::default();
        let cluster = self.replica.watches().subscribe(vec![Topic::Table(Table::Cluster)]);
        loop {
            // The catalog refuses a region's objects while it has copies of another region, so those are released
            // first.
            if let Err(error) = self.release_abandoned_copies().await {
                tracing::warn!(%error, "failed to end the replication of ACLs; will retry");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }

            let Some(link) = self.source().and_then(|region| self.regions.find(region).ok()) else {
                if let Some(region) = self.source() {
                    self.set_error(format!("region {region:?} is not linked; link it with `meshctl region join`"));
                }
                cluster.changed().await;
                continue;
            };

            tokio::select! {
                Err(error) = self.follow(&link) => {
                    let problem = format!("{error}; changes and revocations do not arrive");
                    self.regions.report(link.id, PART, Some(problem.clone()));
                    self.set_error(problem);
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                () = super::regions::when_removed(Arc::clone(&self.replica), link.id) => {}
            }
        }
    }

    /// Tokens that their region can no longer revoke must not stay valid, unless this region takes its place.
    async fn release_abandoned_copies(&self) -> Result<(), ProposeError> {
        let Some(region) = self.replica.snapshot().acl().authoritative_region().map(str::to_owned) else {
            return Ok(());
        };

        // The copies are released at once if the link is gone or another region is configured. A setting that is merely
        // missing may come back, so the copies are kept for a while.
        let configured = self.regions.settings().authoritative_region.as_deref();
        if let Ok(link) = self.regions.find(&region) {
            match configured {
                Some(configured) if configured == region => return Ok(()),
                Some(_) => {}
                None => {
                    let unlinked = super::regions::when_removed(Arc::clone(&self.replica), link.id);
                    let _ = tokio::time::timeout(RELEASE_DELAY, unlinked).await;
                }
            }
        }

        let keep_tokens = configured == Some(self.regions.name());
        self.propose(ReplicationChange::Release { keep_tokens }).await?;
        tracing::warn!(region, keep_tokens, "ACLs are no longer replicated from the region; its objects are local now");
        Ok(())
    }

    async fn follow(&self, link: &RegionLink) -> Result<Infallible, FollowError> {
        let open = |channel| async move { AclReplicationClient::new(channel).follow(FollowAclsRequest {}).await };
        let (stream, _lease) = self.regions.call(link, open).await?;
        let mut stream = stream.ready_chunks(MESSAGES_PER_PLAN);

        let mut wanted = Wanted::default();
        let mut conflicts = Vec::new();
        let mut restored_at = None;
        loop {
            // An idle source sends heartbeats, so silence means that the stream is broken.
            let received = tokio::time::timeout(SILENCE_MAX, stream.next()).await.ok().flatten();
            for message in received.ok_or_else(|| FollowError::Interrupted("no more updates arrive".to_owned()))? {
                let message = message.map_err(|status| FollowError::Interrupted(status.message().to_owned()))?;
                wanted.apply(wire::replication::decode(message)?);
            }
            let Some(index) = wanted.complete_at() else { continue };

            // Plan again if either side may have changed: the source's objects, or this catalog by a restore or by an
            // operator who resolves a conflict. The first complete state is always planned, because `restored_at`
            // begins as `None`.
            let was_restored = restored_at.replace(self.replica.snapshot().restored_at()) != restored_at;
            if wanted.take_changed() || was_restored || !conflicts.is_empty() {
                conflicts = self.copy(&link.region, &wanted).await?;
            }
            self.on_synchronized(link, index, &conflicts);
        }
    }

    /// Returns the conflicts.
    async fn copy(&self, region: &str, wanted: &Wanted) -> Result<Vec<String>, FollowError> {
        let catalog = self.replica.snapshot();
        let objects = wanted.objects();
        let is_first = catalog.acl().authoritative_region() != Some(region);
        let planned = tokio::task::spawn_blocking(move || catalog.plan_replication(&objects)).await;
        let plan = planned.map_err(|error| FollowError::Interrupted(error.to_string()))?;

        // The first command records the authoritative region, so it is proposed even without edits.
        if is_first || !plan.edits.is_empty() {
            for edits in batches(plan.edits) {
                self.propose(ReplicationChange::Copy { region: region.to_owned(), edits }).await?;
            }
        }
        Ok(wanted.overflow().into_iter().chain(plan.conflicts.into_values()).collect())
    }

    async fn propose(&self, change: ReplicationChange) -> Result<(), ProposeError> {
        self.replica.propose(Command::ChangeAcl(AclChange::Replicate(change))).await.map(drop)
    }

    fn on_synchronized(&self, link: &RegionLink, index: Index, conflicts: &[String]) {
        self.regions.report(link.id, PART, summary(conflicts));
        if conflicts.is_empty() {
            self.status.lock().last_success = Some(clock::now());
        } else {
            self.set_error(format!("objects in conflict: {}; see `meshctl region list`", conflicts.len()));
        }
        let mut status = self.status.lock();
        status.is_running = true;
        status.index = index;
    }

    fn set_error(&self, problem: String) {
        let mut status = self.status.lock();
        // The same problem is logged again only after a success in between.
        if status.last_error.as_ref().is_none_or(|(at, known)| *known != problem || Some(*at) < status.last_success) {
            tracing::warn!(problem, "failed to replicate ACLs");
        }
        status.is_running = false;
        status.last_error = Some((clock::now(), problem));
    }
}

fn summary(conflicts: &[String]) -> Option<String> {
    let (shown, others) = conflicts.split_at(conflicts.len().min(CONFLICTS_SHOWN));
    let more = if others.is_empty() { String::new() } else { format!(". And {} more", others.len()) };
    (!shown.is_empty()).then(|| shown.join(". ") + &more)
}

/// Splits the edits into parts that each fit into a message or a command. There is at least one.
fn batches(edits: Vec<ReplicatedEdit>) -> Vec<Vec<ReplicatedEdit>> {
    let mut all = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    for edit in edits {
        if bytes >= BATCH_BYTES {
            all.push(std::mem::take(&mut batch));
            bytes = 0;
        }
        bytes += wire::replication::size_of(&edit);
        batch.push(edit);
    }
    all.push(batch);
    all
}
