//! Applies plans of the scheduler. A plan is optimistic, because it was made from an older
//! snapshot: each of its parts is checked against the newest state. Parts that no longer hold are
//! left out and reported, the others take effect.

use super::slots::SlotHolders;
use crate::deployments::deployment_membership;
use crate::{ApplyContext, Catalog};
use cluster_state::scheduling::capacity;
use cluster_state::scheduling::claims::{self, VolumeClaimant};
use cluster_state::{Deployment, EvalStatus, Evaluation, JobRecord, Plan, PlannedStop, QuotaUsage, Refusal};
use model::alloc::preparation::PreparationState;
use model::alloc::resources;
use model::alloc::restart::restart_count;
use model::{AllocId, Allocation, ClientStatus, DesiredStatus, EvalId, Index, Job, JobId, Node, TaskGroup};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Catalog {
    /// Registers a job together with a plan made for it. If somebody else changed the job in
    /// between, none of the plan takes effect.
    pub(crate) fn place_job(
        &mut self,
        at: ApplyContext,
        job: &Job,
        eval: &Evaluation,
        enforce_index: Option<Index>,
        plan: &Plan,
    ) -> Result<Vec<AllocId>, Refusal> {
        self.jobs.check_index(&job.id, enforce_index)?;
        self.admit_job(job)?;

        // The plan is checked before the registration, which itself counts as a change of the job.
        // The registration cancels waiting evaluations, so the plan has to have seen what they are about.
        let is_unseen = |other: &Arc<Evaluation>| {
            other.status == EvalStatus::Pending && other.created_at_index > plan.snapshot_index
        };
        let has_missed_news = self.rules().gates_by_default
            && (self.evals.of_job(&job.id).any(is_unseen) || self.evals.is_plan_superseded(plan));
        let is_outdated = self.is_outdated(plan) || has_missed_news;
        self.register_job(at, job, eval)?;

        // A plan with a follow-up time needs a follow-up evaluation, and there is none here.
        let is_self_contained = plan.follow_up_at.is_none() && !job.is_template();
        if !is_outdated && is_self_contained && (plan.eval_id, &plan.job_id) == (eval.id, &job.id) {
            self.commit_plan(at, plan, None)
        } else {
            Ok(affected_allocs(plan))
        }
    }

    pub(crate) fn apply_plan(
        &mut self,
        at: ApplyContext,
        plan: &Plan,
        follow_up: Option<&Evaluation>,
    ) -> Result<Vec<AllocId>, Refusal> {
        let eval = self.evals.awaiting_plan(plan)?;
        if let Some(follow_up) = follow_up.filter(|follow_up| follow_up.job_id != plan.job_id) {
            return Err(Refusal::EvalMismatch { id: follow_up.id, job_id: follow_up.job_id.clone() });
        }
        if self.rules().gates_by_default && self.evals.is_plan_superseded(plan) {
            // An evaluation that was woken has to run again.
            if eval.status == EvalStatus::Blocked {
                self.evals.conclude(at, &mut self.indexes, &eval, plan, false);
            }
            return Ok(affected_allocs(plan));
        }
        if self.is_outdated(plan) { Ok(affected_allocs(plan)) } else { self.commit_plan(at, plan, follow_up) }
    }

    /// Applies the plan in part if necessary, or all or nothing if the job wants that (`all_at_once`).
    fn commit_plan(
        &mut self,
        at: ApplyContext,
        plan: &Plan,
        follow_up: Option<&Evaluation>,
    ) -> Result<Vec<AllocId>, Refusal> {
        if !self.jobs.get(&plan.job_id).is_some_and(|job| job.all_at_once) {
            return self.commit_what_fits(at, plan, follow_up);
        }

        // Try the plan on a clone, which replaces the catalog only if nothing was left out.
        let mut trial = self.clone();
        let dropped = trial.commit_what_fits(at, plan, follow_up)?;
        if !dropped.is_empty() {
            return Ok(affected_allocs(plan));
        }
        *self = trial;
        Ok(dropped)
    }

    fn commit_what_fits(
        &mut self,
        at: ApplyContext,
        plan: &Plan,
        follow_up: Option<&Evaluation>,
    ) -> Result<Vec<AllocId>, Refusal> {
        let eval = self.evals.awaiting_plan(plan)?;
        let mut dropped = Vec::new();
        let mut ended = BTreeSet::new();

        // Stops come first, because the placements may need their slots.
        for stop in &plan.stops {
            match self.stop_alloc(at, &plan.job_id, stop) {
                Some(alloc) if !alloc.is_live() => {
                    ended.insert(alloc.job_id().clone());
                }
                Some(_) => {}
                None => dropped.push(stop.alloc_id),
            }
        }

        // The deployment starts before the updates and placements, so that those become part of it.
        if let Some(deployment) = &plan.deployment {
            self.start_deployment(at, &plan.job_id, deployment);
        }
        for id in &plan.in_place {
            if !self.update_in_place(at, &plan.job_id, *id) {
                dropped.push(*id);
            }
        }
        for id in &plan.restarts {
            self.permit_restart(at, &plan.job_id, *id);
        }
        for planned in &plan.preparations {
            self.set_preparation(at, planned.alloc_id, &planned.target, PreparationState::Pending, "");
        }
        dropped.extend(self.place_all(at, plan));
        self.update_deployment_counts(at, &plan.job_id);

        // A plan that continues in further commands leaves its evaluation open, unless a part of it was left out.
        self.upsert_evals(at, &plan.preemption_evals);
        if !plan.is_partial || !dropped.is_empty() {
            self.evals.conclude(at, &mut self.indexes, &eval, plan, dropped.is_empty());
        }
        if let Some(follow_up) = follow_up {
            self.upsert_eval(at, follow_up);
        }

        self.on_allocs_terminated(at, ended);
        Ok(dropped)
    }

    /// Whether the job, or something else that the whole plan relies on, has changed after the state that the plan was made
    /// from. None of the plan takes effect then.
    fn is_outdated(&self, plan: &Plan) -> bool {
        let job_changed = |stored: &Arc<JobRecord>| stored.job_modified_at_index > plan.snapshot_index;
        self.jobs.record(&plan.job_id).is_some_and(job_changed)
            || (self.rules().rejects_stale_plans
                && ((!plan.is_noop() && self.evals.is_plan_superseded(plan))
                    || self.deployments.predates_promotion(plan)))
            || (self.rules().gates_by_default && (self.has_missed_failure(plan) || self.has_missed_return(plan)))
    }

    /// Whether the plan replaces an allocation as lost whose node is back. The replacement, whether new or updated in place,
    /// would be a copy too many.
    fn has_missed_return(&self, plan: &Plan) -> bool {
        let is_back = |stop: &PlannedStop| {
            let alloc = self.allocs.live_of_job(&plan.job_id, stop.alloc_id);
            stop.client.is_some() && alloc.is_some_and(|alloc| !self.nodes.has_lost_node_of(&alloc))
        };
        (!plan.placements.is_empty() || !plan.in_place.is_empty()) && plan.stops.iter().any(is_back)
    }

    /// Whether the plan stops an instance that serves, and may have counted on another that has failed since. A node that
    /// returns is ready a moment before it has reported what became of its tasks.
    fn has_missed_failure(&self, plan: &Plan) -> bool {
        let is_wanted = self.jobs.get(&plan.job_id).is_some_and(|job| !job.stopped && !job.kind.is_batch());
        let stops_healthy = |stop: &PlannedStop| {
            let alloc = self.allocs.live_of_job(&plan.job_id, stop.alloc_id);
            stop.client.is_none() && alloc.is_some_and(|alloc| alloc.is_healthy())
        };
        let has_failed_since = |alloc: &Arc<Allocation>| {
            alloc.modified_at_index > plan.snapshot_index
                && alloc.desired == DesiredStatus::Run
                && alloc.has_served
                && !alloc.is_healthy()
        };
        is_wanted && plan.stops.iter().any(stops_healthy) && self.allocs.of_job(&plan.job_id).any(has_failed_since)
    }

    /// Carries out a planned stop. Returns the changed allocation, or `None` if the stop is no longer valid.
    fn stop_alloc(&mut self, at: ApplyContext, job_id: &JobId, stop: &PlannedStop) -> Option<Arc<Allocation>> {
        let alloc = self.allocs.get(stop.alloc_id).filter(|alloc| alloc.is_live()).cloned()?;
        if alloc.job_id() != job_id && !self.jobs.may_preempt(job_id, &alloc) {
            return None;
        }
        // Only the node reports how its allocation has ended, unless it is down or gone.
        if stop.client.is_some() && !self.nodes.has_lost_node_of(&alloc) {
            return None;
        }

        let client = stop.client.filter(|client| client.is_terminal()).unwrap_or(alloc.client);
        let client_description = match stop.client {
            Some(ClientStatus::Lost) => "its node is down".to_owned(),
            _ => alloc.client_description.clone(),
        };
        self.put_alloc(
            at,
            Allocation {
                desired: DesiredStatus::Stop,
                desired_description: stop.reason.clone(),
                client,
                client_description,
                ..Allocation::clone(&alloc)
            },
        );
        self.allocs.get(alloc.id).cloned()
    }

    /// Does nothing if the allocation has restarted or been stopped since the plan was made.
    fn permit_restart(&mut self, at: ApplyContext, job_id: &JobId, id: AllocId) {
        if let Some(alloc) = self.allocs.live_of_job(job_id, id).filter(|alloc| alloc.awaits_restart_permit()) {
            let restart_permit = Some(restart_count(alloc.task_states.values()));
            self.put_alloc(at, Allocation { restart_permit, ..Allocation::clone(&alloc) });
        }
    }

    fn update_in_place(&mut self, at: ApplyContext, job_id: &JobId, id: AllocId) -> bool {
        let Some(alloc) = self.allocs.live_of_job(job_id, id) else { return false };
        let Some(job) = self.jobs.get(job_id).cloned() else { return false };
        if job.stopped || job.group(&alloc.group).is_none() {
            return false;
        }

        // The allocation takes the newest version, and joins that version's deployment.
        let active = self.deployments.active(job_id).map(Arc::as_ref);
        let deployment = deployment_membership(active, at, &job, &alloc.group, false);

        // After a change that may affect serving, the allocation counts as unavailable until its node confirms it.
        let needs_confirmation = self.rules().stores_reloads
            && self.nodes.get(alloc.node_id).is_some_and(|node| node.verifies_reloads())
            && (self.rules().gates_by_default || job.group(&alloc.group).is_some_and(|group| job.states_limit(group)))
            && job.gates_update_from(&alloc.job, &alloc.group);
        let has_unconfirmed_update = alloc.has_unconfirmed_update || needs_confirmation;
        let has_served = alloc.has_served && !needs_confirmation;

        let updated = Allocation { job, deployment, has_unconfirmed_update, has_served, ..Allocation::clone(&alloc) };
        if !self.can_resize(&alloc, &updated) {
            return false;
        }
        self.put_alloc(at, updated);
        true
    }

    /// Whether the allocation can become `updated` while it runs: it needs the same resources, or its group can be
    /// resized and node and quota have capacity for the difference.
    fn can_resize(&self, alloc: &Allocation, updated: &Allocation) -> bool {
        let current = resources::demand_of(alloc);
        let wanted = resources::demand_of(updated);
        let more = QuotaUsage::of(updated).minus(QuotaUsage::of(alloc));
        if current == wanted && more == QuotaUsage::default() {
            return true;
        }

        if !updated.task_group().is_some_and(TaskGroup::resizes) {
            return false;
        }
        let Some(node) = self.nodes.get(alloc.node_id) else { return false };
        let Some(on_node) = self.allocs.on_node(alloc.node_id) else { return false };
        if !on_node.usage.resources.minus(current).plus(wanted).fits_in(node.resources) {
            return false;
        }
        let Some(mut budget) = self.namespaces.quota_budget(alloc.job_id().namespace()) else { return true };
        budget.reserve(more).is_ok()
    }

    /// Places the plan's allocations. Returns those that were left out.
    fn place_all(&mut self, at: ApplyContext, plan: &Plan) -> Vec<AllocId> {
        let Some(stored) = self.jobs.record(&plan.job_id).filter(|_| !plan.placements.is_empty()).cloned() else {
            return plan.placements.iter().map(|alloc| alloc.id).collect();
        };
        let deployment = self.deployments.active(&plan.job_id).cloned();
        let mut holders = SlotHolders::of(plan, self);
        let namespace = plan.job_id.namespace();
        let mut budget = self.namespaces.quota_budget(namespace);
        let mut counted = QuotaUsage::default();
        let mut placed = Vec::with_capacity(plan.placements.len());
        let mut rejected = Vec::new();

        for planned in &plan.placements {
            // The allocation gets the catalog's own copy of its version, which need not be the newest.
            let job = stored.versions.iter().find(|job| job.version == planned.job.version);
            let job = job.filter(|_| !stored.newest().stopped && *planned.job_id() == plan.job_id);
            let Some(mut alloc) = job.and_then(|job| self.new_alloc(at, plan.eval_id, job, planned, &holders)) else {
                rejected.push(planned.id);
                continue;
            };
            // A canary whose deployment has been decided meanwhile would take its slot's traffic untested.
            let is_on_trial = |active: &Arc<Deployment>| {
                let group = active.groups.get(&alloc.group);
                active.job_version == alloc.job.version && group.is_some_and(|group| !group.promoted)
            };
            if planned.is_canary() && self.rules().gates_by_default && !deployment.as_ref().is_some_and(is_on_trial) {
                rejected.push(planned.id);
                continue;
            }
            let share = QuotaUsage::of(&alloc);
            let is_within_quota = match &mut budget {
                Some(budget) => budget.reserve(share).is_ok(),
                None => true,
            };
            if !is_within_quota {
                rejected.push(planned.id);
                continue;
            }

            // Its slot and resources are taken at once, so that the next placement is checked against them.
            counted = counted.plus(share);
            alloc.deployment =
                deployment_membership(deployment.as_deref(), at, &alloc.job, &alloc.group, planned.is_canary());
            let alloc = Arc::new(alloc);
            holders.add(&alloc);
            placed.push(alloc.id);
            self.claim_resources(&alloc);
            self.claim_sticky_volumes(at, &alloc);
            if self.restrictions().apply && !self.routed_alloc(&alloc).is_empty() {
                self.indexes.routing = at.index;
            }
            self.allocs.by_id.insert(alloc.id, alloc);
        }

        // Quota usage and the index by job are updated once for the whole plan, which may have thousands of placements.
        self.namespaces.update_usage(namespace, QuotaUsage::default(), counted, at.index);
        self.allocs.index_placed(at, &mut self.indexes, &plan.job_id, placed);
        self.grow_address_blocks(at, plan.placements.iter().map(|alloc| alloc.node_id).collect());
        rejected
    }

    /// Builds the new allocation, or returns `None` if it no longer fits.
    fn new_alloc(
        &self,
        at: ApplyContext,
        eval_id: EvalId,
        job: &Arc<Job>,
        planned: &Allocation,
        holders: &SlotHolders,
    ) -> Option<Allocation> {
        let group = job.group(&planned.group)?;
        if !self.jobs.has_slot(&job.id, group, planned.slot) {
            return None;
        }

        // An ineligible node may still take the successor of an allocation that has left its data there.
        let node = self.nodes.get(planned.node_id)?;
        let previous = planned.previous.and_then(|id| self.allocs.get(id));
        let previous = previous.filter(|_| self.feature_level >= crate::features::UPDATES_AT_ZERO);
        let is_node_usable = node.is_schedulable() || previous.is_some_and(|last| node.takes_back(last));
        if !is_node_usable {
            return None;
        }

        // Since the plan was made, others may have taken the slot or the capacity, or tied the slot to another node.
        if self.allocs.by_id.contains_key(&planned.id)
            || !holders.admits(group, planned)
            || !self.binding_claims(job, group, planned.slot).iter().all(|claim| self.has_claimed_data(claim, node))
            || !self.fits(node, group, planned)
        {
            return None;
        }

        Some(Allocation {
            node_name: node.name.clone(),
            slot: planned.slot,
            ports: planned.ports.clone(),
            grants: planned.grants.clone(),
            previous: planned.previous,
            reschedules: planned.reschedules,
            metrics: planned.metrics.clone(),
            created_at_index: at.index,
            modified_at_index: at.index,
            ..Allocation::pending(planned.id, eval_id, node.id, Arc::clone(job), &group.name, at.time)
        })
    }

    fn fits(&self, node: &Node, group: &TaskGroup, planned: &Allocation) -> bool {
        let idle = capacity::Usage::default();
        let usage = self.allocs.on_node(node.id).map_or(&idle, |on_node| &on_node.usage);
        let wanted = VolumeClaimant { namespace: planned.job_id().namespace(), group, slot: planned.slot };
        usage.exhausted_by_alloc(node, group, planned).is_empty()
            && claims::unavailable_volumes(&self.volumes, node, &usage.inventory, wanted).is_empty()
    }
}

fn affected_allocs(plan: &Plan) -> Vec<AllocId> {
    let stops = plan.stops.iter().map(|stop| stop.alloc_id);
    stops
        .chain(plan.in_place.iter().chain(&plan.restarts).copied())
        .chain(plan.preparations.iter().map(|planned| planned.alloc_id))
        .chain(plan.placements.iter().map(|alloc| alloc.id))
        .collect()
}
