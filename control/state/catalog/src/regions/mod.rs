//! Other regions: the links to their clusters, and the services that they export to this one.

mod import_vips;
mod imports;
mod links;

use cluster_state::federation::ImportState;
use cluster_state::{CatalogImage, RegionLink};
use imbl::{OrdMap, OrdSet};
use model::LinkId;
use std::mem::take;
use std::sync::Arc;

/// What this region knows of the others.
#[derive(Clone, Debug, Default)]
pub struct Regions {
    /// There is at most one link to each region.
    links: OrdMap<LinkId, Arc<RegionLink>>,
    revoked: OrdSet<String>,
    imports: ImportState,
}

impl Regions {
    /// Moves this subject's records out of the image.
    pub(crate) fn take_from(image: &mut CatalogImage) -> Self {
        Self {
            links: take(&mut image.links).into_iter().map(|link| (link.id, Arc::new(link))).collect(),
            revoked: take(&mut image.revoked_regions).into_iter().collect(),
            imports: take(&mut image.imports),
        }
    }

    /// Carries the links and revocations over a restore.
    pub(crate) fn keep_links(&mut self, before: &Self) {
        self.links = before.links.clone();
        self.revoked = before.revoked.clone();
    }
}
