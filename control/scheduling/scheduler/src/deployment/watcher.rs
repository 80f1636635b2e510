//! Deployment health: decides which allocations are healthy, whether canaries are promoted, and
//! whether the deployment has succeeded or failed. A pure function of the reported state and the time.

use crate::deployment::analysis::awaits_analysis;
use crate::feasibility::Feasibility;
use crate::reconcile::slots::{AllocHistory, Refill, newest_by};
use crate::reconcile::was_replaced;
use cluster_state::{Deployment, DeploymentGroup, DeploymentUpdate};
use model::{
    AllocDeployment, Allocation, ClientStatus, DeploymentStatus, DesiredStatus, HealthCheck, Job, Node, NodeId,
    TaskGroup, TaskPhase, Timestamp, UpdatePolicy,
};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Returns the next update of a deployment, which may change nothing. `versions` are those of the job, and
/// `allocs` all of its allocations. A system job does not wait for nodes that accept no new allocations.
pub fn watch_deployment<'a>(
    deployment: &Deployment,
    versions: &[Arc<Job>],
    allocs: impl Iterator<Item = &'a Allocation>,
    node: impl Fn(NodeId) -> Option<&'a Node>,
    now: Timestamp,
) -> DeploymentUpdate {
    let mut update = DeploymentUpdate::of(deployment.id);
    let system = versions.first().filter(|job| job.kind.is_system());
    let all: Vec<&Allocation> = allocs.collect();
    let running: Vec<&Allocation> = all.iter().copied().filter(|alloc| alloc.desired == DesiredStatus::Run).collect();
    let members: Vec<&Allocation> = running.iter().copied().filter(|alloc| is_member(alloc, deployment)).collect();

    // The health of allocations is recorded even while the deployment does not run. Nothing else is decided then.
    for alloc in &members {
        match health_change(alloc, now) {
            Some(true) => update.healthy.push(alloc.id),
            Some(false) => update.unhealthy.push(alloc.id),
            None => {}
        }
    }
    if deployment.status != DeploymentStatus::Running {
        return update;
    }

    // Judge the deployment with these health changes applied. A failure takes precedence over everything else.
    let on_each_node = system.map(|job| on_each_node(job, deployment, &all, node));
    let after = Projection { deployment, members: &members, on_each_node, update: &update };
    let given_up = || versions.first().is_some_and(|job| has_failed_permanently(job, deployment, &all, now));
    let is_unprepared = running.iter().any(|alloc| alloc.failed_update_to(deployment.job_version).is_some());
    let failure = if is_unprepared { Some(UNPREPARED) } else { after.failure(now) };
    if let Some(reason) = failure.or_else(|| given_up().then_some(UNHEALTHY)) {
        update.status = Some(DeploymentStatus::Failed);
        update.status_description = reason.to_owned();
        roll_back(deployment, versions, &mut update);
        return update;
    }

    // A complete multiregion deployment waits for the other regions. Canaries with an analysis are not promoted here,
    // but by `conclude_analysis`.
    if after.is_complete() {
        let waits = deployment.is_multiregion;
        update.set_status(if waits { DeploymentStatus::Blocked } else { DeploymentStatus::Successful });
    } else if !versions.first().is_some_and(|job| awaits_analysis(deployment, job)) {
        update.promote = after.to_promote();
    }
    update
}

pub const UNHEALTHY: &str = "Failed due to unhealthy allocations";
const UNPREPARED: &str = "Failed due to a replacement that cannot start";
const ROLLING_BACK: &str = " - rolling back to job version";

/// Whether an allocation of the new version has failed and its slot will not be filled again.
/// Waiting for the deadline would be pointless then.
fn has_failed_permanently(job: &Job, deployment: &Deployment, allocs: &[&Allocation], now: Timestamp) -> bool {
    let failed = |alloc: &&Allocation| is_member(alloc, deployment) && alloc.client == ClientStatus::Failed;
    if !allocs.iter().any(failed) {
        return false;
    }

    // Only the newest allocation of a slot counts. A system job has one slot on each node.
    let system = job.kind.is_system();
    let history = AllocHistory::of(allocs, now);
    let watched = |group: &&TaskGroup| deployment.groups.contains_key(&group.name);
    job.groups.iter().filter(watched).any(|group| {
        let newest = newest_by(allocs, job, group, |alloc| (alloc.slot, system.then_some(alloc.node_id)));
        let is_permanent = |alloc: &&Allocation| matches!(history.refill(alloc.slot, Some(alloc), job), Refill::Never);
        newest.into_values().filter(failed).any(|alloc| is_permanent(&alloc))
    })
}

/// The newest allocation of each group on each node that accepts the newest version, whatever its
/// own version. Includes those that this deployment has stopped in order to replace them.
fn on_each_node<'a>(
    job: &Job,
    deployment: &Deployment,
    allocs: &[&'a Allocation],
    node: impl Fn(NodeId) -> Option<&'a Node>,
) -> Vec<&'a Allocation> {
    let counts = |alloc: &Allocation| match alloc.desired {
        DesiredStatus::Run => alloc.is_live() || is_member(alloc, deployment),
        _ => was_replaced(alloc) && alloc.modified_at_index >= deployment.created_at_index,
    };
    let of_group = |group| {
        let feasibility = Feasibility::new(job, group);
        let mut last: Vec<_> = newest_by(allocs, job, group, |alloc| alloc.node_id).into_values().collect();
        last.retain(|alloc| {
            let takes_new = |node: &Node| node.is_schedulable() && feasibility.allows(node);
            counts(alloc) && node(alloc.node_id).is_some_and(takes_new)
        });
        last
    };
    job.groups.iter().flat_map(of_group).collect()
}

fn is_member(alloc: &Allocation, deployment: &Deployment) -> bool {
    alloc.health_in(deployment.id).is_some()
}

/// The new health of an allocation, if it differs from the previous one. An allocation that missed its deadline may
/// still become healthy.
fn health_change(alloc: &Allocation, now: Timestamp) -> Option<bool> {
    let membership = alloc.deployment.as_ref()?;
    let policy = alloc.task_group()?.update.unwrap_or_default();
    let decided = match alloc.client {
        ClientStatus::Failed | ClientStatus::Complete | ClientStatus::Lost => Some(false),
        _ if policy.health_check == HealthCheck::Manual => None,
        _ => health_by_deadline(alloc, membership, &policy, now),
    };

    // An allocation that was declared healthy stays so for its deployment.
    if membership.healthy == Some(true) || membership.healthy == decided {
        return None;
    }
    decided
}

fn health_by_deadline(
    alloc: &Allocation,
    membership: &AllocDeployment,
    policy: &UpdatePolicy,
    now: Timestamp,
) -> Option<bool> {
    // While the health is undecided, `changed_at` is when the allocation joined the deployment. The time for which it
    // was healthy before that does not count.
    let joined = if membership.healthy.is_none() { membership.changed_at } else { Timestamp::NEVER };
    let works_since = healthy_since(alloc, policy.health_check).map(|since| since.unless_future(now));
    let since = works_since.map(|since| since.max(joined.unless_future(now)));
    if since.is_some_and(|since| now >= since.plus(policy.min_healthy_time)) {
        return Some(true);
    }
    (membership.healthy.is_none() && now >= membership.changed_at.plus(policy.healthy_deadline)).then_some(false)
}

/// The time since when all long-running tasks run and, if checks count, all checks pass. `None` if
/// that is not the case now. This is at most the time of the last report, as the node's clock may be ahead.
pub(crate) fn healthy_since(alloc: &Allocation, health_check: HealthCheck) -> Option<Timestamp> {
    let group = alloc.task_group()?;
    let staying = group.tasks.iter().filter(|task| task.is_long_running());
    let states: Option<Vec<_>> = staying.map(|task| alloc.task_states.get(&task.name)).collect();
    let states = states?;
    let runs = alloc.client == ClientStatus::Running && states.iter().all(|state| state.phase == TaskPhase::Running);
    let checks_count = health_check == HealthCheck::Checks;
    if !runs || alloc.is_reloading() || (checks_count && !alloc.is_healthy()) {
        return None;
    }

    // The latest start of a task, new listener, change of a check or verified reload counts.
    let started = states.iter().map(|state| state.started_at);
    let passing = alloc.checks.values().filter(|_| checks_count).map(|check| check.changed_at);
    let findings = states.iter().filter_map(|state| state.findings.as_deref()).filter(|_| checks_count);
    let listening = findings.map(|findings| findings.listening_since);
    let reloaded = alloc.reloads().map(|reload| reload.verified_at);
    started.chain(listening).chain(passing).chain(reloaded).max().map(|since| since.min(alloc.modified_at))
}

/// The deployment as it will be once the health changes in `update` are applied.
struct Projection<'a> {
    deployment: &'a Deployment,
    members: &'a [&'a Allocation],
    /// For system jobs: the newest allocation on each node. These change during the update.
    on_each_node: Option<Vec<&'a Allocation>>,
    update: &'a DeploymentUpdate,
}

impl Projection<'_> {
    fn health(&self, alloc: &Allocation) -> Option<bool> {
        if self.update.healthy.contains(&alloc.id) {
            return Some(true);
        }
        if self.update.unhealthy.contains(&alloc.id) {
            return Some(false);
        }
        alloc.deployment.as_ref().and_then(|membership| membership.healthy)
    }

    fn count(&self, group: &str, wanted: impl Fn(&Allocation) -> bool) -> u32 {
        let of_group = self.members.iter().filter(|alloc| alloc.group == group && wanted(alloc));
        u32::try_from(of_group.count()).unwrap_or(u32::MAX)
    }

    fn healthy(&self, group: &str) -> u32 {
        self.count(group, |alloc| alloc.is_live() && self.health(alloc) == Some(true))
    }

    /// The number of slots in which the new version is healthy. While a node is unreachable, a slot can have two
    /// allocations.
    fn healthy_slots(&self, group: &str) -> usize {
        let works = |alloc: &&&Allocation| alloc.group == group && alloc.is_live() && self.health(alloc) == Some(true);
        self.members.iter().filter(works).map(|alloc| alloc.slot).collect::<BTreeSet<u32>>().len()
    }

    /// Whether the group runs the new version everywhere and is healthy.
    fn is_fully_healthy(&self, name: &str, group: &DeploymentGroup) -> bool {
        let works = |alloc: &Allocation| {
            alloc.is_live() && is_member(alloc, self.deployment) && self.health(alloc) == Some(true)
        };
        let done = match &self.on_each_node {
            Some(last) => {
                // A group that matches no node does not hold up the others.
                let has_no_node = group.desired_total == 0 && !last.is_empty();
                let has_begun = has_no_node || self.healthy(name) > 0;
                has_begun && last.iter().filter(|alloc| alloc.group == name).all(|alloc| works(alloc))
            }
            None => self.healthy_slots(name) >= group.desired_total as usize,
        };
        done && !group.awaits_promotion()
    }

    fn canaries_are_healthy(&self, name: &str, group: &DeploymentGroup) -> bool {
        let healthy = |alloc: &Allocation| alloc.is_canary() && alloc.is_live() && self.health(alloc) == Some(true);
        self.count(name, healthy) >= group.desired_canaries
    }

    fn is_complete(&self) -> bool {
        self.deployment.groups.iter().all(|(name, group)| self.is_fully_healthy(name, group))
    }

    fn failure(&self, now: Timestamp) -> Option<&'static str> {
        self.deployment.groups.iter().find_map(|(name, group)| self.group_failure(name, group, now))
    }

    fn group_failure(&self, name: &str, group: &DeploymentGroup, now: Timestamp) -> Option<&'static str> {
        // Without a progress deadline, the first unhealthy allocation fails the deployment.
        if group.progress_deadline.is_zero() {
            let unhealthy = self.count(name, |alloc| self.health(alloc) == Some(false));
            return (unhealthy > 0).then_some(UNHEALTHY);
        }

        // The deadline does not fail a group that only waits for its promotion, is done, or has just made progress.
        let awaits_operator = group.awaits_promotion() && self.canaries_are_healthy(name, group);
        let done = self.is_fully_healthy(name, group);
        let progressed = self.healthy(name) > group.healthy;
        let late = self.is_past_deadline(name, group, now) && !awaits_operator && !done && !progressed;
        late.then_some("Failed due to progress deadline")
    }

    /// Whether the group's progress deadline has passed. Groups that still wait for capacity have no deadline.
    fn is_past_deadline(&self, name: &str, group: &DeploymentGroup, now: Timestamp) -> bool {
        now >= group.require_progress_by && (group.placed > 0 || self.count(name, |_| true) > 0)
    }

    /// The groups to promote automatically: all that await promotion, once each has `auto_promote`
    /// and healthy canaries, or none.
    fn to_promote(&self) -> Vec<String> {
        let waiting = self.deployment.groups.iter().filter(|(_, group)| group.awaits_promotion());
        let waiting: Vec<(&String, &DeploymentGroup)> = waiting.collect();
        let all = waiting.iter().all(|(name, group)| group.auto_promote && self.canaries_are_healthy(name, group));
        if all { waiting.into_iter().map(|(name, _)| name.clone()).collect() } else { Vec::new() }
    }
}

/// Completes the update that marks a deployment as failed: if `auto_revert` is set, the job returns
/// to its newest stable version. Returns that version.
pub fn roll_back(deployment: &Deployment, versions: &[Arc<Job>], update: &mut DeploymentUpdate) -> Option<u64> {
    if !deployment.groups.values().any(|group| group.auto_revert) {
        return None;
    }
    revert_to_stable(deployment, versions, update)
}

/// Whether the deployment's failure made the job return to its stable version.
pub fn was_rolled_back(deployment: &Deployment) -> bool {
    deployment.status == DeploymentStatus::Failed && deployment.status_description.contains(ROLLING_BACK)
}

pub(super) fn revert_to_stable(
    deployment: &Deployment,
    versions: &[Arc<Job>],
    update: &mut DeploymentUpdate,
) -> Option<u64> {
    let stable = versions.iter().find(|job| job.stable && job.version < deployment.job_version);
    let newest = versions.first();
    // The number of restarts is not part of what can be reverted.
    let differs = |stable: &&Arc<Job>, newest: &Arc<Job>| {
        !Job { restarts: newest.restarts, ..Job::clone(stable) }.same_specification(newest)
    };
    let target = stable.filter(|stable| newest.is_some_and(|newest| differs(stable, newest))).map(|job| job.version);

    let outcome = match target {
        Some(version) => format!("{ROLLING_BACK} {version}"),
        None => " - no stable job version to auto revert to".to_owned(),
    };
    update.status_description += &outcome;
    update.revert = target.is_some();
    target
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{AllocId, DeploymentId, EvalId};

    #[test]
    fn an_allocation_without_a_check_is_healthy_since_it_listens() {
        let task = model::Task::named("app", model::TaskDriver::Exec(Default::default()));
        let group = TaskGroup { tasks: vec![task], ..TaskGroup::named("g") };
        let job = Arc::new(Job { groups: vec![group], ..Job::named("web") });
        let [started_at, listens_at, now] = [1000, 1010, 1011].map(Timestamp::from_secs);
        let mut state = model::TaskState { phase: TaskPhase::Running, started_at, ..Default::default() };
        state.change_findings(|findings| findings.set_awaited_port(Some(80), started_at));
        state.change_findings(|findings| findings.set_awaited_port(None, listens_at));
        let pending =
            Allocation::pending(AllocId::from_random(1), EvalId::from_random(1), NodeId::from_random(1), job, "g", now);
        let task_states = [("app".to_owned(), state)].into();
        let alloc = Allocation { client: ClientStatus::Running, task_states, modified_at: now, ..pending };
        assert_eq!(healthy_since(&alloc, HealthCheck::Checks), Some(listens_at));
        assert_eq!(healthy_since(&alloc, HealthCheck::TaskStates), Some(started_at));
    }

    #[test]
    fn two_healthy_allocations_in_one_slot_count_once() {
        let policy = UpdatePolicy::default();
        let group = TaskGroup { count: 2, update: Some(policy), ..TaskGroup::named("g") };
        let job = Arc::new(Job { groups: vec![group], ..Job::named("web") });
        let began = Timestamp::from_secs(1000);
        let groups = [("g".to_owned(), DeploymentGroup::new(&policy, 2, 0, began))].into();
        let deployment = Deployment::begin(DeploymentId::from_random(1), &job, groups, began);
        let healthy_in = |slot: u32, number: u128| {
            let id = AllocId::from_random(number);
            let eval_id = EvalId::from_random(number);
            let node_id = NodeId::from_random(number);
            let membership =
                AllocDeployment { id: deployment.id, healthy: Some(true), changed_at: began, canary: false };
            let alloc = Allocation::pending(id, eval_id, node_id, Arc::clone(&job), "g", began);
            Allocation { slot, deployment: Some(membership), ..alloc }
        };
        let status = |slots: [u32; 2]| {
            let allocs = [healthy_in(slots[0], 1), healthy_in(slots[1], 2)];
            watch_deployment(&deployment, std::slice::from_ref(&job), allocs.iter(), |_| None, began).status
        };
        assert_eq!(status([0, 0]), None);
        assert_eq!(status([0, 1]), Some(DeploymentStatus::Successful));
    }
}
