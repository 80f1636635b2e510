//! Preemption: when a group cannot be placed, this stops less important allocations, or waits for those that are about
//! to end anyway.

use super::{Reconciler, stopped};
use crate::cluster::proposed::ProposedState;
use crate::placement::{PlacementRequest, PlacementResult, preemption};
use crate::reconcile::slots::EmptySlot;

use model::{AllocId, DesiredStatus, Job, NodeId, TaskGroup};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const PREEMPTED_BY: &str = "preempted by";
/// How long a slot waits before it looks at a contested node again.
pub(super) const HEAD_START: Duration = Duration::from_secs(2);

/// The cluster as it will be once everything that is stopping has stopped.
pub(super) struct AfterStops<'a> {
    proposed: ProposedState<'a>,
    request: PlacementRequest<'a>,
}

impl<'a> Reconciler<'_, 'a> {
    /// Frees capacity for a slot that could not be placed, if this kind of job may preempt others. If the slot fits
    /// once allocations that are already stopping have ended, it waits for them; otherwise less important ones are
    /// preempted. `job` is the version that the slot will run.
    pub(super) fn preempt_or_wait(
        &mut self,
        group: &'a TaskGroup,
        empty: &EmptySlot<'a>,
        job: &Arc<Job>,
        only: Option<NodeId>,
    ) {
        let may_preempt =
            self.settings.preemption.is_allowed(self.job.kind) && self.job.priority > preemption::PRIORITY_DELTA;
        if !may_preempt || self.is_over_quota(group) {
            return;
        }

        // Room is of use only on a node that has the slot's data.
        let with_data = self.nodes_with_data(job, &group.name, empty);
        let only = with_data.as_ref().filter(|nodes| nodes.len() == 1).and_then(BTreeSet::first).copied().or(only);

        // Look for room in the cluster as it will be. That state is kept from one slot of the group to the next, so
        // that two slots do not count on the same room.
        let mut expected = match self.expected.take().filter(|expected| expected.request.group.name == group.name) {
            Some(expected) => expected,
            None => self.state_after_stops(group),
        };
        let AfterStops { proposed, request } = &mut expected;
        let request = self.request_of(request, job);
        request.select_slot(empty.slot);
        request.restrict_to(with_data);
        let mut random = self.random(group, u64::from(empty.slot));
        let found = match only {
            Some(node) => request.find_on(proposed, node, &mut random),
            None => request.find(proposed, empty, &mut random),
        };

        // Choose victims only if waiting does not help.
        let mut victims = Vec::new();
        let mut placement = found.ok();
        if placement.is_none()
            && let Some(choice) = preemption::choose(proposed, request, only, &self.victims)
        {
            for victim in &choice.victims {
                proposed.free_resources(victim);
            }
            victims = choice.victims;
            placement = request.find_on(proposed, choice.node, &mut random).ok();
        }

        // Reserve the room in the expected state only. A later plan places the allocation, once the room is free.
        if let Some(placement) = placement {
            let alloc = self.allocation(random.alloc_id(self.plan_bits), group, empty, job, placement);
            // Do not preempt anything if the quota would refuse the allocation anyway.
            if let Err(over_quota) = proposed.admit(&alloc) {
                if let Some(failure) = self.plan.failures.get_mut(&group.name) {
                    failure.over_quota = Some(over_quota);
                }
                return;
            }
            proposed.add(&alloc);
        }

        for victim in victims {
            self.victims.add(&victim);
            let reason = format!("{PREEMPTED_BY} {}.{}[{}]", self.job.id, group.name, empty.slot);
            self.plan.stops.push(stopped(&victim, &reason));
            self.changes(&group.name).preemptions += 1;
        }
        self.expected = Some(expected);
    }

    /// The node that was found, if an allocation that is at least as important as this job is being preempted there.
    pub(super) fn contested_node(&self, found: &PlacementResult<'_>) -> Option<NodeId> {
        let node = found.as_ref().ok()?.node.id;
        let mut stopping =
            self.proposed.state.allocs_of_node(node).iter().filter(|alloc| alloc.desired == DesiredStatus::Stop);
        stopping
            .any(|alloc| alloc.job.priority >= self.job.priority && alloc.desired_description.starts_with(PREEMPTED_BY))
            .then_some(node)
    }

    fn state_after_stops(&self, group: &'a TaskGroup) -> AfterStops<'a> {
        let mut proposed = self.proposed.clone();
        let stops: BTreeSet<AllocId> = self.plan.stops.iter().map(|stop| stop.alloc_id).collect();
        for alloc in self.proposed.state.states().flat_map(|state| &state.live.allocs) {
            if alloc.desired == DesiredStatus::Stop || stops.contains(&alloc.id) {
                proposed.free_resources(alloc);
            }
        }
        let request = PlacementRequest::new(&proposed, self.spec, group, self.settings.algorithm, self.seed);
        AfterStops { proposed, request }
    }
}
