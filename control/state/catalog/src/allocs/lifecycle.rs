//! Stores and removes allocations, together with everything that is derived from them: resource and quota usage,
//! volume claims and service instances.

use crate::secondary_index::remove_member;
use crate::{ApplyContext, Catalog};
use cluster_state::{QuotaUsage, Table};
use imbl::OrdSet;
use model::{AllocId, Allocation, DesiredStatus, JobId, TaskGroup};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Ended allocations that are kept per job as its history.
const TERMINAL_ALLOCS_MAX: usize = 64;

impl Catalog {
    /// Stops a single allocation at a user's request. The scheduler then decides about its replacement.
    pub(crate) fn stop_for_user(&mut self, at: ApplyContext, id: AllocId) {
        let running = |alloc: &&Arc<Allocation>| alloc.is_live() && alloc.desired == DesiredStatus::Run;
        let Some(alloc) = self.allocs.get(id).filter(running).cloned() else { return };
        let desired_description = Allocation::STOPPED_BY_USER.to_owned();
        self.put_alloc(
            at,
            Allocation { desired: DesiredStatus::Stop, desired_description, ..Allocation::clone(&alloc) },
        );
    }

    /// Stores a new or changed allocation and updates everything derived from it.
    pub(crate) fn put_alloc(&mut self, at: ApplyContext, mut alloc: Allocation) {
        let id = alloc.id;
        alloc.modified_at = at.time;
        alloc.modified_at_index = at.index;

        // Another version of the job may declare other checks.
        let before = self.allocs.get(id).cloned();
        let has_same_checks =
            before.as_ref().is_some_and(|before| before.checks == alloc.checks && Arc::ptr_eq(&before.job, &alloc.job));

        if !alloc.has_served && self.rules().marks_starting_instances {
            // It may have served before the feature level rose.
            let serves = |alloc: &Allocation| alloc.serves() && alloc.awaited_port().is_none();
            let served_before = before.as_ref().is_some_and(|before| !alloc.has_unconfirmed_update && serves(before));
            alloc.has_served = served_before || serves(&alloc);
        }

        self.insert_alloc(Arc::new(alloc));
        self.indexes.touch(Table::Allocs, at);

        // Instances are derived from the stored record, and the health index is advanced for their services.
        self.refresh_instances(at, id);
        self.update_routing_index(at, before.as_deref(), id);
        if !has_same_checks {
            self.services.bump_health_index(at, id);
        }
    }

    /// Advances the routing generation if agents see the allocation differently than `before`.
    fn update_routing_index(&mut self, at: ApplyContext, before: Option<&Allocation>, id: AllocId) {
        // The last guarded allocation must still advance the generation when it ends.
        let guards = before.and_then(Allocation::task_group).is_some_and(TaskGroup::is_guarded);
        let after = self.allocs.get(id).map(Arc::as_ref);
        let routed = |alloc: Option<&Allocation>| alloc.map(|alloc| self.routed_alloc(alloc)).unwrap_or_default();
        if (guards || self.routes_allocs()) && routed(before) != routed(after) {
            self.indexes.routing = at.index;
        }

        // The service mesh has its own list of allocations.
        let in_mesh =
            |alloc: Option<&Allocation>| alloc.map(|alloc| self.nodes.routed_in_mesh(alloc)).unwrap_or_default();
        if self.routes_mesh() && in_mesh(before) != in_mesh(after) {
            self.indexes.routing = at.index;
        }
    }

    /// Stores the allocation and updates its secondary indices only.
    pub(crate) fn insert_alloc(&mut self, alloc: Arc<Allocation>) {
        let id = alloc.id;
        let before = self.allocs.by_id.insert(id, alloc.clone());
        if alloc.pending_replacement().is_some() {
            self.allocs.preparing.insert(id);
        } else if self.allocs.preparing.contains(&id) {
            self.allocs.preparing.remove(&id);
        }
        if alloc.awaits_restart_permit() {
            self.allocs.awaiting_restart.insert(id);
        } else if self.allocs.awaiting_restart.contains(&id) {
            self.allocs.awaiting_restart.remove(&id);
        }

        // The namespace's usage changes by the difference between the two records.
        let counted = before.as_deref().map(QuotaUsage::of).unwrap_or_default();
        self.namespaces.update_usage(
            alloc.job_id().namespace(),
            counted,
            QuotaUsage::of(&alloc),
            alloc.modified_at_index,
        );

        match before {
            // The job and node of an allocation never change.
            Some(before) if uses_same_resources(&before, &alloc) => {}
            Some(before) => {
                self.release_resources(&before);
                self.claim_resources(&alloc);
            }
            None => {
                self.allocs.by_job.entry(alloc.job_id().clone()).or_default().insert(id);
                self.claim_resources(&alloc);
            }
        }
    }

    /// Adds the allocation to its node and, if it is live, to the node's usage and the volumes' claims.
    pub(super) fn claim_resources(&mut self, alloc: &Allocation) {
        if !self.allocs.by_node.contains_key(&alloc.node_id) {
            self.allocs.by_node.insert(alloc.node_id, Arc::default());
        }
        let Some(on_node) = self.allocs.by_node.get_mut(&alloc.node_id).map(Arc::make_mut) else { return };
        on_node.ids.insert(alloc.id);
        if alloc.is_live() {
            on_node.usage.add(alloc);
            self.volumes.add_claims(alloc);
            if alloc.task_group().is_some_and(TaskGroup::is_guarded) {
                self.allocs.guarded.insert(alloc.id);
            }
        }
    }

    fn release_resources(&mut self, alloc: &Allocation) {
        if !alloc.is_live() {
            return;
        }
        self.volumes.remove_claims(alloc);
        self.allocs.guarded.remove(&alloc.id);
        if let Some(on_node) = self.allocs.by_node.get_mut(&alloc.node_id) {
            Arc::make_mut(on_node).usage.remove(alloc);
        }
    }

    pub(crate) fn remove_alloc(&mut self, at: ApplyContext, id: AllocId) {
        let Some(alloc) = self.allocs.by_id.remove(&id) else { return };
        if self.restrictions().apply && !self.routed_alloc(&alloc).is_empty() {
            self.indexes.routing = at.index;
        }

        // Take back everything that the allocation has counted towards.
        remove_member(&mut self.allocs.by_job, alloc.job_id(), id);
        self.allocs.awaiting_restart.remove(&id);
        self.allocs.preparing.remove(&id);
        self.release_resources(&alloc);
        self.namespaces.update_usage(
            alloc.job_id().namespace(),
            QuotaUsage::of(&alloc),
            QuotaUsage::default(),
            at.index,
        );
        if let Some(on_node) = self.allocs.by_node.get_mut(&alloc.node_id).map(Arc::make_mut) {
            on_node.ids.remove(&id);
            if on_node.ids.is_empty() {
                self.allocs.by_node.remove(&alloc.node_id);
            }
        }

        // Readers cannot see a removal in the records that are left, so it is recorded for them.
        self.indexes.touch(Table::Allocs, at);
        self.removals.record_removal_from_job(at, &self.jobs, alloc.job_id());
        self.removals.record_removal_from_node(at, &self.nodes, alloc.node_id);
        self.refresh_instances(at, id);
        self.update_routing_index(at, Some(&alloc), id);
        self.removals.record_alloc_removal(at, alloc);
    }

    /// Cleans up after allocations of these jobs have ended: updates deployments, limits the
    /// history, and completes purges that waited for them.
    pub(crate) fn on_allocs_terminated(&mut self, at: ApplyContext, jobs: BTreeSet<JobId>) {
        if jobs.is_empty() {
            return;
        }
        for job_id in jobs {
            self.update_deployment_counts(at, &job_id);
            self.prune_allocs(at, &job_id);
            self.purge_if_done(at, &job_id);
        }
    }

    /// Removes the oldest ended allocations beyond [`TERMINAL_ALLOCS_MAX`]. The newest one of each slot is
    /// always kept, because the scheduler derives from it when the slot may be filled again.
    fn prune_allocs(&mut self, at: ApplyContext, job_id: &JobId) {
        let slots: usize =
            self.jobs.get(job_id).map_or(0, |job| job.groups.iter().map(|group| group.count as usize).sum());
        let rows = self.allocs.by_job.get(job_id).map_or(0, OrdSet::len);
        let slots = slots.saturating_add(self.reschedule_history_max(job_id));
        // Scanning all records of a large job whenever an allocation ends would cost more than
        // keeping a few extra ones.
        if rows <= slots.saturating_mul(2).saturating_add(2 * TERMINAL_ALLOCS_MAX) {
            return;
        }

        // Go from the newest to the oldest, so that the first allocation seen in a slot is its newest.
        let mut ended: Vec<Arc<Allocation>> =
            self.allocs.of_job(job_id).filter(|alloc| !alloc.is_live()).cloned().collect();
        ended.sort_by_key(|alloc| std::cmp::Reverse((alloc.created_at_index, alloc.id)));
        let mut slots_seen = BTreeSet::new();
        for (age, alloc) in ended.iter().enumerate() {
            let node = alloc.job.kind.is_system().then_some(alloc.node_id);
            let is_tie = self.feature_level >= crate::features::UPDATES_AT_ZERO && self.jobs.ties_scaled_slot(alloc);
            if self.jobs.slot_exists(alloc) || is_tie {
                let is_newest_of_slot = slots_seen.insert((alloc.group.clone(), alloc.slot, node));
                if is_newest_of_slot {
                    continue;
                }
            }
            if age >= TERMINAL_ALLOCS_MAX && !self.is_in_reschedule_history(alloc, at.time) {
                self.remove_alloc(at, alloc.id);
            }
        }
    }
}

/// Whether both records use the same resources on their node.
fn uses_same_resources(before: &Allocation, after: &Allocation) -> bool {
    let alike = before.is_live() == after.is_live();
    alike && (!after.is_live() || (Arc::ptr_eq(&before.job, &after.job) && before.ports == after.ports))
}
