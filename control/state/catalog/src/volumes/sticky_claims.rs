//! Keeps the claims that tie instances to the volumes with their data.

use super::Volumes;
use super::image_claims::Evidence;
use crate::features;
use crate::refusals::invalid;
use crate::{ApplyContext, Catalog};
use cluster_state::volume::sticky_claim::binding_claims;
use cluster_state::{Refusal, StickyClaim, Table};
use imbl::OrdMap;
use model::job::data::{COMPOSE_SERVICE_KEY, IMAGE_VOLUMES, is_host_volume};
use model::{Allocation, ClientStatus, HostVolumeId, Job, JobId, Node, TaskGroup, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use uuid::Uuid;

/// Keyed by job, slot, group and volume name.
pub(super) type StickyClaims = OrdMap<(JobId, u32, String, String), Arc<StickyClaim>>;

impl Volumes {
    pub fn sticky_claims(&self) -> impl Iterator<Item = &Arc<StickyClaim>> {
        self.sticky.values()
    }

    /// Ordered by slot.
    pub fn sticky_claims_of<'a>(&'a self, job: &JobId) -> impl Iterator<Item = &'a StickyClaim> + use<'a> {
        self.sticky_claims_from(job, 0)
    }

    /// The claims that the job's instances follow, ordered by slot.
    pub fn sticky_claims_for<'a>(&'a self, job: &Job) -> impl Iterator<Item = &'a StickyClaim> + use<'a> {
        self.sticky_claims_of(self.followed_job(job))
    }

    /// A launch follows its parent. Below [`features::DATA_IDENTITY`], a dispatch has got claims of its own.
    fn followed_job<'j>(&self, job: &'j Job) -> &'j JobId {
        job.parent.as_ref().filter(|_| self.sticky_claims_of(&job.id).next().is_none()).unwrap_or(&job.id)
    }

    fn sticky_claims_from<'a>(&'a self, job: &JobId, slot: u32) -> impl Iterator<Item = &'a StickyClaim> + use<'a> {
        let job = job.clone();
        let claims = self.sticky.range((job.clone(), slot, String::new(), String::new())..);
        claims.map(|(_, claim)| &**claim).take_while(move |claim| claim.job_id == job)
    }

    /// Gives a new record the claims that know their volume only by its name. That was in the node's configuration, or its
    /// allocation was recovered first.
    pub(super) fn inherit_sticky_claims(&mut self, volume: &cluster_state::DynamicVolume) {
        let is_heir = |claim: &&Arc<StickyClaim>| {
            claim.volume_id.is_none() && claim.node_id == volume.node_id && claim.volume == volume.spec.name
        };
        let inherited: Vec<_> = self.sticky_claims().filter(is_heir).cloned().collect();
        for claim in inherited {
            self.insert_sticky_claim(StickyClaim { volume_id: Some(volume.id), ..StickyClaim::clone(&claim) });
        }
    }

    pub(super) fn insert_sticky_claim(&mut self, claim: StickyClaim) {
        self.sticky.insert(key_of(&claim), Arc::new(claim));
    }
}

impl Catalog {
    /// The claims that decide where this instance runs.
    pub fn binding_claims(&self, job: &Job, group: &TaskGroup, slot: u32) -> Vec<&StickyClaim> {
        let claims = self.volumes.sticky_claims_from(self.claim_holder(job), slot);
        let of_slot: Vec<_> = claims.take_while(|claim| claim.slot == slot).collect();
        let mut binding = binding_claims(&of_slot, job, group, slot);
        if !self.claims_all_data() {
            binding.retain(|claim| sticky_volumes(group, slot).contains(&claim.volume));
        }
        binding
    }

    /// For a job without claims: those on its volumes that only stopped or purged jobs of its namespace have. It may be one
    /// of those jobs under a new name.
    pub fn abandoned_claims_for(&self, job: &Job) -> Vec<&StickyClaim> {
        let has_volumes = job.groups.iter().any(|group| !group.claimed_volumes(0).is_empty());
        if !has_volumes || self.volumes.sticky_claims_for(job).next().is_some() {
            return Vec::new();
        }
        let claims = self.volumes.sticky_claims().map(AsRef::as_ref);
        let claims = claims.filter(|claim| claim.job_id.namespace() == job.id.namespace());
        let (used, mut abandoned): (Vec<&StickyClaim>, Vec<&StickyClaim>) =
            claims.partition(|claim| self.jobs.get(&claim.job_id).is_some_and(|holder| !holder.stopped));
        let used: BTreeSet<_> = used.into_iter().map(|claim| (claim.node_id, &claim.volume)).collect();
        abandoned.retain(|claim| !used.contains(&(claim.node_id, &claim.volume)));
        abandoned
    }

    /// Whether the node has the claimed data, as far as the catalog knows.
    pub fn has_claimed_data(&self, claim: &StickyClaim, node: &Node) -> bool {
        let holder = self.nodes.get(claim.node_id).map(AsRef::as_ref);
        claim.node_id == node.id || (self.claims_all_data() && claim.is_shared_with(holder, node))
    }

    fn claims_all_data(&self) -> bool {
        self.feature_level >= features::DATA_IDENTITY
    }

    pub(super) fn claim_holder<'j>(&self, job: &'j Job) -> &'j JobId {
        if self.claims_all_data() {
            return self.volumes.followed_job(job);
        }
        let is_periodic_run = job.id.name().rsplit('/').next().is_some_and(|last| last.starts_with("periodic-"));
        job.parent.as_ref().filter(|_| is_periodic_run).unwrap_or(&job.id)
    }

    /// Ties the allocation's instance to the volumes on its node, in place of any other tie.
    pub(crate) fn claim_sticky_volumes(&mut self, at: ApplyContext, alloc: &Allocation) {
        // The allocations of a system job belong to their nodes anyway.
        let is_claiming = at.feature_level >= features::VOLUME_DATA && !alloc.job.kind.is_system();
        let Some(group) = alloc.task_group().filter(|_| is_claiming) else { return };
        let volumes =
            if self.claims_all_data() { group.claimed_volumes(alloc.slot) } else { sticky_volumes(group, alloc.slot) };
        if volumes.is_empty() {
            return;
        }
        let before: Vec<StickyClaim> =
            self.binding_claims(&alloc.job, group, alloc.slot).into_iter().cloned().collect();

        for (number, volume) in (1..).zip(volumes) {
            let claim = self.new_claim(at, alloc, number, volume);

            // A claim that is right already stays. Any other for this volume name is replaced.
            if let Some(before) = before.iter().find(|before| before.volume == claim.volume) {
                let is_same_volume =
                    before.node_id == alloc.node_id && claim.volume_id.is_none_or(|id| before.volume_id == Some(id));
                if is_same_volume && before.group == group.name {
                    if !claim.share.is_empty() && claim.share != before.share {
                        self.put_claim(at, StickyClaim { share: claim.share, ..before.clone() });
                    }
                    continue;
                }
                self.volumes.sticky.remove(&key_of(before));
                // The data is still that of the first allocation, so the claim stays even if this one never starts.
                if self.claims_all_data() {
                    self.put_claim(at, StickyClaim { alloc_id: before.alloc_id, ..claim });
                    continue;
                }
            }
            self.put_claim(at, claim);
        }
    }

    /// Follows what a node has reported of an allocation, which is stored already.
    pub(crate) fn review_claims_of(&mut self, at: ApplyContext, alloc: &Allocation) {
        if !self.claims_all_data() {
            return;
        }
        if alloc.has_written_image_volumes() && !alloc.job.kind.is_system() {
            self.claim_image_volumes(at, alloc, Evidence::Written);
        } else if alloc.may_write_at_stop() {
            self.release_unseen_image_volumes(at, alloc);
        }

        // An allocation that has ended before any task started has left no data. A lost one may have started.
        let has_ended = matches!(alloc.client, ClientStatus::Complete | ClientStatus::Failed);
        let has_started =
            alloc.task_states.values().any(|task| task.started_at != Timestamp::NEVER || task.restarts > 0);
        if !has_ended || has_started {
            return;
        }
        let own = self.volumes.sticky_claims_from(self.claim_holder(&alloc.job), alloc.slot);
        let own = own.take_while(|claim| claim.slot == alloc.slot).filter(|claim| claim.alloc_id == alloc.id);
        let own: Vec<StickyClaim> = own.cloned().collect();
        // Later allocations, also of other launches, rely on the claims without making their own.
        let is_follower = |other: &Arc<Allocation>| {
            other.id != alloc.id
                && other.slot == alloc.slot
                && other.created_at_index >= alloc.created_at_index
                && self.claim_holder(&other.job) == self.claim_holder(&alloc.job)
        };
        if !own.is_empty() && alloc.job.parent.is_none() && !self.allocs.of_job(alloc.job_id()).any(is_follower) {
            self.remove_sticky_claims(at, own);
        }
    }

    /// `number` is another for each claim of the allocation.
    pub(super) fn new_claim(&self, at: ApplyContext, alloc: &Allocation, number: u128, volume: String) -> StickyClaim {
        let node = self.nodes.get(alloc.node_id).filter(|_| self.claims_all_data());
        StickyClaim {
            id: claim_id(alloc, number),
            job_id: self.claim_holder(&alloc.job).clone(),
            group: alloc.group.clone(),
            slot: alloc.slot,
            volume_id: self.volumes.host_volume_named(alloc.node_id, &volume).map(|found| found.id),
            share: node.and_then(|node| node.share_of(&volume)).unwrap_or_default().to_owned(),
            volume,
            node_id: alloc.node_id,
            node_name: alloc.node_name.clone(),
            alloc_id: alloc.id,
            created_at_index: at.index,
        }
    }

    pub(super) fn put_claim(&mut self, at: ApplyContext, claim: StickyClaim) {
        self.volumes.insert_sticky_claim(claim);
        self.indexes.touch(Table::Volumes, at);
    }

    /// Makes the claims that the catalog has not kept at the level `before`, from each slot's newest allocation.
    pub(crate) fn adopt_sticky_claims(&mut self, at: ApplyContext, before: u32) {
        if before < features::VOLUME_DATA && !self.claims_all_data() {
            for alloc in self.newest_allocs(|group| group.volumes.iter().any(|volume| volume.sticky)) {
                self.claim_sticky_volumes(at, &alloc);
            }
        }
        if before >= features::DATA_IDENTITY || !self.claims_all_data() {
            return;
        }
        for alloc in self.newest_allocs(|group| !group.claimed_volumes(0).is_empty()) {
            let Some(group) = alloc.task_group().filter(|_| !alloc.job.kind.is_system()) else { continue };
            for (number, volume) in (0x100..).zip(group.claimed_volumes(alloc.slot)) {
                // An operator may have removed the claim on a sticky volume, and a volume may have moved or gone since.
                let was_kept = before >= features::VOLUME_DATA && sticky_volumes(group, alloc.slot).contains(&volume);
                let is_there = self.nodes.get(alloc.node_id).is_some_and(|node| {
                    !is_host_volume(&volume) || alloc.is_live() || self.volumes.has_host_volume_named(node, &volume)
                });
                if is_there && !was_kept {
                    self.put_claim(at, self.new_claim(at, &alloc, number, volume));
                }
            }
        }
    }

    /// The newest allocation of each slot of these groups, the oldest first.
    fn newest_allocs(&self, is_wanted: impl Fn(&TaskGroup) -> bool) -> Vec<Arc<Allocation>> {
        // A live allocation takes precedence over a newer one that has ended.
        let mut newest: BTreeMap<(&JobId, &str, u32), &Arc<Allocation>> = BTreeMap::new();
        for alloc in self.allocs.iter() {
            let holder = self.claim_holder(&alloc.job);
            let is_purged = self.jobs.record(holder).is_none_or(|stored| stored.purge);
            if !is_purged && alloc.task_group().is_some_and(&is_wanted) {
                let known = newest.entry((holder, &alloc.group, alloc.slot)).or_insert(alloc);
                if (alloc.is_live(), alloc.created_at_index) > (known.is_live(), known.created_at_index) {
                    *known = alloc;
                }
            }
        }

        let mut allocs: Vec<Arc<Allocation>> = newest.into_values().cloned().collect();
        allocs.sort_by_key(|alloc| (alloc.created_at_index, alloc.id));
        allocs
    }

    /// Carries the claims over a restore, which does not change where data is. Those of the snapshot stay if the cluster has
    /// none in their place.
    pub(crate) fn keep_sticky_claims(&mut self, at: ApplyContext, before: &Catalog) {
        for claim in before.volumes.sticky_claims() {
            self.volumes.insert_sticky_claim(StickyClaim::clone(claim));
        }
        self.follow_volumes_with_claims(at);
    }

    /// Points each claim on a dynamic volume at the node that has that volume now.
    pub(super) fn follow_volumes_with_claims(&mut self, at: ApplyContext) {
        let mut moved = Vec::new();
        for claim in self.volumes.sticky_claims() {
            let Some(volume) = claim.volume_id.and_then(|id| self.volumes.host_volume(id)) else { continue };
            let node_id = volume.node_id;
            if node_id != claim.node_id {
                let node_name = self.nodes.get(node_id).map_or_else(|| node_id.short(), |node| node.name.clone());
                moved.push(StickyClaim { node_id, node_name, ..StickyClaim::clone(claim) });
            }
        }
        for claim in moved {
            self.volumes.insert_sticky_claim(claim);
            self.indexes.touch(Table::Volumes, at);
        }
    }

    pub(crate) fn release_sticky_claim(&mut self, at: ApplyContext, id: Uuid) -> Result<(), Refusal> {
        let claim = self.volumes.sticky_claims().find(|claim| claim.id == id).cloned();
        let claim =
            claim.ok_or_else(|| invalid(&id.to_string(), "claim not found; see `meshctl volume claim list`"))?;
        self.remove_sticky_claims(at, vec![StickyClaim::clone(&claim)]);
        Ok(())
    }

    pub(crate) fn release_claims_of_job(&mut self, at: ApplyContext, job: &JobId) {
        self.remove_sticky_claims(at, self.volumes.sticky_claims_of(job).cloned().collect());
    }

    /// A purge does not remove the data in a job's volumes, so the job returns to it when it is submitted again. Only the
    /// `VOLUME`s of its images go with it. Compose purges a job also to create it again, and deletes those claims itself.
    pub(crate) fn release_claims_at_purge(&mut self, at: ApplyContext, job: &JobId) {
        let is_of_compose = self.jobs.get(job).is_some_and(|job| job.meta.contains_key(COMPOSE_SERVICE_KEY));
        let ends = |claim: &&StickyClaim| {
            let is_deleted = claim.volume_id.is_some_and(|id| self.volumes.host_volume(id).is_none());
            !self.claims_all_data() || (claim.volume == IMAGE_VOLUMES && !is_of_compose) || is_deleted
        };
        self.remove_sticky_claims(at, self.volumes.sticky_claims_of(job).filter(ends).cloned().collect());
    }

    /// Whoever deletes a volume gives up its data. Only `sticky = true` keeps an instance from another volume even then.
    pub(super) fn release_claims_on_deleted(&mut self, at: ApplyContext, id: HostVolumeId) {
        let is_sticky = |claim: &StickyClaim| {
            let job = self.jobs.get(&claim.job_id).filter(|_| !self.jobs.is_being_purged(&claim.job_id));
            let group = job.and_then(|job| job.group(&claim.group));
            group.is_some_and(|group| sticky_volumes(group, claim.slot).contains(&claim.volume))
        };
        let claims = self.volumes.sticky_claims().filter(|claim| self.claims_all_data() && claim.volume_id == Some(id));
        let ended = claims.filter(|claim| !is_sticky(claim)).map(|claim| StickyClaim::clone(claim)).collect();
        self.remove_sticky_claims(at, ended);
    }

    pub(crate) fn release_claims_of_namespace(&mut self, at: ApplyContext, namespace: &str) {
        let claims = self.volumes.sticky_claims().filter(|claim| claim.job_id.namespace() == namespace);
        self.remove_sticky_claims(at, claims.map(|claim| StickyClaim::clone(claim)).collect());
    }

    pub(super) fn remove_sticky_claims(&mut self, at: ApplyContext, claims: Vec<StickyClaim>) {
        for claim in claims {
            self.volumes.sticky.remove(&key_of(&claim));
            self.indexes.touch(Table::Volumes, at);
        }
    }
}

/// Users abbreviate an ID to its first digits, so those must differ between an allocation's claims.
pub(super) fn claim_id(alloc: &Allocation, number: u128) -> Uuid {
    Uuid::from_u128(alloc.id.0.as_u128() ^ (number << 112))
}

fn sticky_volumes(group: &TaskGroup, slot: u32) -> Vec<String> {
    group.host_volumes().filter(|request| request.sticky).map(|request| request.source_of(slot)).collect()
}

fn key_of(claim: &StickyClaim) -> (JobId, u32, String, String) {
    (claim.job_id.clone(), claim.slot, claim.group.clone(), claim.volume.clone())
}
