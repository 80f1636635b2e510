//! Links to other clusters, which are this one's other regions.

use super::Regions;
use crate::ApplyContext;
use crate::refusals::{check_name, invalid};
use crate::watch::modify_indexes::ModifyIndexes;
use cluster_state::{LinkChange, Refusal, RegionLink, Table};
use imbl::OrdMap;
use model::{LinkId, REGION_DEFAULT};
use std::sync::Arc;

const LINKS_MAX: usize = 64;
/// Lower than [`LINKS_MAX`], so that introductions leave room for the links that operators make.
const INTRODUCED_LINKS_MAX: usize = 48;
const REVOKED_REGIONS_MAX: usize = 256;

impl Regions {
    pub fn links(&self) -> impl Iterator<Item = &Arc<RegionLink>> {
        self.links.values()
    }

    pub fn link(&self, id: LinkId) -> Option<&Arc<RegionLink>> {
        self.links.get(&id)
    }

    pub fn link_to(&self, region: &str) -> Option<&Arc<RegionLink>> {
        self.links.values().find(|link| link.region == region)
    }

    /// The regions that an operator has removed here, and that no introduction links again.
    pub fn revoked(&self) -> impl Iterator<Item = &String> {
        self.revoked.iter()
    }

    pub(crate) fn link_table(&self) -> &OrdMap<LinkId, Arc<RegionLink>> {
        &self.links
    }

    pub(crate) fn change_link(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        change: &LinkChange,
    ) -> Result<(), Refusal> {
        match change {
            LinkChange::Add(link) => {
                self.check_region_free(&link.region)?;
                if link.introduction.is_some() {
                    self.check_introduction(&link.region)?;
                }
                // The other side chooses the id.
                if self.links.contains_key(&link.id) {
                    return Err(invalid(
                        &link.region,
                        "the link id belongs to another region; create a new invitation",
                    ));
                }
                self.revoked.remove(&link.region);
                let link = RegionLink { created_at_index: at.index, modified_at_index: at.index, ..link.clone() };
                self.links.insert(link.id, Arc::new(link));
            }
            LinkChange::Update(link) => {
                let Some(existing) = self.links.get(&link.id).filter(|existing| existing.region == link.region) else {
                    return Err(not_linked(&link.region));
                };
                let created_at_index = existing.created_at_index;
                let link = RegionLink { created_at_index, modified_at_index: at.index, ..link.clone() };
                self.links.insert(link.id, Arc::new(link));
            }
            LinkChange::Remove(id) => {
                self.links.remove(id).ok_or_else(|| not_linked(&id.to_string()))?;
            }
            LinkChange::Revoke(region) => self.revoke_region(region)?,
            LinkChange::Forget(region) => {
                let not_revoked = || invalid(region, "region is not revoked; see `meshctl region list`");
                self.revoked.remove(region).ok_or_else(not_revoked)?;
            }
        }
        indexes.touch(Table::Cluster, at);
        Ok(())
    }

    fn revoke_region(&mut self, region: &str) -> Result<(), Refusal> {
        check_name(region)?;
        if self.revoked.len() >= REVOKED_REGIONS_MAX && !self.revoked.contains(region) {
            let reason = format!(
                "reached the limit of {REVOKED_REGIONS_MAX} revoked regions; remove one with `meshctl region forget`"
            );
            return Err(invalid(region, &reason));
        }
        if let Some(id) = self.link_to(region).map(|link| link.id) {
            self.links.remove(&id);
        }
        self.revoked.insert(region.to_owned());
        Ok(())
    }

    fn check_introduction(&self, region: &str) -> Result<(), Refusal> {
        if self.revoked.contains(region) {
            return Err(invalid(region, "region is revoked; only an invitation links it again"));
        }
        if self.links().filter(|link| link.introduction.is_some()).count() >= INTRODUCED_LINKS_MAX {
            return Err(invalid(region, &format!("reached the limit of {INTRODUCED_LINKS_MAX} introduced regions")));
        }
        Ok(())
    }

    /// Checks that a region of this name can be linked.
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
