//! Why allocations of a job have no node, from its evaluations.

use crate::cause::{Cause, CauseKind, Severity, counted};
use crate::volumes::{awaited_volumes, first_empty_slots, unusable_state};
use catalog::Catalog;
use cluster_state::{EvalStatus, Evaluation, PlacementFailure};
use model::{Allocation, DesiredStatus, Job, Node, TaskGroup, VolumeRequest};

/// The evaluation that waits to place the rest of the job.
pub(crate) fn blocked_eval<'a>(catalog: &'a Catalog, job: &Job) -> Option<&'a Evaluation> {
    let blocked = catalog.evals().of_job(&job.id).filter(|eval| eval.status == EvalStatus::Blocked);
    blocked.max_by_key(|eval| eval.modified_at_index).map(AsRef::as_ref)
}

pub(crate) fn placement_causes(catalog: &Catalog, job: &Job) -> Vec<Cause> {
    let Some(eval) = blocked_eval(catalog, job) else { return failed_eval(catalog, job).into_iter().collect() };
    // Batch jobs queue for capacity as a matter of course, and a replacement may need what its predecessor still holds.
    let frees_capacity =
        catalog.allocs().of_job(&job.id).any(|alloc| alloc.is_live() && alloc.desired == DesiredStatus::Stop);
    let shortage = if job.kind.is_batch() || frees_capacity { Severity::Waiting } else { Severity::Error };
    let mut causes = Vec::new();
    for (group, failure) in &eval.failures {
        let count = failure.coalesced.saturating_add(1);
        let at = eval.modified_at;
        // The nodes that an instance is kept from are of no interest if it waits for its own volume.
        let mut reasons = awaited_volumes(catalog, job, group);
        if reasons.is_empty() {
            reasons = stranded_volumes(catalog, job, group);
            reasons.extend(self::reasons(catalog, job, failure, shortage));
        }
        for cause in reasons {
            causes.push(Cause { group: group.clone(), count, at, ..with_demand(cause, job, group) });
        }
    }
    causes
}

fn stranded_volumes(catalog: &Catalog, job: &Job, group: &str) -> Vec<Cause> {
    let mut causes = Vec::new();
    let Some(group) = job.group(group) else { return causes };
    for request in group.host_volumes() {
        for name in volume_names(catalog, job, group, request) {
            causes.extend(stranded_volume(catalog, &name));
        }
    }
    causes
}

/// The volumes that a group's request stands for. With `per_alloc`, those of the first few slots that have no
/// allocation.
fn volume_names(catalog: &Catalog, job: &Job, group: &TaskGroup, volume: &VolumeRequest) -> Vec<String> {
    if !volume.per_alloc {
        return vec![volume.source.clone()];
    }
    first_empty_slots(catalog, job, group).map(|slot| volume.source_of(slot)).collect()
}

/// A host volume that exists, but only on nodes that take no allocations.
fn stranded_volume(catalog: &Catalog, volume: &str) -> Option<Cause> {
    let holders: Vec<&Node> = nodes_with_volume(catalog, volume).collect();
    let node = holders.first()?;
    if holders.iter().any(|node| node.is_schedulable()) {
        return None;
    }
    let state = unusable_state(node);
    let others = match holders.len() - 1 {
        0 => String::new(),
        count => format!(", and on {} that cannot be used either", counted(count as u32, "other node")),
    };
    let message = format!("volume `{volume}` is on node `{}`, which is {state}{others}", node.name);
    let hint = format!("see `meshctl node status {}`", node.name);
    Some(Cause { is_root: true, ..Cause::new(CauseKind::Node, Severity::Error, message).with_hint(hint) })
}

fn nodes_with_volume<'a>(catalog: &'a Catalog, volume: &str) -> impl Iterator<Item = &'a Node> {
    let nodes = catalog.nodes().iter().map(AsRef::as_ref);
    nodes.filter(move |node: &&Node| node.inventory.volume_names().any(|name| name == volume))
}

fn failed_eval(catalog: &Catalog, job: &Job) -> Option<Cause> {
    let ended =
        catalog.evals().of_job(&job.id).filter(|eval| matches!(eval.status, EvalStatus::Complete | EvalStatus::Failed));
    let eval = ended.max_by_key(|eval| eval.modified_at_index).filter(|eval| eval.status == EvalStatus::Failed)?;
    let message = format!("the job could not be scheduled: {}", eval.status_description);
    Some(Cause { at: eval.modified_at, ..Cause::new(CauseKind::Evaluation, Severity::Error, message) })
}

fn reasons(catalog: &Catalog, job: &Job, failure: &PlacementFailure, shortage: Severity) -> Vec<Cause> {
    if let Some(over) = &failure.over_quota {
        let message = format!("quota `{}` is exhausted: {}", over.quota, over.limits.join("; "));
        return vec![Cause::new(CauseKind::Quota, shortage, message)];
    }
    let nodes = &failure.nodes;
    let mut causes = Vec::new();
    for (dimension, count) in &nodes.dimensions_exhausted {
        let held = held_volume(catalog, job, dimension, shortage);
        causes.push(held.unwrap_or_else(|| exhaustion(dimension, *count, shortage)));
    }
    // If some nodes only lack capacity, the constraints that exclude the others are not what the job waits for.
    let severity = if nodes.dimensions_exhausted.is_empty() { Severity::Error } else { Severity::Waiting };
    for (reason, count) in &nodes.constraints_filtered {
        causes.push(exclusion(reason, *count, nodes.evaluated, severity));
    }
    if causes.is_empty() {
        let cause = Cause::new(CauseKind::Constraint, Severity::Error, "no node is available");
        return vec![cause.with_hint("`meshctl node status` shows which nodes are ready and eligible")];
    }
    causes
}

/// Names an allocation that writes to the volume, if `dimension` is about a volume's writers. Whoever reads a job may not
/// read the names in other namespaces.
fn held_volume(catalog: &Catalog, job: &Job, dimension: &str, severity: Severity) -> Option<Cause> {
    let volume = dimension.strip_prefix("volume ")?.strip_suffix(": writers")?;
    let mut allocs = nodes_with_volume(catalog, volume).flat_map(|node| catalog.allocs().of_node(node.id));
    let holder = allocs.find(|alloc| alloc.is_live() && writes_to(alloc, volume))?;
    let name = match holder.job_id() {
        other if other.namespace() == job.id.namespace() => format!("job `{}`", other.name()),
        _ => "a job of another namespace".to_owned(),
    };
    let message = format!("volume `{volume}` allows one writer, and {name} holds it on node `{}`", holder.node_name);
    let hint = format!("that is allocation {:.8}; stop it, or request the volume read-only", holder.id.to_string());
    Some(Cause::new(CauseKind::Resources, severity, message).with_hint(hint))
}

fn writes_to(alloc: &Allocation, volume: &str) -> bool {
    let Some(group) = alloc.task_group() else { return false };
    group.host_volumes().any(|request| request.writes() && request.source_of(alloc.slot) == volume)
}

fn exhaustion(dimension: &str, nodes: u32, severity: Severity) -> Cause {
    let nodes = counted(nodes, "node");
    let (kind, message) = match dimension.strip_prefix("network: ") {
        Some(port) if port.starts_with("port ") => (CauseKind::Ports, format!("{port} is in use on {nodes}")),
        Some(ports @ "dynamic ports") => (CauseKind::Ports, format!("{ports} exhausted on {nodes}")),
        Some(other) => (CauseKind::Resources, format!("{other} on {nodes}")),
        None => (CauseKind::Resources, format!("{dimension} exhausted on {nodes}")),
    };
    Cause::new(kind, severity, message)
}

fn exclusion(reason: &str, nodes: u32, evaluated: u32, severity: Severity) -> Cause {
    if let Some(dependency) = reason.strip_prefix("depends_on ") {
        return Cause::new(CauseKind::Dependency, Severity::Waiting, format!("waiting for job {dependency}"));
    }
    let share = format!("{nodes} of {}", counted(evaluated, "node"));
    let cause = |message: String| Cause::new(CauseKind::Constraint, severity, message);
    match reason.split_once(' ') {
        Some(("driver", name)) => cause(format!("driver `{name}` is unavailable on {share}"))
            .with_hint("`meshctl node status NODE` shows why"),
        Some(("missing" | "node", _)) => cause(format!("{share} cannot be used: {reason}")),
        _ if reason.trim_start_matches("writable ").starts_with("host volume ") => {
            cause(format!("{reason} is missing on {share}"))
        }
        _ => cause(format!("constraint `{reason}` excludes {share}")),
    }
}

/// Adds how much of an exhausted resource one allocation needs.
fn with_demand(cause: Cause, job: &Job, group: &str) -> Cause {
    let Some(group) = job.group(group).filter(|_| cause.kind == CauseKind::Resources) else { return cause };
    let demand = match cause.message.split(' ').next() {
        Some("memory") => format!("{} MiB", group.resources().memory_mb),
        Some("cpu") => format!("{} MHz", group.resources().cpu_mhz),
        Some("cores") => counted(group.resources().cores, "core"),
        Some("disk") => format!("{} MiB", group.disk_mb),
        _ => return cause,
    };
    cause.with_hint(format!("each allocation needs {demand}"))
}
