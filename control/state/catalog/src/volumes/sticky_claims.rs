//! Keeps the claims that tie instances to their sticky volumes.

use super::Volumes;
use crate::features;
use crate::refusals::invalid;
use crate::{ApplyContext, Catalog};
use cluster_state::volume::sticky_claim::binding_claims;
use cluster_state::{Refusal, StickyClaim, Table};
use imbl::OrdMap;
use model::{Allocation, Job, JobId, TaskGroup};
use std::collections::BTreeMap;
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
        self.sticky_claims_of(claim_holder(job))
    }

    /// The claims that decide where this instance runs.
    pub fn binding_claims(&self, job: &Job, group: &TaskGroup, slot: u32) -> Vec<&StickyClaim> {
        if !group.volumes.iter().any(|request| request.sticky) {
            return Vec::new();
        }
        let claims = self.sticky_claims_from(claim_holder(job), slot);
        let of_slot: Vec<_> = claims.take_while(|claim| claim.slot == slot).collect();
        binding_claims(&of_slot, job, group, slot)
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
    /// Ties the allocation's instance to the sticky volumes on its node, in place of any other tie.
    pub(crate) fn claim_sticky_volumes(&mut self, at: ApplyContext, alloc: &Allocation) {
        // The allocations of a system job belong to their nodes anyway.
        let is_claiming = at.feature_level >= features::VOLUME_DATA && !alloc.job.kind.is_system();
        let Some(group) = alloc.task_group().filter(|_| is_claiming) else { return };
        let before: Vec<StickyClaim> =
            self.volumes.binding_claims(&alloc.job, group, alloc.slot).into_iter().cloned().collect();

        for (number, request) in (0..).zip(group.host_volumes().filter(|request| request.sticky)) {
            let volume = request.source_of(alloc.slot);
            let volume_id = self.volumes.host_volume_named(alloc.node_id, &volume).map(|found| found.id);

            // A claim that is right already stays as it is. Any other for this volume name is replaced.
            if let Some(before) = before.iter().find(|claim| claim.volume == volume) {
                let is_same_volume =
                    before.node_id == alloc.node_id && volume_id.is_none_or(|id| before.volume_id == Some(id));
                if is_same_volume && before.group == group.name {
                    continue;
                }
                self.volumes.sticky.remove(&key_of(before));
            }

            self.volumes.insert_sticky_claim(StickyClaim {
                // Users abbreviate an ID to its first digits, so those must differ between an allocation's claims.
                id: Uuid::from_u128(alloc.id.0.as_u128() ^ ((number + 1) << 112)),
                job_id: claim_holder(&alloc.job).clone(),
                group: group.name.clone(),
                slot: alloc.slot,
                volume_id,
                volume,
                node_id: alloc.node_id,
                node_name: alloc.node_name.clone(),
                alloc_id: alloc.id,
                created_at_index: at.index,
            });
            self.indexes.touch(Table::Volumes, at);
        }
    }

    /// Makes claims for the allocations of a release that had none. That release followed each slot's newest allocation.
    pub(crate) fn adopt_sticky_claims(&mut self, at: ApplyContext) {
        // A live allocation takes precedence over a newer one that has ended.
        let mut newest: BTreeMap<(&JobId, &str, u32), &Arc<Allocation>> = BTreeMap::new();
        for alloc in self.allocs.iter() {
            let is_purged = self.jobs.record(claim_holder(&alloc.job)).is_none_or(|stored| stored.purge);
            if !is_purged && alloc.task_group().is_some_and(|group| group.volumes.iter().any(|volume| volume.sticky)) {
                let known = newest.entry((claim_holder(&alloc.job), &alloc.group, alloc.slot)).or_insert(alloc);
                if (alloc.is_live(), alloc.created_at_index) > (known.is_live(), known.created_at_index) {
                    *known = alloc;
                }
            }
        }

        let mut allocs: Vec<Arc<Allocation>> = newest.into_values().cloned().collect();
        allocs.sort_by_key(|alloc| (alloc.created_at_index, alloc.id));
        for alloc in allocs {
            self.claim_sticky_volumes(at, &alloc);
        }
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

    pub(crate) fn release_claims_of_namespace(&mut self, at: ApplyContext, namespace: &str) {
        let claims = self.volumes.sticky_claims().filter(|claim| claim.job_id.namespace() == namespace);
        self.remove_sticky_claims(at, claims.map(|claim| StickyClaim::clone(claim)).collect());
    }

    fn remove_sticky_claims(&mut self, at: ApplyContext, claims: Vec<StickyClaim>) {
        for claim in claims {
            self.volumes.sticky.remove(&key_of(&claim));
            self.indexes.touch(Table::Volumes, at);
        }
    }
}

/// The runs of a periodic job continue each other's work, so they share its claims. Dispatched jobs are independent, and
/// run side by side.
fn claim_holder(job: &Job) -> &JobId {
    let is_periodic_run = job.id.name().rsplit('/').next().is_some_and(|last| last.starts_with("periodic-"));
    job.parent.as_ref().filter(|_| is_periodic_run).unwrap_or(&job.id)
}

fn key_of(claim: &StickyClaim) -> (JobId, u32, String, String) {
    (claim.job_id.clone(), claim.slot, claim.group.clone(), claim.volume.clone())
}
