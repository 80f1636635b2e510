//! Invariant: on connected nodes, a group never runs more copies than its count and update strategy allow, and no
//! instance of a batch job runs twice at once.

use crate::Violation;
use crate::cluster::violation;
use catalog::Catalog;
use model::{Allocation, DesiredStatus, Job, TaskGroup, UpdateOrder};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Checks every group of every job that has a count.
pub(super) fn check(catalog: &Catalog) -> Result<(), Violation> {
    let mut jobs = catalog.jobs().iter().filter(|job| !job.kind.is_system());
    jobs.try_for_each(|job| {
        job.groups.iter().try_for_each(|group| check_group(catalog, job, group))?;
        if job.kind.is_batch() { check_batch_instances(catalog, job) } else { Ok(()) }
    })
}

/// Counts allocations that have been told to stop, too: their tasks run until they have ended.
fn check_batch_instances(catalog: &Catalog, job: &Job) -> Result<(), Violation> {
    let mut instances: BTreeMap<(&str, u32), Vec<&Allocation>> = BTreeMap::new();
    for alloc in catalog.allocs().of_job(&job.id) {
        if alloc.is_live() && is_connected(catalog, alloc) {
            instances.entry((&alloc.group, alloc.slot)).or_default().push(alloc);
        }
    }
    match instances.into_values().find(|copies| copies.len() > 1) {
        Some(copies) => Err(violation("a batch instance runs once", super::described(&copies))),
        None => Ok(()),
    }
}

fn is_connected(catalog: &Catalog, alloc: &Allocation) -> bool {
    catalog.nodes().get(alloc.node_id).is_some_and(|node| node.status.is_reachable())
}

fn check_group(catalog: &Catalog, job: &Job, group: &TaskGroup) -> Result<(), Violation> {
    let runs = |alloc: &&Allocation| {
        let is_wanted = alloc.is_live() && alloc.desired == DesiredStatus::Run && !alloc.has_returned();
        // The canary of an earlier version stays while it may be all that serves.
        let is_fallback = alloc.is_canary() && alloc.job.version != job.version && alloc.has_served;
        alloc.group == group.name && is_wanted && !is_fallback && is_connected(catalog, alloc)
    };
    let copies: Vec<&Allocation> = catalog.allocs().of_job(&job.id).map(Arc::as_ref).filter(runs).collect();
    // Until a plan has stopped them, the copies of an older version run by that version's count and strategy.
    let versions = || copies.iter().filter_map(|alloc| alloc.task_group()).chain([group]);
    let count = versions().map(|group| group.count).max().unwrap_or(0);
    let surge = versions().map(surge).max().unwrap_or(0);
    // New canaries do not wait until the gate has let the predecessors of promoted ones go.
    let has_canaries = copies.iter().any(|alloc| alloc.is_canary());
    let is_succeeded = |old: &&&Allocation| copies.iter().any(|new| is_promoted_beside(new, old));
    let leaving = if has_canaries { copies.iter().filter(is_succeeded).count() } else { 0 };
    if copies.len() - leaving <= (count + surge) as usize {
        return Ok(());
    }
    let what = format!("{}: count {count}, surge {surge}: {}", job.id, super::described(&copies));
    Err(violation("a group runs no more copies than it may", what))
}

fn is_promoted_beside(new: &Allocation, old: &Allocation) -> bool {
    new.previous == Some(old.id) && new.has_served && !new.is_canary()
}

/// How many copies may run in addition to the count during an update and a drain.
fn surge(group: &TaskGroup) -> u32 {
    group.update.map_or(0, |policy| match policy.order {
        UpdateOrder::StartFirst => policy.max_parallel.max(policy.canary) + group.migrate.max_parallel,
        UpdateOrder::StopFirst => policy.canary + u32::from(!group.services.is_empty()),
    })
}
