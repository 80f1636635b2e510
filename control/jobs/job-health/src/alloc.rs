//! Whether one allocation works, and why not: its node, else its tasks, else its checks; and what is behind those.

use crate::cause::{Cause, CauseKind, Causes, Severity};
use crate::check::failing_checks;
use crate::findings::finding_causes;
use crate::task::{killed_process, slow_start, task_cause, unfinished_prestart};
use catalog::Catalog;
use model::{Allocation, ClientStatus, DesiredStatus, Health, NodeStatus, OnUpdate, Task, TaskState, Timestamp};
use std::time::Duration;

/// The checks of most tasks fail for a moment after their start, which is not worth telling.
const CHECK_GRACE: Duration = Duration::from_secs(3);

pub(crate) struct Diagnosis {
    /// It runs on a node that answers, without a critical check or a crash loop.
    pub works: bool,
    pub causes: Vec<Cause>,
}

/// Why an allocation does not work or, if it has ended, why it did not.
pub fn alloc_causes(catalog: &Catalog, alloc: &Allocation, now: Timestamp) -> Causes {
    let is_over = alloc.desired == DesiredStatus::Stop && alloc.client != ClientStatus::Lost;
    let causes = diagnose(catalog, alloc, now).causes.into_iter();
    causes.map(|cause| if is_over { Cause { severity: Severity::Past, ..cause } } else { cause }).collect()
}

/// Why the allocation's instance of a service gets no traffic, or less of it. `service` is without its namespace.
pub fn why_unhealthy(catalog: &Catalog, alloc: &Allocation, service: &str, now: Timestamp) -> Option<String> {
    let failing = failing_checks(alloc);
    // A name with references differs from the instance's.
    let of_service = failing.iter().filter(|check| check.service.name == service || check.service.name.contains("${"));
    let worst_check = of_service.max_by_key(|check| check.state.health);
    if let Some(cause) = node_cause(catalog, alloc) {
        return Some(cause.message);
    }
    let failure = match task_causes(alloc, now).find(is_current) {
        Some(cause) => cause,
        None => worst_check?.cause(alloc, Severity::Error),
    };
    let findings = finding_causes(catalog, alloc, std::slice::from_ref(&failure));
    match findings.iter().find(|cause| cause.is_root) {
        Some(root) => Some(format!("{}, so {}", root.message, failure.message)),
        None => Some(failure.message),
    }
}

pub(crate) fn diagnose(catalog: &Catalog, alloc: &Allocation, now: Timestamp) -> Diagnosis {
    if let Some(cause) = node_cause(catalog, alloc) {
        return Diagnosis { works: false, causes: vec![cause.in_alloc(alloc)] };
    }
    let mut causes: Vec<Cause> = task_causes(alloc, now).collect();
    let mut failing = failing_checks(alloc);
    failing.retain(|failing| failing.check.on_update != OnUpdate::Ignore);
    let works = alloc.client == ClientStatus::Running
        && !causes.iter().any(Cause::is_error)
        && failing.iter().all(|failing| failing.state.health != Health::Critical);
    let is_due = is_due(alloc, now);
    // The checks of a task that has crashed add nothing.
    if causes.iter().all(|cause| !is_current(cause) || cause.kind == CauseKind::Check) && !alloc.has_completed() {
        let severity = if is_due { Severity::Error } else { Severity::Waiting };
        for check in &failing {
            if check.has_result() && (is_due || now.since(check.state.changed_at) >= CHECK_GRACE) {
                causes.push(check.cause(alloc, severity));
            }
        }
    }
    if is_due {
        for cause in &mut causes {
            if cause.severity == Severity::Waiting {
                cause.severity = Severity::Error;
            }
        }
        if !works && causes.is_empty() {
            causes.extend(last_resort(alloc));
        }
    }
    causes.extend(finding_causes(catalog, alloc, &causes));
    causes.extend(tasks(alloc).filter_map(|(task, state)| killed_process(task, state, now)));
    Diagnosis { works, causes: causes.into_iter().map(|cause| cause.in_alloc(alloc)).collect() }
}

fn is_current(cause: &Cause) -> bool {
    cause.severity != Severity::Past
}

fn tasks(alloc: &Allocation) -> impl Iterator<Item = (&Task, &TaskState)> {
    let tasks = alloc.task_group().into_iter().flat_map(|group| &group.tasks);
    tasks.filter_map(|task| Some((task, alloc.task_states.get(&task.name)?)))
}

fn task_causes(alloc: &Allocation, now: Timestamp) -> impl Iterator<Item = Cause> {
    tasks(alloc).filter_map(move |(task, state)| task_cause(task, state, now))
}

/// Whether the allocation has had its time to become healthy.
fn is_due(alloc: &Allocation, now: Timestamp) -> bool {
    let policy = alloc.task_group().and_then(|group| group.update).unwrap_or_default();
    let is_judged = alloc.deployment.as_ref().is_some_and(|membership| membership.healthy.is_some());
    is_judged || !alloc.is_live() || now.since(alloc.created_at) >= policy.healthy_deadline
}

fn node_cause(catalog: &Catalog, alloc: &Allocation) -> Option<Cause> {
    let what = match catalog.nodes().get(alloc.node_id).map(|node| node.status) {
        _ if alloc.client == ClientStatus::Lost => "was lost",
        _ if !alloc.is_live() => return None,
        Some(NodeStatus::Disconnected) => "is disconnected",
        Some(NodeStatus::Down) | None => "is down",
        Some(NodeStatus::Initializing | NodeStatus::Ready | NodeStatus::Suspect) => return None,
    };
    let cause = Cause::new(CauseKind::Node, Severity::Error, format!("node `{}` {what}", alloc.node_name));
    Some(cause.with_hint(format!("see `meshctl node status {}`", alloc.node_name)))
}

/// For an allocation that should work by now, and whose tasks and checks report no failure.
fn last_resort(alloc: &Allocation) -> Option<Cause> {
    if alloc.client == ClientStatus::Failed {
        let message = format!("the allocation failed: {}", alloc.client_description);
        return Some(Cause::new(CauseKind::Start, Severity::Error, message.trim_end_matches([' ', ':'])));
    }
    let is_unhealthy = alloc.deployment.as_ref().is_some_and(|membership| membership.healthy == Some(false));
    if !alloc.is_live() && !is_unhealthy {
        return None;
    }
    match tasks(alloc).find_map(|(task, state)| slow_start(task, state)) {
        None if is_unhealthy => tasks(alloc).find_map(|(task, state)| unfinished_prestart(task, state)),
        slow => slow,
    }
}
