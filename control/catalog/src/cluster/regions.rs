//! Links to other clusters, which are this one's other regions.

use crate::cluster::check_name;
use crate::store::invalid;
use crate::{ApplyContext, Catalog};
use model::{LinkChange, LinkId, REGION_DEFAULT, Refusal, RegionLink, Table};
use std::sync::Arc;

const LINKS_MAX: usize = 64;

impl Catalog {
    pub fn links(&self) -> impl Iterator<Item = &Arc<RegionLink>> {
        self.links.values()
    }

    pub fn link(&self, id: LinkId) -> Option<&Arc<RegionLink>> {
        self.links.get(&id)
    }

    pub fn link_to(&self, region: &str) -> Option<&Arc<RegionLink>> {
        self.links.values().find(|link| link.region == region)
    }

    pub(crate) fn change_link(&mut self, at: ApplyContext, change: &LinkChange) -> Result<(), Refusal> {
        match change {
            LinkChange::Add(link) => {
                self.check_region_free(&link.region)?;
                // The other side chooses the id.
                if self.links.contains_key(&link.id) {
                    return Err(invalid(
                        &link.region,
                        "the link id belongs to another region; create a new invitation",
                    ));
                }
                let link = RegionLink { created_at_index: at.index, modified_at_index: at.index, ..link.clone() };
                self.links.insert(link.id, Arc::new(link));
            }
            LinkChange::Update(link) => {
                let existing = self.links.get(&link.id).filter(|existing| existing.region == link.region);
                let created_at_index = existing.ok_or_else(|| not_linked(&link.region))?.created_at_index;
                let link = RegionLink { created_at_index, modified_at_index: at.index, ..link.clone() };
                self.links.insert(link.id, Arc::new(link));
            }
            LinkChange::Remove(id) => {
                self.links.remove(id).ok_or_else(|| not_linked(&id.to_string()))?;
            }
        }
        self.touch(Table::Cluster, at);
        Ok(())
    }

    /// Whether another region of this name can be linked.
    pub(crate) fn check_region_free(&self, region: &str) -> Result<(), Refusal> {
        check_name(region)?;
        if region == REGION_DEFAULT {
            return Err(invalid(region, "is reserved for the local region; give the region another name"));
        }
        if self.link_to(region).is_some() {
            let reason = format!("region is already linked; unlink it with `meshctl region leave {region}`");
            return Err(invalid(region, &reason));
        }
        if self.links.len() < LINKS_MAX {
            Ok(())
        } else {
            Err(invalid(region, &format!("reached the limit of {LINKS_MAX} linked regions")))
        }
    }
}

fn not_linked(what: &str) -> Refusal {
    invalid(what, "region is not linked; see `meshctl region list`")
}
