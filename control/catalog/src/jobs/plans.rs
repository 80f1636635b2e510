//! Applies plans of the scheduler. A plan is optimistic, because it was made from an older
//! snapshot: each of its parts is checked against the newest state. Parts that no longer hold are
//! left out and reported, the others take effect.

use crate::jobs::deployments::deployment_membership;
use crate::{ApplyContext, Catalog};
use model::{
    AllocId, Allocation, ClientStatus, Deployment, DesiredStatus, EvalId, EvalStatus, Evaluation, Index, Job, JobId,
    JobRecord, Node, NodeId, NodeStatus, Plan, PlannedStop, QuotaUsage, Refusal, TaskGroup, UpdateOrder, csi,
    scheduling::capacity,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Minimum priority difference between a preempted allocation and the job it frees capacity for; Nomad's value.
const PREEMPTION_PRIORITY_DELTA: u8 = 10;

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
        self.check_job_index(&job.id, enforce_index)?;
        self.admit_job(job)?;
        let is_outdated = self.is_outdated(plan);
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
        self.open_eval(plan)?;
        if let Some(follow_up) = follow_up.filter(|follow_up| follow_up.job_id != plan.job_id) {
            return Err(Refusal::EvalMismatch { id: follow_up.id, job_id: follow_up.job_id.clone() });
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
        if !self.job(&plan.job_id).is_some_and(|job| job.all_at_once) {
            return self.commit_what_fits(at, plan, follow_up);
        }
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
        let eval = self.open_eval(plan)?;
        let mut dropped = Vec::new();
        let mut ended = BTreeSet::new();
        for stop in &plan.stops {
            match self.stop_alloc(at, &plan.job_id, stop) {
                Some(alloc) if !alloc.is_live() => drop(ended.insert(alloc.job_id().clone())),
                Some(_) => {}
                None => dropped.push(stop.alloc_id),
            }
        }
        if let Some(deployment) = &plan.deployment {
            self.start_deployment(at, &plan.job_id, deployment);
        }
        dropped.extend(plan.in_place.iter().filter(|id| !self.update_in_place(at, &plan.job_id, **id)));
        dropped.extend(self.place_all(at, plan));
        self.update_deployment_counts(at, &plan.job_id);
        self.upsert_evals(at, &plan.preemption_evals);
        if !plan.is_partial || !dropped.is_empty() {
            self.update_eval_status(at, &eval, plan, dropped.is_empty());
        }
        if let Some(follow_up) = follow_up {
            self.upsert_eval(at, follow_up);
        }
        self.on_allocs_terminated(at, ended);
        Ok(dropped)
    }

    /// Whether the job was registered again or stopped after the state that the plan was made from.
    /// None of the plan takes effect then.
    fn is_outdated(&self, plan: &Plan) -> bool {
        let job_changed = |stored: &Arc<JobRecord>| stored.job_modified_at_index > plan.snapshot_index;
        self.jobs.get(&plan.job_id).is_some_and(job_changed)
            || (self.rules().rejects_stale_plans && (self.is_superseded(plan) || self.predates_promotion(plan)))
    }

    /// Whether canaries may have been promoted after the state that the plan was made from. It would stop them as mere
    /// canaries of an older version, and there may be nothing else left that works.
    fn predates_promotion(&self, plan: &Plan) -> bool {
        let promoted = |deployment: &Arc<Deployment>| {
            let mut groups = deployment.groups.values();
            deployment.modified_at_index > plan.snapshot_index && groups.any(|group| group.promoted)
        };
        !plan.stops.is_empty() && self.latest_deployment(&plan.job_id).is_some_and(promoted)
    }

    /// Whether another plan for the job took effect, at least in part, after the state that this one
    /// was made from. Together, the two might stop more allocations than an update or a drain allows.
    /// This happens only to plans in flight during a change of leader.
    fn is_superseded(&self, plan: &Plan) -> bool {
        let is_later = |eval: &Arc<Evaluation>| {
            eval.snapshot_index != Index::default() && eval.modified_at_index > plan.snapshot_index
        };
        !plan.is_noop() && self.evals_of_job(&plan.job_id).any(is_later)
    }

    /// The evaluation that the plan belongs to. It may still be blocked, because waking an
    /// evaluation is not recorded in the log.
    fn open_eval(&self, plan: &Plan) -> Result<Arc<Evaluation>, Refusal> {
        let eval = self.evals.get(&plan.eval_id).ok_or(Refusal::EvalUnknown { id: plan.eval_id })?;
        if eval.job_id != plan.job_id {
            return Err(Refusal::EvalMismatch { id: eval.id, job_id: eval.job_id.clone() });
        }
        if !matches!(eval.status, EvalStatus::Pending | EvalStatus::Blocked) {
            return Err(Refusal::EvalNotPending { id: eval.id, status: eval.status });
        }
        Ok(eval.clone())
    }

    /// Carries out a planned stop. Returns the changed allocation, or `None` if the stop is no longer valid.
    fn stop_alloc(&mut self, at: ApplyContext, job_id: &JobId, stop: &PlannedStop) -> Option<Arc<Allocation>> {
        let alloc = self.allocs.get(&stop.alloc_id).filter(|alloc| alloc.is_live()).cloned()?;
        if alloc.job_id() != job_id && !self.may_preempt(job_id, &alloc) {
            return None;
        }
        if stop.client.is_some() && !self.node_is_gone(&alloc) {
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
        self.allocs.get(&alloc.id).cloned()
    }

    /// Whether the job may preempt the allocation, whose priority has to be clearly lower.
    fn may_preempt(&self, job_id: &JobId, victim: &Allocation) -> bool {
        self.job(job_id)
            .is_some_and(|job| victim.job.priority.saturating_add(PREEMPTION_PRIORITY_DELTA) <= job.priority)
    }

    /// Stops a single allocation at a user's request. The scheduler then decides about its replacement.
    pub(crate) fn stop_for_user(&mut self, at: ApplyContext, id: AllocId) {
        let running = |alloc: &&Arc<Allocation>| alloc.is_live() && alloc.desired == DesiredStatus::Run;
        let Some(alloc) = self.allocs.get(&id).filter(running).cloned() else { return };
        let desired_description = "alloc was stopped by user".to_owned();
        self.put_alloc(
            at,
            Allocation { desired: DesiredStatus::Stop, desired_description, ..Allocation::clone(&alloc) },
        );
    }

    /// Whether the allocation's node is down or gone. Only then may anyone but the node declare the
    /// allocation ended.
    fn node_is_gone(&self, alloc: &Allocation) -> bool {
        self.nodes.get(&alloc.node_id).is_none_or(|node| node.status == NodeStatus::Down)
    }

    fn live_alloc_of(&self, job_id: &JobId, id: AllocId) -> Option<Arc<Allocation>> {
        self.allocs.get(&id).filter(|alloc| alloc.job_id() == job_id && alloc.is_live()).cloned()
    }

    fn update_in_place(&mut self, at: ApplyContext, job_id: &JobId, id: AllocId) -> bool {
        let Some(alloc) = self.live_alloc_of(job_id, id) else { return false };
        let Some(job) = self.job(job_id).filter(|job| !job.stopped && job.group(&alloc.group).is_some()).cloned()
        else {
            return false;
        };
        let deployment =
            deployment_membership(self.active_deployment(job_id).map(AsRef::as_ref), at, &job, &alloc.group, false);
        let updated = Allocation { job: job.clone(), deployment, ..Allocation::clone(&alloc) };
        if !self.can_resize(&alloc, &updated) {
            return false;
        }
        self.put_alloc(at, updated);
        true
    }

    /// Whether the allocation can become `updated` while it runs: it needs the same resources, or its group can be
    /// resized and node and quota have capacity for the difference.
    fn can_resize(&self, alloc: &Allocation, updated: &Allocation) -> bool {
        let (has, wants) = (capacity::demand_of(alloc), capacity::demand_of(updated));
        let more = QuotaUsage::of(updated).minus(QuotaUsage::of(alloc));
        if has == wants && more == QuotaUsage::default() {
            return true;
        }
        let (node, on_node) = (self.nodes.get(&alloc.node_id), self.allocs_by_node.get(&alloc.node_id));
        updated.task_group().is_some_and(TaskGroup::resizes)
            && node
                .zip(on_node)
                .is_some_and(|(node, on_node)| on_node.usage.resources.minus(has).plus(wants).fits_in(node.resources))
            && self.quota_budget(alloc.job_id().namespace()).is_none_or(|mut budget| budget.reserve(more).is_ok())
    }

    /// Places the plan's allocations. Returns those that were left out.
    fn place_all(&mut self, at: ApplyContext, plan: &Plan) -> Vec<AllocId> {
        let Some(stored) = self.jobs.get(&plan.job_id).filter(|_| !plan.placements.is_empty()).cloned() else {
            return plan.placements.iter().map(|alloc| alloc.id).collect();
        };
        let deployment = self.active_deployment(&plan.job_id).cloned();
        let mut holders = SlotHolders::of(plan, self);
        let namespace = plan.job_id.namespace();
        let (mut budget, mut counted) = (self.quota_budget(namespace), QuotaUsage::default());
        let (mut placed, mut rejected) = (Vec::with_capacity(plan.placements.len()), Vec::new());
        for planned in &plan.placements {
            let job = stored.versions.iter().find(|job| job.version == planned.job.version);
            let job = job.filter(|_| !stored.newest().stopped && *planned.job_id() == plan.job_id);
            let Some(mut alloc) = job.and_then(|job| self.new_alloc(at, plan.eval_id, job, planned, &holders)) else {
                rejected.push(planned.id);
                continue;
            };
            let share = QuotaUsage::of(&alloc);
            if budget.as_mut().is_some_and(|budget| budget.reserve(share).is_err()) {
                rejected.push(planned.id);
                continue;
            }
            counted = counted.plus(share);
            alloc.deployment =
                deployment_membership(deployment.as_deref(), at, &alloc.job, &alloc.group, planned.is_canary());
            let alloc = Arc::new(alloc);
            holders.add(&alloc);
            placed.push(alloc.id);
            self.claim_resources(&alloc);
            self.allocs.insert(alloc.id, alloc);
        }
        self.update_usage(namespace, QuotaUsage::default(), counted, at.index);
        self.index_placed(at, &plan.job_id, placed);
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
        let group = job.group(&planned.group).filter(|group| self.has_slot(&job.id, group, planned.slot))?;
        let node = self.nodes.get(&planned.node_id).filter(|node| node.is_schedulable())?;
        if self.allocs.contains_key(&planned.id) || !holders.admits(group, planned) || !self.fits(node, group, planned)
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
        let usage = self.allocs_by_node.get(&node.id).map_or(&idle, |on_node| &on_node.usage);
        let wanted = csi::VolumeClaimant { namespace: planned.job_id().namespace(), group, slot: planned.slot };
        usage.exhausted_by_alloc(node, group, planned).is_empty()
            && csi::unavailable_volumes(self, node, &usage.inventory, wanted).is_empty()
    }

    /// Concludes the evaluation: complete, or blocked if something waits for capacity. If parts of the
    /// plan were dropped it stays pending, because the job has to be evaluated again with the newer state.
    fn update_eval_status(&mut self, at: ApplyContext, eval: &Evaluation, plan: &Plan, is_fully_applied: bool) {
        let blocked = !plan.failures.is_empty();
        let (status, status_description) = match (is_fully_applied, blocked) {
            (false, _) => (EvalStatus::Pending, "parts of its plan no longer fitted".to_owned()),
            (true, true) => (EvalStatus::Blocked, blocked_description(plan)),
            (true, false) => (EvalStatus::Complete, String::new()),
        };
        let concluded = Evaluation {
            status,
            status_description,
            failures: plan.failures.clone(),
            queued: plan.queued.clone(),
            // The request to move allocations counts once; those that could not be moved stay.
            rebalance_allocs: Vec::new(),
            snapshot_index: plan.snapshot_index,
            ..eval.clone()
        };
        self.put_eval(at, concluded.clone());
        if is_fully_applied {
            self.cancel_covered(at, &concluded, plan.snapshot_index);
        }
    }
}

/// The job versions that hold each slot of the plan's job. Slots of system jobs are per node.
struct SlotHolders {
    /// Whether an older version may be placed again beside its canary.
    old_may_return: bool,
    /// Group names; keys refer to them by position.
    groups: Vec<String>,
    slots: BTreeMap<SlotKey, Versions>,
}

type SlotKey = (usize, u32, Option<NodeId>);

/// The version that holds a slot, and the number of allocations there.
struct Versions {
    first: u64,
    /// Whether the holder is a canary.
    is_canary: bool,
    count: u32,
}

impl SlotHolders {
    /// Collects the holders once for all placements of a plan.
    fn of(plan: &Plan, catalog: &Catalog) -> Self {
        let old_may_return = catalog.rules().restores_beside_canary;
        let mut holders = Self { old_may_return, groups: Vec::new(), slots: BTreeMap::new() };
        // Allocations on unreachable nodes do not prevent a replacement elsewhere.
        let reachable = |id| catalog.node(id).is_some_and(|node| node.status.is_reachable());
        let live = catalog.allocs_of_job(&plan.job_id).filter(|alloc| alloc.is_live());
        let running = live.filter(|alloc| reachable(alloc.node_id));
        running.filter(|alloc| alloc.desired == DesiredStatus::Run).for_each(|alloc| holders.add(alloc));
        holders
    }

    fn add(&mut self, alloc: &Allocation) {
        let place = self.key_of(alloc).unwrap_or_else(|| {
            self.groups.push(alloc.group.clone());
            slot_key(self.groups.len() - 1, alloc)
        });
        let first = Versions { first: alloc.job.version, is_canary: alloc.is_canary(), count: 0 };
        self.slots.entry(place).or_insert(first).count += 1;
    }

    /// Whether the slot is free for `planned`. An allocation that is being stopped has already given up its slot,
    /// though not its resources. A canary, or the new allocation of a start-first update, may run beside one older
    /// version that still holds the slot.
    fn admits(&self, group: &TaskGroup, planned: &Allocation) -> bool {
        let starts_first = group.update.is_some_and(|policy| policy.order == UpdateOrder::StartFirst);
        match self.key_of(planned).and_then(|place| self.slots.get(&place)) {
            None => true,
            Some(Versions { first, count: 1, .. }) if *first < planned.job.version => {
                planned.is_canary() || starts_first
            }
            // The older version beside which a canary was placed may come back.
            Some(Versions { first, count: 1, is_canary: true }) => self.old_may_return && *first > planned.job.version,
            Some(_) => false,
        }
    }

    fn key_of(&self, alloc: &Allocation) -> Option<SlotKey> {
        Some(slot_key(self.groups.iter().position(|group| *group == alloc.group)?, alloc))
    }
}

fn slot_key(group: usize, alloc: &Allocation) -> SlotKey {
    (group, alloc.slot, alloc.job.kind.is_system().then_some(alloc.node_id))
}

fn blocked_description(plan: &Plan) -> String {
    let over = plan.failures.values().find_map(|failure| failure.over_quota.as_ref());
    over.map_or("waits for capacity".to_owned(), |over| format!("waits for room in quota {:?}", over.quota))
}

fn affected_allocs(plan: &Plan) -> Vec<AllocId> {
    let stops = plan.stops.iter().map(|stop| stop.alloc_id);
    stops.chain(plan.in_place.iter().copied()).chain(plan.placements.iter().map(|alloc| alloc.id)).collect()
}
