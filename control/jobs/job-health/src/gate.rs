//! What waits at the scheduler's gate, and why.

use crate::cause::{Cause, CauseKind, Severity};
use catalog::Catalog;
use model::{Allocation, DeploymentStatus, DesiredStatus, Job, JobKind, RestartKind, TaskGroup, Timestamp};
use scheduler::{Availability, Closed, Disruption, Gate, Limit};
use std::sync::Arc;

pub(crate) fn gate_causes(catalog: &Catalog, job: &Job, now: Timestamp) -> Vec<Cause> {
    if !job.groups.iter().any(|group| job.gates(group)) {
        return Vec::new();
    }
    let allocs: Vec<&Allocation> = catalog.allocs().of_job(&job.id).map(AsRef::as_ref).collect();
    let node = |id| catalog.nodes().get(id).map(AsRef::as_ref);
    let gate = Gate::new(job, &allocs, &|group| catalog.jobs().slots(job, group), &node, now);

    let mut causes = Vec::new();
    for group in job.groups.iter().filter(|group| job.gates(group)) {
        let mut running = allocs.clone();
        running.retain(|alloc| alloc.group == group.name && alloc.is_live() && alloc.desired == DesiredStatus::Run);
        let working = running.iter().copied().filter(|alloc| alloc.is_healthy());

        let restarting: Vec<&Allocation> = working.clone().filter(|alloc| alloc.awaits_restart_permit()).collect();
        if let Some(restart) = restarting.first().and_then(|alloc| alloc.pending_restart()) {
            let waiting = Waiting { allocs: &restarting, disruption: Disruption::Restart, group };
            let what = if restart.kind == RestartKind::Reload { "a reload" } else { "a restart" };
            causes.extend(waiting.cause(&gate, &running, &format!("{what} waits ({})", restart.reason), now));
        }

        let is_rolling_out = is_rolling_out(catalog, job);
        let mut outdated = Vec::new();
        for alloc in working.clone() {
            let is_surplus = alloc.slot >= catalog.jobs().slots(job, group);
            if is_surplus || (is_rolling_out && alloc.job.version != job.version) {
                outdated.push(alloc);
            }
        }
        let waiting = Waiting { allocs: &outdated, disruption: Disruption::Update, group };
        causes.extend(waiting.cause_of_update(&gate, job, now));

        if job.kind == JobKind::Service {
            let leaving: Vec<&Allocation> = working.filter(|alloc| is_on_draining_node(catalog, alloc)).collect();
            let waiting = Waiting { allocs: &leaving, disruption: Disruption::Move, group };
            causes.extend(waiting.cause(&gate, &running, "the move off a draining node waits", now));
        }
    }
    causes.extend(leftover_cause(catalog, job, &allocs));
    causes
}

fn is_rolling_out(catalog: &Catalog, job: &Job) -> bool {
    let Some(latest) = catalog.deployments().latest(&job.id) else { return true };
    latest.job_version != job.version || (latest.status == DeploymentStatus::Running && !latest.awaits_promotion())
}

fn is_on_draining_node(catalog: &Catalog, alloc: &Allocation) -> bool {
    catalog.nodes().get(alloc.node_id).is_some_and(|node| node.drain.is_some())
}

/// The allocations that the newest version has no place for, and that stand in for those that do not serve yet.
fn leftover_cause(catalog: &Catalog, job: &Job, allocs: &[&Allocation]) -> Option<Cause> {
    let has_no_place = |alloc: &Allocation| match (job.group(&alloc.group), catalog.nodes().get(alloc.node_id)) {
        (None, _) => true,
        (Some(group), Some(node)) => job.kind.is_system() && !scheduler::may_run(job, group, node),
        (Some(_), None) => false,
    };
    let mut leftovers = allocs.to_vec();
    leftovers.retain(|alloc| alloc.is_healthy() && alloc.job.version != job.version && has_no_place(alloc));
    let first = leftovers.first()?;
    let message = "the newest version has no place for it, but it serves until that version is healthy";
    let cause = Cause::new(CauseKind::Gate, Severity::Waiting, message).in_alloc(first);
    Some(Cause { count: leftovers.len() as u32, ..cause })
}

/// The allocations that an update without a deployment has yet to reach. Those on closed nodes stay as they are.
pub(crate) fn outdated_cause(catalog: &Catalog, job: &Job) -> Option<Cause> {
    let is_outdated = |alloc: &&Arc<Allocation>| {
        let is_open = catalog.nodes().get(alloc.node_id).is_some_and(|node| node.is_schedulable());
        alloc.job.version != job.version && alloc.is_live() && alloc.desired == DesiredStatus::Run && is_open
    };
    let outdated: Vec<_> = catalog.allocs().of_job(&job.id).filter(is_outdated).collect();
    let message = format!("it has yet to be updated to version {}", job.version);
    let cause = Cause::new(CauseKind::Gate, Severity::Waiting, message).in_alloc(outdated.first()?);
    Some(Cause { count: outdated.len() as u32, ..cause })
}

/// Allocations of one group that wait for the same thing.
struct Waiting<'a> {
    allocs: &'a [&'a Allocation],
    disruption: Disruption,
    group: &'a TaskGroup,
}

impl Waiting<'_> {
    /// `None` if nothing holds the allocations back, so that the next plan lets one through.
    fn cause(&self, gate: &Gate<'_>, running: &[&Allocation], what: &str, now: Timestamp) -> Option<Cause> {
        let first = self.allocs.first()?;
        let is_successor = |new: &&&Allocation| self.allocs.iter().any(|old| new.previous == Some(old.id));
        let cause = match running.iter().find(is_successor) {
            Some(new) => {
                let message = format!("{what} until the replacement on node `{}` is healthy", new.node_name);
                Cause::new(CauseKind::Gate, Severity::Waiting, message)
            }
            None => self.explain(&gate.check(first, self.disruption).err()?, what, now),
        };
        Some(Cause { count: self.allocs.len() as u32, ..cause.in_alloc(first) })
    }

    /// Waiting for the new version's allocations is the normal course of a rollout, and their faults have causes of their
    /// own. So this reports only that another allocation is in the way.
    fn cause_of_update(&self, gate: &Gate<'_>, job: &Job, now: Timestamp) -> Option<Cause> {
        let first = self.allocs.first()?;
        let closed = gate.check(first, self.disruption).err()?;
        let (blocker, state) = closed.blocker?;
        let has_old_fault = blocker.created_at < job.submitted_at
            && matches!(state, Availability::Unhealthy | Availability::Unconfirmed);
        if !has_old_fault {
            return None;
        }
        let cause = self.explain(&closed, "the update waits", now);
        Some(Cause { count: self.allocs.len() as u32, ..cause.in_alloc(first) })
    }

    fn explain(&self, closed: &Closed<'_>, what: &str, now: Timestamp) -> Cause {
        let limit = match closed.limit {
            Limit::Budget(max) => format!("`disruption` allows {max} unavailable"),
            Limit::MaxParallel(max) => format!("`max_parallel` allows {max} unavailable"),
            Limit::StartFirst => "`order = \"start-first\"` allows none unavailable".to_owned(),
            Limit::ScaleDown => "it serves in place of an allocation that does not".to_owned(),
            Limit::EarlierRestart => "restarts go on only while restarted allocations become healthy".to_owned(),
        };
        let Some((blocker, state)) = closed.blocker else {
            let why =
                if closed.limit == Limit::Budget(0) { "for the drain's deadline" } else { "for a missing allocation" };
            return Cause::new(CauseKind::Gate, Severity::Waiting, format!("{what} {why}")).with_hint(limit);
        };

        let state_text = match state {
            Availability::Unhealthy => "is not healthy",
            Availability::Stopping => "is being replaced",
            Availability::Restarting => "is restarting",
            Availability::Unconfirmed => "is on a node whose agent does not answer",
            Availability::Proving(_) | Availability::Available => "has not been healthy for min_healthy_time yet",
        };
        let message = format!("{what} because {} {state_text}", blocker.name());
        let last_start = blocker.task_states.values().map(|task| task.started_at).fold(blocker.created_at, Ord::max);
        let is_overdue = now.since(last_start) >= self.group.update.unwrap_or_default().healthy_deadline;
        if state == Availability::Unhealthy && is_overdue {
            let hint =
                format!("{limit}; fix that allocation, or override the wait with `meshctl alloc restart` or `stop`");
            return Cause::new(CauseKind::Gate, Severity::Error, message).with_hint(hint);
        }
        Cause::new(CauseKind::Gate, Severity::Waiting, message).with_hint(limit)
    }
}
