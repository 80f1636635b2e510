//! Lets the node write only to the stores of its own cluster, and not to the empty mount point of one.

use crate::local::LocalVolume;
use crate::operations::Operation;
use crate::stores::Worker;
use crate::{Result, VolumeData, VolumeError, blocking};
use agent_allocs::host_volumes::Record;
use model::node::volume_backup::KNOWN_STORE_PREFIX;
use nomad_api::{StoreState, StoreStatus, StoresRequest};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use usertext::one_line;
use volume_backup::worker::{Reply, Request};
use volume_backup::{Ownership, Snapshot};

/// Shorter than the servers wait for the node, so that one store that hangs does not hide the others.
const REVIEW_TIMEOUT: Duration = Duration::from_secs(20);

/// The node has found an owner in the store, by whose name this is kept.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct KnownStore {
    destination: String,
}

impl Record for KnownStore {
    const FOLDER: &str = "stores";
}

/// What is remembered of a store.
#[derive(Clone, Copy, Default)]
struct History {
    has_seen_owner: bool,
    /// It has made backups there, also if that was before stores had owners.
    has_written: bool,
    /// Another node has seen an owner there.
    is_known_to_others: bool,
}

impl VolumeData {
    /// Like [`Self::open_store`], for a worker that changes the store, or the repository of `volume` in it.
    pub(crate) async fn open_own_store(
        &self,
        name: &str,
        volume: Option<&LocalVolume>,
        operation: Option<Operation>,
    ) -> Result<Worker> {
        let mut worker = self.open_store(name, operation).await?;
        let repository = volume.map(|volume| self.repository_of(volume)).transpose()?;
        let state = self.state_of_store(&mut worker, name, repository).await?;
        if let Some(problem) = state.problem() {
            return Err(VolumeError::Failed(format!("backup store {name:?} {problem}")));
        }
        if state == StoreState::New {
            self.take_store(&mut worker, name).await?;
        }
        Ok(worker)
    }

    /// The backups in a folder of the store. An empty mount point is an error, not a store without backups.
    pub(crate) async fn list_store(&self, name: &str, folder: String) -> Result<Vec<Snapshot>> {
        let mut worker = self.open_store(name, None).await?;
        let snapshots = worker.snapshots(&Request::List { folder }).await?;
        if snapshots.is_empty() {
            let state = self.state_of_store(&mut worker, name, None).await?;
            if let (StoreState::Missing, Some(problem)) = (state, state.problem()) {
                let node = &self.description.node().name;
                return Err(VolumeError::Failed(format!("on node {node:?}, backup store {name:?} {problem}")));
            }
        }
        Ok(snapshots)
    }

    pub(crate) async fn review_stores(&self, request: &StoresRequest) -> Vec<StoreStatus> {
        let stores = self.description.node_config().backup_stores.into_iter().filter(|(name, _)| request.covers(name));
        let reviews = stores.map(|(name, store)| async move {
            let reviewed = async {
                let mut worker = self.open_store(&name, None).await?;
                let state = match self.state_of_store(&mut worker, &name, None).await? {
                    StoreState::Own if self.lacks_a_repository(&name).await? => StoreState::Missing,
                    state => state,
                };
                if !request.takes(state) {
                    return Ok(state);
                }
                self.take_store(&mut worker, &name).await?;
                if state == StoreState::Missing {
                    self.forget_backups_in(&name);
                }
                Ok::<_, VolumeError>(StoreState::Own)
            };
            let reviewed = match tokio::time::timeout(REVIEW_TIMEOUT, reviewed).await {
                Ok(reviewed) => reviewed.map_err(|error| one_line(&error)),
                Err(_) => Err(format!("the store has not answered for {} s", REVIEW_TIMEOUT.as_secs())),
            };
            StoreStatus::new(&name, store.destination.to_string(), &self.description.node().name, reviewed)
        });
        futures::future::join_all(reviews).await
    }

    async fn lacks_a_repository(&self, store: &str) -> Result<bool> {
        for volume in self.local_volumes() {
            let was_backed_up = self.schedule.state_of(&volume).last.is_some_and(|last| last.store == store);
            if was_backed_up && self.check_has_repository(store, &self.repository_of(&volume)?).await.is_err() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn state_of_store(&self, worker: &mut Worker, name: &str, repository: Option<String>) -> Result<StoreState> {
        let cluster = self.cluster_id().await?;
        let known = self.records.get::<KnownStore>(name);
        let here = self.known_store(name)?;
        let has_seen_owner = known.as_ref() == Some(&here);
        // This comes before the look at the store, of which another node may become the first user at any moment.
        let mut is_known_to_others = Ok(false);
        if !has_seen_owner && cluster.is_some() {
            is_known_to_others = self.servers.is_store_known(name, &here.destination).await;
        }
        let Reply::Ownership(found) = worker.request(&Request::Ownership { repository }).await? else {
            return Err(VolumeError::Failed("unexpected reply of the backup worker".to_owned()));
        };
        if let (Ownership::Empty, Err(cause)) = (&found, &is_known_to_others) {
            return Err(VolumeError::Failed(format!(
                "backup store {name:?} is empty, and no server says whether it is new or not mounted: {cause}"
            )));
        }
        let history = History {
            has_seen_owner,
            is_known_to_others: is_known_to_others == Ok(true),
            // An operator may have given the name to another place.
            has_written: known.is_none() && self.schedule.has_written_to(name),
        };
        if matches!(found, Ownership::Owned(_)) && !history.has_seen_owner {
            self.remember_store(name, &here);
        }
        Ok(judge(&found, cluster.as_deref(), history))
    }

    async fn take_store(&self, worker: &mut Worker, name: &str) -> Result<()> {
        let Some(cluster) = self.cluster_id().await? else { return Ok(()) };
        worker.request(&Request::SetOwner { cluster }).await?;
        tracing::info!(store = name, "this cluster now owns the backup store");
        self.remember_store(name, &self.known_store(name)?);
        Ok(())
    }

    fn known_store(&self, name: &str) -> Result<KnownStore> {
        Ok(KnownStore { destination: self.store(name)?.destination.to_string() })
    }

    /// A full disk must not prevent a backup.
    fn remember_store(&self, name: &str, known: &KnownStore) {
        if let Err(error) = self.records.save(name, known) {
            tracing::warn!(store = name, error = one_line(&error), "failed to record a backup store");
        }
        self.publish_known_stores();
    }

    /// By these, a node on which a share has never been mounted tells its mount point from a new store.
    pub(crate) fn publish_known_stores(&self) {
        let known = self.records.all::<KnownStore>().into_iter().map(|(name, store)| (name, store.destination));
        self.description.set_attributes(KNOWN_STORE_PREFIX, known.collect());
    }

    async fn cluster_id(&self) -> Result<Option<String>> {
        let state = self.node_state.clone();
        blocking(move || state.cluster_id().map_err(|error| VolumeError::Failed(one_line(&error)))).await
    }
}

/// `cluster` is unknown while the servers run 0.5.0.
fn judge(found: &Ownership, cluster: Option<&str>, history: History) -> StoreState {
    match found {
        Ownership::Owned(owner) if cluster.is_none_or(|own| own == owner) => StoreState::Own,
        Ownership::Owned(_) => StoreState::Foreign,
        _ if history.has_seen_owner => StoreState::Missing,
        Ownership::Empty if history.has_written || history.is_known_to_others => StoreState::Missing,
        // A node that continues backups which it has never made may be part of a restored copy.
        Ownership::Unmarked { has_repository: true } if cluster.is_some() && !history.has_written => {
            StoreState::Foreign
        }
        Ownership::Unmarked { .. } | Ownership::Empty => StoreState::New,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_owner_writes_and_never_below_an_unmounted_share() {
        let new = History::default();
        let upgraded = History { has_written: true, ..new };
        let settled = History { has_seen_owner: true, ..new };
        let old_backups = Ownership::Unmarked { has_repository: true };
        for (found, history, expected) in [
            (Ownership::Owned("real".to_owned()), new, StoreState::Own),
            (Ownership::Owned("drill".to_owned()), settled, StoreState::Foreign),
            (Ownership::Empty, new, StoreState::New),
            (Ownership::Empty, History { is_known_to_others: true, ..new }, StoreState::Missing),
            (Ownership::Empty, upgraded, StoreState::Missing),
            (Ownership::Empty, settled, StoreState::Missing),
            (old_backups.clone(), upgraded, StoreState::New),
            (old_backups.clone(), new, StoreState::Foreign),
            (old_backups, settled, StoreState::Missing),
        ] {
            assert_eq!(judge(&found, Some("real"), history), expected, "{found:?}");
        }
    }
}
