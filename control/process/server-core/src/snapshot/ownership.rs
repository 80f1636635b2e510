//! Which cluster may save and delete the snapshots in a store. A copy that was restored for a drill has the seal key of the
//! original, and so sees its snapshots.

use super::store::{SnapshotStore, StoreError};
use crate::clock;
use atomic_file::{Durability, PRIVATE};
use catalog::Catalog;
use nomad_api::StoreState;
use std::path::PathBuf;

/// Stays through rotations of the CA and through `server recover`. A restored cluster has another.
pub fn cluster_id(catalog: &Catalog) -> String {
    let first = catalog.cluster().bootstrap_record().map(|record| pki::sha256(&record.authority.certificate_der));
    first.map(|digest| hex::encode(&digest[..16])).unwrap_or_default()
}

pub(super) struct Ownership {
    pub store: SnapshotStore,
    pub seal: String,
    /// On this server's disk. It names the store once that has had an owner, so that its empty mount point is told from it.
    pub record: PathBuf,
}

impl Ownership {
    pub async fn state(&self, catalog: &Catalog) -> Result<StoreState, StoreError> {
        if let Some(owner) = self.store.owner(&self.seal).await? {
            self.remember();
            return Ok(if owner == cluster_id(catalog) { StoreState::Own } else { StoreState::Foreign });
        }
        if self.has_had_owner() {
            return Ok(StoreState::Missing);
        }
        // Snapshots without an owner are from before stores had one. They are this cluster's, unless it has just been restored.
        let predecessor = catalog.cluster().ca_state().predecessor.as_ref();
        let is_restored = predecessor.is_some_and(|lost| !lost.is_own_log && clock::now() < lost.trusted_until);
        let is_foreign = is_restored && !self.store.list(&self.seal).await?.is_empty();
        Ok(if is_foreign { StoreState::Foreign } else { StoreState::New })
    }

    pub async fn take(&self, catalog: &Catalog) -> Result<(), StoreError> {
        self.store.set_owner(&self.seal, cluster_id(catalog)).await?;
        tracing::info!(store = %self.store, "this cluster now owns the store of snapshots");
        self.remember();
        Ok(())
    }

    fn has_had_owner(&self) -> bool {
        std::fs::read_to_string(&self.record).is_ok_and(|known| known == self.store.to_string())
    }

    fn remember(&self) {
        if !self.has_had_owner()
            && let Err(error) =
                atomic_file::write(&self.record, self.store.to_string().as_bytes(), PRIVATE, Durability::Durable)
        {
            tracing::warn!(%error, "failed to record the store of snapshots");
        }
    }
}
