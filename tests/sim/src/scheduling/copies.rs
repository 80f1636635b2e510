//! Invariant: on connected nodes, a group never runs more copies than its count and update strategy allow.

use super::violation;
use crate::Violation;
use catalog::Catalog;
use model::{Allocation, DesiredStatus, Job, TaskGroup, UpdateOrder};
use std::sync::Arc;

/// Checks every group of every job that has a count.
pub(super) fn check(catalog: &Catalog) -> Result<(), Violation> {
    let mut jobs = catalog.jobs().iter().filter(|job| !job.kind.is_system());
    jobs.try_for_each(|job| job.groups.iter().try_for_each(|group| check_group(catalog, job, group)))
}

fn check_group(catalog: &Catalog, job: &Job, group: &TaskGroup) -> Result<(), Violation> {
    let runs = |alloc: &&Allocation| {
        let is_connected = catalog.nodes().get(alloc.node_id).is_some_and(|node| node.status.is_reachable());
        alloc.group == group.name && alloc.is_live() && alloc.desired == DesiredStatus::Run && is_connected
    };
    let copies: Vec<&Allocation> = catalog.allocs().of_job(&job.id).map(Arc::as_ref).filter(runs).collect();
    // Until a plan has stopped them, the copies of an older version run by that version's count and strategy.
    let versions = || copies.iter().filter_map(|alloc| alloc.task_group()).chain([group]);
    let count = versions().map(|group| group.count).max().unwrap_or(0);
    let surge = versions().map(surge).max().unwrap_or(0);
    if copies.len() <= (count + surge) as usize {
        return Ok(());
    }
    let what = format!("{}: count {count}, surge {surge}: {}", job.id, super::oracles::described(&copies));
    Err(violation("a group runs no more copies than it may", what))
}

/// How many copies may run in addition to the count during an update.
fn surge(group: &TaskGroup) -> u32 {
    group.update.map_or(0, |policy| match policy.order {
        UpdateOrder::StartFirst => policy.max_parallel.max(policy.canary),
        UpdateOrder::StopFirst => policy.canary,
    })
}
