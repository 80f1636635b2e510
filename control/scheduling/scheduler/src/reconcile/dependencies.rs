//! `depends_on`: the other jobs that must be healthy before the first allocation of a job is placed.

use model::{Allocation, Dependency, DesiredStatus, Job, JobId, TaskGroup};
use std::time::Duration;

/// How often a job that waits for others is evaluated again.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The unmet dependencies of a job as sentences; empty if it may start. `lookup` returns another job with
/// its allocations, including ended ones. A batch job has to complete, any other has to run and be healthy.
pub fn unmet_dependencies<'a>(
    job: &Job,
    lookup: impl Fn(&JobId) -> Option<(&'a Job, Vec<&'a Allocation>)>,
) -> Vec<String> {
    let mut unmet = Vec::new();
    for dependency in &job.depends_on {
        let found = lookup(&job.id.sibling(&dependency.job));
        unmet.extend(why_unmet(dependency, found));
    }
    unmet
}

/// `None` if the dependency is met. `found` is the job that it names, with its allocations.
fn why_unmet(dependency: &Dependency, found: Option<(&Job, Vec<&Allocation>)>) -> Option<String> {
    let name = name_of(dependency);
    let Some((other, allocs)) = found else {
        return Some(format!("depends_on {name}: job not found"));
    };
    if other.stopped {
        return Some(format!("depends_on {name}: the job is stopped"));
    }
    let groups: Vec<&TaskGroup> = other.groups.iter().filter(|group| includes_group(dependency, group)).collect();
    if groups.is_empty() {
        return Some(format!("depends_on {name}: the job has no such group"));
    }
    let lack = groups.into_iter().find_map(|group| shortfall(other, group, &allocs))?;
    Some(format!("depends_on {name}: {lack}"))
}

fn name_of(dependency: &Dependency) -> String {
    match &dependency.group {
        Some(group) => format!("{}/{group}", dependency.job),
        None => dependency.job.clone(),
    }
}

fn includes_group(dependency: &Dependency, group: &TaskGroup) -> bool {
    dependency.group.as_ref().is_none_or(|name| *name == group.name)
}

/// Says what the group lacks; `None` if it meets the dependency.
fn shortfall(job: &Job, group: &TaskGroup, allocs: &[&Allocation]) -> Option<String> {
    let of_group: Vec<&&Allocation> = allocs.iter().filter(|alloc| alloc.group == group.name).collect();
    let (done, verb) = if job.kind.is_batch() {
        (of_group.iter().filter(|alloc| alloc.has_completed()).count(), "are complete")
    } else {
        (of_group.iter().filter(|alloc| alloc.is_healthy()).count(), "are healthy")
    };
    // The count of a system group does not say on how many nodes it runs. One that runs nowhere is not ready.
    let wanted = if job.kind.is_system() {
        of_group.iter().filter(|alloc| alloc.desired == DesiredStatus::Run).count().max(1)
    } else {
        group.count as usize
    };
    (done < wanted).then(|| format!("{done} of {wanted} allocations of {} {verb}", group.name))
}
