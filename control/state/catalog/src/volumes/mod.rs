//! Storage for allocations: CSI volumes and dynamic host volumes.

mod csi_volumes;
mod host_volumes;
mod image_claims;
mod moves;
mod sticky_claims;
mod users;

use crate::Change;
use crate::watch::changes::diff_rows;
use cluster_state::scheduling::claims::Claims;
use cluster_state::{CatalogImage, CsiVolume};
use host_volumes::HostVolumes;
use imbl::OrdMap;
use std::mem::take;
use std::sync::Arc;

/// The volumes of both kinds, and the claims of allocations on CSI volumes.
#[derive(Clone, Debug, Default)]
pub struct Volumes {
    /// Keyed by [`model::namespace::key()`], like services.
    csi: OrdMap<String, Arc<CsiVolume>>,
    /// The allocations that use each CSI volume, including volumes that are not registered. Derived from allocations.
    claims: OrdMap<String, Arc<Claims>>,
    host: HostVolumes,
    /// Neither a snapshot nor a returning node brings these host volumes back.
    pub(crate) deleted: Arc<Vec<model::HostVolumeId>>,
    sticky: sticky_claims::StickyClaims,
}

impl Volumes {
    pub(crate) fn changes_since(&self, older: &Self, changes: &mut Vec<Change>) {
        diff_rows(&older.csi, &self.csi, |row| changes.push(Change::Volume(row)));
        self.host.changes_since(&older.host, changes);
    }

    /// Moves this subject's records out of the image. Claims are added as the allocations are loaded.
    pub(crate) fn take_from(image: &mut CatalogImage) -> Self {
        let mut volumes = Self {
            csi: take(&mut image.volumes).into_iter().map(|volume| (volume.id.clone(), Arc::new(volume))).collect(),
            claims: OrdMap::new(),
            host: HostVolumes::from_records(take(&mut image.host_volumes)),
            deleted: Arc::new(take(&mut image.deleted_host_volumes)),
            sticky: OrdMap::new(),
        };
        for claim in take(&mut image.sticky_claims) {
            volumes.insert_sticky_claim(claim);
        }
        volumes
    }
}
