//! Keeps the claims on the `VOLUME`s of images. Such a volume has no name, so its claim has to follow its group's.

use super::sticky_claims::claim_id;
use crate::{ApplyContext, Catalog};
use cluster_state::{Refusal, StickyClaim};
use model::job::data::{IMAGE_CACHE, IMAGE_VOLUMES};
use model::{Allocation, DesiredStatus, Job, JobId, NodeId, TaskGroup};
use std::sync::Arc;

/// Why an instance gets a claim. The claim's ID is derived from the number.
#[derive(Clone, Copy)]
pub(super) enum Evidence {
    Written = 0xffff,
    /// Its node cannot say whether it has written.
    Unknown = 0xfffe,
}

impl Catalog {
    /// Keeps the instances of a node that is out of reach from starting empty elsewhere, while they may have data there.
    pub(crate) fn claim_unseen_image_volumes(&mut self, at: ApplyContext, node: NodeId) {
        let may_have_data = |alloc: &&Arc<Allocation>| alloc.is_live() && alloc.awaits_first_write(at.time);
        let allocs: Vec<_> = self.allocs.of_node(node).filter(may_have_data).cloned().collect();
        for alloc in allocs {
            self.claim_image_volumes(at, &alloc, Evidence::Unknown);
        }
    }

    /// Ends such a claim, for an allocation whose node has reported that it has written nothing.
    pub(super) fn release_unseen_image_volumes(&mut self, at: ApplyContext, alloc: &Allocation) {
        let id = claim_id(alloc, Evidence::Unknown as u128);
        let claim = self.image_claims_of(self.claim_holder(&alloc.job)).find(|claim| claim.id == id).cloned();
        self.remove_sticky_claims(at, Vec::from_iter(claim));
    }

    pub(super) fn claim_image_volumes(&mut self, at: ApplyContext, alloc: &Allocation, evidence: Evidence) {
        let Some(directory) = alloc.image_volumes() else { return };
        let renamed = self.jobs.get(alloc.job_id()).and_then(|job| job.renamed_group(&alloc.job, &alloc.group));
        let group = renamed.map_or(&alloc.group, |group| &group.name).clone();
        let key = (self.claim_holder(&alloc.job).clone(), alloc.slot, group.clone(), IMAGE_VOLUMES.to_owned());

        // A claim from a snapshot may be on the directories of a job that has been purged and submitted again since.
        let is_current = alloc.is_live() && alloc.desired == DesiredStatus::Run && !alloc.is_canary();
        let is_settled = self.volumes.sticky.get(&key).is_some_and(|claim| claim.alloc_id == directory || !is_current);
        if is_settled || self.jobs.is_being_purged(alloc.job_id()) {
            return;
        }
        // The instance may have gone on with other directories before this one was first written to.
        let has_moved_on = self.allocs.of_job(alloc.job_id()).any(|other| {
            let is_rival =
                other.is_live() && other.desired == DesiredStatus::Run && other.image_volumes() != Some(directory);
            // A replacement that has written nothing gives way to an allocation that returns with data.
            let gives_way = is_current && alloc.has_returned() && !other.has_written_image_volumes();
            is_rival && !gives_way && other.group == group && other.slot == alloc.slot
        });
        if !has_moved_on {
            let claim = self.new_claim(at, alloc, evidence as u128, IMAGE_VOLUMES.to_owned());
            self.put_claim(at, StickyClaim { alloc_id: directory, group, ..claim });
        }
    }

    /// Refuses a version in which it is not clear who gets the data.
    pub(crate) fn check_renames(&self, new: &Job) -> Result<(), Refusal> {
        let Some(old) = self.jobs.get(&new.id) else { return Ok(()) };
        let adds_group = new.groups_missing_from(old).next().is_some();
        let has_data = |group: &&TaskGroup| self.image_claims_of(&new.id).any(|claim| claim.group == group.name);
        for group in old.groups.iter().filter(has_data) {
            let unclear = match new.group(&group.name).or_else(|| new.renamed_group(old, &group.name)) {
                Some(heir) if renames_several_tasks(group, heir) && !heir.is_cache(IMAGE_CACHE) => "task",
                None if adds_group => "group",
                _ => continue,
            };
            let reason = format!(
                "group {:?} has data in a VOLUME of its image, and it is not clear which new {unclear} gets that; rename \
                 or remove one {unclear} at a time",
                group.name
            );
            return Err(Refusal::JobInvalid { id: new.id.clone(), reason });
        }
        Ok(())
    }

    /// Gives the claims of renamed groups to their heirs, before `new` is stored.
    pub(crate) fn rename_image_claims(&mut self, at: ApplyContext, new: &Job) {
        let old = self.jobs.get(&new.id).cloned();
        let claims: Vec<StickyClaim> =
            self.image_claims_of(&new.id).filter(|claim| new.group(&claim.group).is_none()).cloned().collect();
        // The servers forget a job some time after its stop.
        let only_heir = new
            .groups
            .first()
            .filter(|_| new.groups.len() == 1 && claims.iter().all(|claim| claim.group == claims[0].group));
        for claim in claims.clone() {
            let heir = old.as_ref().map_or(only_heir, |old| new.renamed_group(old, &claim.group));
            let Some(group) = heir.map(|heir| heir.name.clone()) else { continue };
            if !self.volumes.sticky.contains_key(&(new.id.clone(), claim.slot, group.clone(), claim.volume.clone())) {
                self.remove_sticky_claims(at, vec![claim.clone()]);
                self.put_claim(at, StickyClaim { group, ..claim });
            }
        }
    }

    fn image_claims_of<'a>(&'a self, job: &JobId) -> impl Iterator<Item = &'a StickyClaim> + use<'a> {
        self.volumes.sticky_claims_of(job).filter(|claim| claim.volume == IMAGE_VOLUMES)
    }
}

/// A node gives a new task the data of any old one that had the same path.
fn renames_several_tasks(old: &TaskGroup, new: &TaskGroup) -> bool {
    let missing = |of: &TaskGroup, from: &TaskGroup| {
        let containers = of.tasks.iter().filter(|task| task.is_container());
        containers.filter(|task| from.tasks.iter().all(|other| other.name != task.name)).count()
    };
    missing(old, new) > 1 && missing(new, old) > 0
}
