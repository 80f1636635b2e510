//! How a node compares the allocations that the servers have pushed with its own.

use crate::{AllocId, Allocation, DesiredStatus};
use ordered::CollectMap;
use std::collections::BTreeMap;

/// An allocation on this node.
#[derive(Clone, Copy, Debug)]
pub struct Existing<'a> {
    /// As the servers last sent it.
    pub alloc: &'a Allocation,
    /// Its tasks have ended and will not start again.
    pub ended: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// The allocation is new on this node.
    Start(Allocation),
    /// The servers have changed the allocation, for example to stop it.
    Update(Allocation),
    /// The allocation runs, but the servers do not know it any more.
    Stop(AllocId),
    /// The servers want the allocation stopped, but it is not here: it never was, or its record was lost. It has to be
    /// reported as ended, or the servers would wait forever.
    ReportStopped(Allocation),
    /// The allocation has ended, and the servers no longer list it because they have recorded that.
    Forget(AllocId),
}

/// Returns the actions for the allocations that the servers do not list, and then for those that they do. Both parts
/// are in the order of the allocations' IDs.
pub fn decide(existing: &BTreeMap<AllocId, Existing<'_>>, desired: &[Allocation]) -> Vec<Action> {
    let desired: BTreeMap<AllocId, &Allocation> = desired.iter().map(|alloc| (alloc.id, alloc)).collect_map();
    let mut actions = Vec::new();
    for (id, local) in existing {
        if !desired.contains_key(id) {
            actions.push(if local.ended { Action::Forget(*id) } else { Action::Stop(*id) });
        }
    }
    for (id, alloc) in desired {
        actions.extend(decide_listed(existing.get(&id), alloc));
    }
    actions
}

fn decide_listed(existing: Option<&Existing<'_>>, alloc: &Allocation) -> Option<Action> {
    match existing {
        None if alloc.desired == DesiredStatus::Stop => Some(Action::ReportStopped(alloc.clone())),
        None => Some(Action::Start(alloc.clone())),
        Some(existing) if existing.ended || same_desired_state(existing.alloc, alloc) => None,
        Some(_) => Some(Action::Update(alloc.clone())),
    }
}

/// Whether both versions ask for the same thing. The servers' copy of our own reports (states, checks,
/// indices) does not matter.
fn same_desired_state(old: &Allocation, new: &Allocation) -> bool {
    // Comparing the versions first avoids comparing whole jobs at every push.
    let is_same_job = old.job.version == new.job.version || old.job == new.job;
    is_same_job
        && old.desired == new.desired
        && old.ports == new.ports
        // After the loss of all servers, only this node knows whether the allocation was promoted.
        && old.is_canary() == new.is_canary()
        && old.no_shutdown_delay == new.no_shutdown_delay
        && old.restart_permit == new.restart_permit
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClientStatus, EvalId, Index, Job, NodeId, Timestamp};
    use std::sync::Arc;

    fn allocation(number: u128) -> Allocation {
        let job = Arc::new(Job::named("web"));
        let id = AllocId::from_random(number);
        Allocation::pending(id, EvalId::from_random(1), NodeId::from_random(1), job, "g", Timestamp::NEVER)
    }

    fn existing<'a>(allocs: &[(&'a Allocation, bool)]) -> BTreeMap<AllocId, Existing<'a>> {
        allocs.iter().map(|&(alloc, ended)| (alloc.id, Existing { alloc, ended })).collect()
    }

    fn stopping(alloc: &Allocation) -> Allocation {
        Allocation { desired: DesiredStatus::Stop, ..alloc.clone() }
    }

    #[test]
    fn unknown_allocations_start() {
        let new = allocation(1);
        assert_eq!(decide(&existing(&[]), std::slice::from_ref(&new)), [Action::Start(new)]);
    }

    #[test]
    fn unchanged_allocations_need_no_action() {
        let alloc = allocation(1);
        let mut echoed = alloc.clone();
        echoed.client = ClientStatus::Running;
        echoed.modified_at_index = Index(99);
        assert_eq!(decide(&existing(&[(&alloc, false)]), &[echoed]), []);
    }

    #[test]
    fn a_stop_and_a_new_job_version_are_updates() {
        let alloc = allocation(1);
        let mut newer = alloc.clone();
        newer.job = Arc::new(Job { version: 7, priority: 51, ..(*alloc.job).clone() });
        for changed in [stopping(&alloc), newer] {
            let actions = decide(&existing(&[(&alloc, false)]), std::slice::from_ref(&changed));
            assert_eq!(actions, [Action::Update(changed)]);
        }
    }

    #[test]
    fn unlisted_allocations_are_stopped_and_then_forgotten() {
        let alloc = allocation(1);
        assert_eq!(decide(&existing(&[(&alloc, false)]), &[]), [Action::Stop(alloc.id)]);
        assert_eq!(decide(&existing(&[(&alloc, true)]), &[]), [Action::Forget(alloc.id)]);
    }

    #[test]
    fn an_ended_allocation_never_starts_again() {
        let alloc = allocation(1);
        assert_eq!(decide(&existing(&[(&alloc, true)]), std::slice::from_ref(&alloc)), []);
    }

    #[test]
    fn a_stop_for_an_unknown_allocation_is_reported_as_done() {
        let gone = stopping(&allocation(1));
        assert_eq!(decide(&existing(&[]), std::slice::from_ref(&gone)), [Action::ReportStopped(gone)]);
    }
}
