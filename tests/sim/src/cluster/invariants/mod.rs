//! Invariants: some must hold at every moment, some for every plan that takes effect, and some once
//! everything is quiet.

mod client;
mod copies;
mod liveness;

use super::jobs::{TEAM, defect_of, is_plain};
use super::tasks::Defect;
use super::{STEP, World, violation};
use crate::Violation;
use catalog::Catalog;
use cluster_state::scheduling::capacity::Usage;
use cluster_state::{Deployment, DeploymentUpdate, EvalStatus, Evaluation, Table};
use model::{
    Allocation, ClientStatus, DeploymentStatus, DesiredStatus, Drain, Index, Job, JobId, JobKind, Node, NodeId,
    NodeStatus, TaskGroup, Timestamp, UpdateOrder, UpdatePolicy,
};
use scheduler::ClockJump;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The changes that matter to the invariants of every moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Seen {
    allocs: Index,
    nodes: Index,
}

impl Seen {
    fn of(catalog: &Catalog) -> Self {
        Self { allocs: catalog.table_index(Table::Allocs), nodes: catalog.table_index(Table::Nodes) }
    }
}

/// A command that may have contained a plan, made from `view`.
pub(super) struct Step<'c> {
    pub(super) view: &'c Catalog,
    pub(super) before: &'c Catalog,
    pub(super) after: &'c Catalog,
    pub(super) planned_for: Timestamp,
    pub(super) due: &'c Deadlines,
}

/// When the deadlines of drains really come, whatever the clocks show.
pub(super) type Deadlines = BTreeMap<(NodeId, Timestamp, Timestamp), Timestamp>;

pub(super) fn of_drain(node: NodeId, drain: Drain) -> (NodeId, Timestamp, Timestamp) {
    (node, drain.started_at, drain.deadline)
}

impl Step<'_> {
    pub(super) fn preempted(&self, id: &JobId) -> usize {
        let is_victim = |alloc: &&Arc<Allocation>| alloc.job_id() != id && self.was_stopped(alloc);
        self.before.allocs().iter().filter(is_victim).count()
    }

    /// Checks a plan for the job, and returns whether it stopped healthy allocations. It must leave at least as
    /// many healthy ones as rollout and drain require, not counting those that ended by themselves since the plan
    /// was made. It must also not start more additional ones than the rollout allows.
    pub(super) fn judge(&self, id: &JobId) -> Result<bool, Violation> {
        let job = self.after.jobs().get(id).filter(|job| job.kind == JobKind::Service && !job.stopped);
        let mut disrupts = false;
        for group in job.iter().flat_map(|job| &job.groups) {
            disrupts |= self.keeps_floor(id, group)?;
            self.keeps_surge(id, group)?;
        }
        Ok(disrupts)
    }

    fn keeps_floor(&self, id: &JobId, group: &TaskGroup) -> Result<bool, Violation> {
        let works = working(self.after, id, group);
        // Only allocations that were healthy when the plan was made count. Canaries hold no slot, and a slot whose node no
        // peer reaches is already unavailable. The client's invariant covers those.
        let worked = |alloc: &&Arc<Allocation>| {
            let then = self.view.allocs().get(alloc.id).filter(|then| then.is_healthy());
            let is_reached = self.view.nodes().get(alloc.node_id).is_some_and(|node| node.status.is_reachable());
            alloc.group == group.name && alloc.is_healthy() && then.is_some() && is_reached
        };
        // If a newer allocation had taken over the slot and has ended since, stopping the old one caused no gap.
        let ended = self.ended_by_itself(id, group);
        let leaves_gap = |alloc: &&Arc<Allocation>| {
            let has_other = works.contains(&alloc.slot) || ended.contains(&alloc.slot);
            alloc.slot < group.count && !alloc.is_canary() && !has_other && self.was_stopped(alloc)
        };
        let taken: Vec<_> = self.before.allocs().of_job(id).filter(worked).filter(leaves_gap).collect();
        let drain_of = |alloc: &Arc<Allocation>| self.view.nodes().get(alloc.node_id).and_then(|node| node.drain);
        if taken.is_empty() || taken.iter().any(|alloc| self.is_past_drain_deadline(alloc)) {
            return Ok(false);
        }
        let drains = taken.iter().any(|alloc| drain_of(alloc).is_some());
        let replaced = match group.update {
            Some(policy) if policy.order == UpdateOrder::StartFirst => 0,
            Some(policy) => policy.max_parallel,
            None => 1,
        };
        let at_once = replaced.max(if drains { group.migrate.max_parallel } else { 0 }) as usize;
        if works.union(&ended).count() + at_once < group.count as usize {
            let now = taken.iter().filter_map(|alloc| self.after.allocs().get(alloc.id)).map(Arc::as_ref);
            let taken = described(&now.collect::<Vec<_>>());
            let what = format!(
                "{id}: {works:?} of {} work, {ended:?} ended, {at_once} may be away; taken: {taken}",
                group.count
            );
            return Err(violation("a rollout keeps its floor", what));
        }
        Ok(true)
    }

    /// Slots whose healthy allocation has ended, failed, or been stopped by a user or another job since the plan was made.
    /// None of this is caused by the plan.
    fn ended_by_itself(&self, id: &JobId, group: &TaskGroup) -> BTreeSet<u32> {
        let worked = self.view.allocs().of_job(id).filter(|alloc| alloc.group == group.name && alloc.is_healthy());
        let by_itself = |alloc: &&Arc<Allocation>| {
            let now = self.before.allocs().get(alloc.id);
            let had_to_go = |now: &Allocation| {
                now.desired_description.starts_with("preempted") || now.desired_description.ends_with("stopped by user")
            };
            now.is_none_or(|now| {
                !now.is_healthy() && (now.desired == DesiredStatus::Run || is_lost(now) || had_to_go(now))
            })
        };
        worked.filter(by_itself).map(|alloc| alloc.slot).collect()
    }

    /// Checks that the plan starts no more allocations beside others than the rollout allows. Skipped if nodes have come
    /// or gone since the plan was made, as they may have brought back what it replaced.
    fn keeps_surge(&self, id: &JobId, group: &TaskGroup) -> Result<(), Violation> {
        let canaries = self.after.deployments().latest(id).and_then(|latest| latest.groups.get(&group.name));
        let canaries = canaries.map_or(0, |state| state.desired_canaries);
        let first = group.update.filter(|policy| policy.order == UpdateOrder::StartFirst);
        let by_default = self.after.jobs().get(id).is_some_and(|job| job.starts_first_by_default(group));
        let surge = first.map_or(by_default.into(), |policy| policy.max_parallel + group.migrate.max_parallel);
        // Canaries do not wait for what an earlier version has left in the slots, so they are counted apart.
        let version = self.after.jobs().get(id).map(|job| job.version);
        let is_canary = |alloc: &&Allocation| alloc.is_canary() && Some(alloc.job.version) == version;
        let canaries_of = |catalog| running(catalog, id, group).filter(is_canary).filter(|alloc| !alloc.has_returned());
        let keeps_canaries = canaries_of(self.after).count() <= canaries_of(self.before).count().max(canaries as usize);
        let before = additional(self.before, id, group);
        let after = additional(self.after, id, group);
        let disturbed = self.after.table_index(Table::Nodes) > self.view.index();
        if disturbed || (keeps_canaries && after <= before.max(surge as usize)) {
            return Ok(());
        }
        let all: Vec<&Allocation> = running(self.after, id, group).collect();
        let what = format!("{id}: {after} of {surge} additional ones; before {before}: {}", described(&all));
        Err(violation("a rollout keeps its surge", what))
    }

    /// By the real time, whatever the servers' clocks show.
    fn is_past_drain_deadline(&self, alloc: &Allocation) -> bool {
        let drain = self.view.nodes().get(alloc.node_id).and_then(|node| node.drain);
        let due = drain.and_then(|drain| self.due.get(&of_drain(alloc.node_id, drain)));
        due.is_some_and(|due| *due <= self.planned_for.plus(STEP))
    }

    fn was_stopped(&self, alloc: &Arc<Allocation>) -> bool {
        let after = self.after.allocs().get(alloc.id);
        alloc.desired == DesiredStatus::Run
            && after.is_some_and(|after| after.desired == DesiredStatus::Stop && !is_lost(after))
    }
}

/// A rollout that ends because it made no progress must have had the time for it.
pub(super) fn fails_early(deployment: &Deployment, update: &DeploymentUpdate, lasted: Duration) -> Option<Violation> {
    let is_late = update.status_description.contains("progress deadline");
    let timeout = deployment.groups.values().map(|group| group.progress_deadline).min()?;
    let early = is_late && lasted + STEP < timeout;
    early.then(|| violation("rollouts get their time", format!("{deployment:?} failed after {lasted:?}")))
}

/// Once the clocks are right, a drain's deadline must have come at its time.
pub(super) fn ends_late(
    due: &Deadlines,
    drains: &[(NodeId, Drain)],
    ahead: ClockJump,
    now: Timestamp,
) -> Option<Violation> {
    // The others' deadlines were set by a wrong clock.
    let is_right = |node, drain: Drain| due.get(&of_drain(node, drain)) == Some(&drain.deadline);
    let has_passed = |drain: &Drain| drain.deadline <= now && !ahead.is_due(drain, now);
    let late = drains.iter().find(|(node, drain)| is_right(*node, *drain) && has_passed(drain))?;
    Some(violation("drains end in time", format!("{late:?} at {now:?} with {ahead:?}")))
}

fn running<'c>(catalog: &'c Catalog, id: &JobId, group: &TaskGroup) -> impl Iterator<Item = &'c Allocation> {
    let runs =
        |alloc: &&Allocation| alloc.group == group.name && alloc.is_live() && alloc.desired == DesiredStatus::Run;
    catalog.allocs().of_job(id).map(Arc::as_ref).filter(runs)
}

/// How many allocations run beside another one in the same slot. Those that have come back with their nodes do not count.
fn additional(catalog: &Catalog, id: &JobId, group: &TaskGroup) -> usize {
    let placed = || running(catalog, id, group).filter(|alloc| !alloc.has_returned() && !alloc.is_canary());
    placed().count() - placed().map(|alloc| alloc.slot).collect::<BTreeSet<u32>>().len()
}

pub(super) fn described(allocs: &[&Allocation]) -> String {
    let one = |alloc: &&Allocation| {
        let desired = alloc.desired.as_str();
        let client = alloc.client.as_str();
        let version = alloc.job.version;
        let node = &alloc.node_name;
        let why = &alloc.desired_description;
        let created = alloc.created_at_index;
        let modified = alloc.modified_at_index;
        format!("\n  {} v{version} on {node}, {created:?} to {modified:?}, {desired} {client} {why}", alloc.name())
    };
    allocs.iter().map(one).collect()
}

fn is_lost(alloc: &Allocation) -> bool {
    alloc.client == ClientStatus::Lost
}

fn working(catalog: &Catalog, id: &JobId, group: &TaskGroup) -> BTreeSet<u32> {
    let of_group = catalog.allocs().of_job(id).filter(|alloc| alloc.group == group.name && alloc.is_healthy());
    of_group.map(|alloc| alloc.slot).filter(|slot| *slot < group.count).collect()
}

/// A quota may be lowered below its current usage, but then the usage must not grow.
pub(super) fn quota_overrun(before: &Catalog, after: &Catalog) -> Option<Violation> {
    let allowance = after.namespaces().quota_budget(TEAM)?;
    let used = allowance.used.allocs;
    let limit = allowance.quota.limits.allocs;
    // What a node brings back was running all the time.
    let has_node_returned = after.table_index(Table::Nodes) == after.index();
    let overrun = !has_node_returned
        && used > before.namespaces().quota_usage(TEAM).allocs
        && limit.is_some_and(|limit| used > limit);
    overrun.then(|| violation("no quota is exceeded", format!("{allowance:?}")))
}

/// Apart from those that have returned, two allocations may share a slot only if the newer version is a canary, or the newer
/// allocation starts first.
fn may_share(holders: &[&Allocation]) -> bool {
    match holders {
        [] | [_] => true,
        [a, b] if [a, b].iter().any(|alloc| is_plain(&alloc.job)) => true,
        // The one stable allocation moves while a canary waits, or has just been promoted.
        [a, _, _] if is_plain(&a.job) => holders.iter().any(|one| {
            let has_canaries = one.task_group().and_then(|group| group.update).is_some_and(|policy| policy.canary > 0);
            let is_newest = holders.iter().all(|other| other.id == one.id || other.job.version < one.job.version);
            one.is_canary() || (has_canaries && is_newest)
        }),
        [a, b] => {
            let newer = if a.job.version > b.job.version { a } else { b };
            let policy = newer.task_group().and_then(|group| group.update);
            // A promoted canary runs beside the old allocation until the next plan.
            let surges = |policy: UpdatePolicy| policy.order == UpdateOrder::StartFirst || policy.canary > 0;
            let hands_over = (a.previous == Some(b.id) || b.previous == Some(a.id))
                && policy.is_some_and(|policy| policy.order == UpdateOrder::StartFirst);
            // The old one may then be the first to get a third version, in place.
            let mut policies = [a, b].into_iter().filter_map(|alloc| alloc.task_group()?.update);
            hands_over || (a.job.version != b.job.version && policies.any(surges))
        }
        _ => false,
    }
}

impl World {
    /// Invariants that must hold at every moment.
    pub(super) fn check(&mut self) -> Result<(), Violation> {
        self.found.take().map_or(Ok(()), Err)?;
        self.check_lost_nodes()?;
        let allocs_and_nodes = Seen::of(&self.catalog);
        if std::mem::replace(&mut self.checked, allocs_and_nodes) == allocs_and_nodes {
            return Ok(());
        }
        for node in self.catalog.nodes().iter() {
            let live: Vec<&Allocation> =
                self.catalog.allocs().of_node(node.id).map(Arc::as_ref).filter(|alloc| alloc.is_live()).collect();
            nothing_is_given_twice(node, &live).map_err(|what| {
                violation("no node is over-committed", format!("{} of {}: {live:#?}", what, node.name))
            })?;
        }
        copies::check(&self.catalog)?;
        let reachable = |alloc: &&Arc<Allocation>| {
            let node = self.catalog.nodes().get(alloc.node_id);
            // The canary of an abandoned version holds no slot, also if it comes back with its node.
            let is_newest = self.catalog.jobs().get(alloc.job_id()).is_some_and(|job| job.version == alloc.job.version);
            alloc.is_live()
                && alloc.desired == DesiredStatus::Run
                && !alloc.has_returned()
                && (is_newest || !alloc.is_canary())
                && node.is_some_and(|node| node.status.is_reachable())
        };
        let mut slots = BTreeMap::<_, Vec<&Allocation>>::new();
        for alloc in self.catalog.allocs().iter().filter(reachable) {
            let everywhere = alloc.job.kind.is_system().then_some(alloc.node_id);
            slots.entry((alloc.job_id(), &alloc.group, alloc.slot, everywhere)).or_default().push(alloc);
        }
        let wrong = slots.into_values().find(|holders| !may_share(holders));
        wrong.map_or(Ok(()), |holders| Err(violation("one live allocation for a slot", described(&holders))))
    }

    /// The job's allocations and its last evaluations.
    pub(super) fn history(&self, job: &JobId) -> String {
        let allocs: Vec<&Allocation> = self.catalog.allocs().of_job(job).map(AsRef::as_ref).collect();
        let mut evals: Vec<_> = self.catalog.evals().of_job(job).collect();
        evals.sort_by_key(|eval| eval.created_at_index);
        let one = |eval: &&Arc<Evaluation>| {
            let created = eval.created_at_index;
            let planned = eval.snapshot_index;
            format!("\n  {:?} at {created:?}, {:?} at {planned:?}", eval.trigger, eval.status)
        };
        described(&allocs) + &evals[evals.len().saturating_sub(4)..].iter().map(one).collect::<String>()
    }

    /// Every job must have all its allocations, or an evaluation that waits and says why.
    pub(super) fn check_settled(&mut self) -> Result<(), Violation> {
        let open = self.catalog.evals().iter().find(|eval| eval.status == EvalStatus::Pending);
        if let Some(eval) = open {
            return Err(violation("no evaluation is lost", format!("{eval:?} is pending: {:?}", self.broker.counts())));
        }
        let catalog = self.catalog.clone();
        let is_held_up = |eval: &&Arc<Evaluation>| {
            eval.status == EvalStatus::Blocked && eval.failures.values().any(|failure| failure.over_quota.is_some())
        };
        for eval in catalog.evals().iter().filter(is_held_up) {
            if !self.plan_from(catalog.index(), &catalog, eval).placements.is_empty() {
                return Err(violation(
                    "no wake-up is lost",
                    format!("{eval:?}: {:?}", catalog.namespaces().quota_budget(TEAM)),
                ));
            }
        }
        if let Some(node) = catalog.nodes().iter().find(|node| node.drain.is_some()) {
            return Err(violation("drains end", format!("{node:?}")));
        }
        if let Some(node) = catalog.nodes().iter().find(|node| node.status != NodeStatus::Ready) {
            return Err(violation("after the last fault, every node is ready again", format!("{node:?}")));
        }
        for machine in &self.network.machines {
            machine.routing.check(&catalog)?;
        }
        let nodes = catalog.nodes().iter().filter(|node| node.is_schedulable()).count();
        let jobs: Vec<Arc<Job>> = self.catalog.jobs().iter().cloned().collect();
        for job in jobs {
            // An ineligible node keeps what it has, also if it was away during its drain.
            let is_extra = |alloc: &Allocation| {
                let is_closed = catalog.nodes().get(alloc.node_id).is_some_and(|node| !node.is_schedulable());
                job.kind.is_system() && !job.stopped && job.groups[0].count > 0 && is_closed
            };
            let live = || catalog.allocs().of_job(&job.id).filter(|alloc| alloc.is_live() && !is_extra(alloc));
            let running = live().count();
            let wanted = match (job.stopped, job.kind) {
                (true, _) => 0,
                (_, JobKind::System) if job.groups[0].count > 0 => nodes,
                (_, JobKind::Batch | JobKind::Sysbatch) => running,
                _ => job.groups[0].count as usize,
            };
            let latest = self.catalog.deployments().latest(&job.id);
            // A failed rollout leaves the previous version, or nothing if there was none. So does a job that always
            // fails.
            let has_failed = latest.is_some_and(|latest| latest.status == DeploymentStatus::Failed);
            let waits = self.catalog.evals().of_job(&job.id).any(|eval| eval.status == EvalStatus::Blocked);
            let waits = waits || has_failed || defect_of(&job) == Some(Defect::NeverStarts);
            // Surplus instances go on serving in place of those that never listen.
            let has_stand_ins = catalog
                .allocs()
                .of_job(&job.id)
                .any(|alloc| alloc.is_live() && defect_of(&alloc.job) == Some(Defect::Hangs));
            if (running > wanted && !has_stand_ins) || (running < wanted && !waits) {
                let what = format!("{} has {running} of {wanted} and nothing waits: {}", job.id, self.history(&job.id));
                return Err(violation("jobs get what they ask for", what));
            }
            let goes_on = latest.is_some_and(|latest| latest.is_active() && !job.stopped);
            if !waits && (goes_on || live().any(|alloc| alloc.job.version != job.version)) {
                return Err(violation(
                    "rollouts end",
                    format!("{} has an old version running: {latest:?}{}", job.id, self.history(&job.id)),
                ));
            }
        }
        Ok(())
    }

    /// Whether a rollout or a drain will continue after some time, although nothing happens now.
    pub(super) fn waits_for_time(&self) -> bool {
        // Without an allocation a rollout has no deadline, and waits for capacity.
        let has_begun = |deployment: &Deployment| deployment.groups.values().any(|group| group.placed > 0);
        let rolls_out =
            self.catalog.deployments().iter().any(|deployment| deployment.is_active() && has_begun(deployment));
        rolls_out || self.catalog.nodes().iter().any(|node| node.drain.is_some())
    }
}

fn nothing_is_given_twice(node: &Node, live: &[&Allocation]) -> Result<(), &'static str> {
    let usage = Usage::of(live.iter().copied());
    let ports: usize = live.iter().map(|alloc| alloc.ports.len()).sum();
    let grants = || live.iter().filter_map(|alloc| alloc.grants.as_deref());
    let cores: usize = grants().map(|grants| grants.all_cores().count()).sum();
    let units: usize = grants().map(|grants| grants.all_units().count()).sum();
    let only_writers = usage.inventory.writers.values().all(|writers| writers.exclusive == 0 || writers.all == 1);
    let checks = [
        (usage.resources.fits_in(node.resources), "cpu, memory or disk"),
        (ports == usage.ports.len(), "a port"),
        (cores == usage.inventory.cores.len(), "a core"),
        (units == usage.inventory.units.len(), "a device"),
        (only_writers, "a volume"),
    ];
    checks.into_iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, what)| Err(what))
}
