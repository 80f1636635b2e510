//! Moves running allocations: off draining nodes, and to better nodes when the cluster is
//! rebalanced. At most as many at once as the group's `migrate` block and the gate
//! allow; only the deadline of a drain overrides them.

use super::handover::Successor;
use super::{DRAINED, GroupPlan, GroupSlots, MOVED, Reconciler, count_slots};
use crate::deployment::max_parallel::ReplaceLimit;
use crate::deployment::stage::GroupUpdate;
use crate::deployment::watcher::healthy_since;
use crate::gate::Disruption;
use crate::reconcile::slots::EmptySlot;
use model::{Allocation, Drain, JobKind, MigratePolicy, Node, NodeStatus, Timestamp};
use std::sync::Arc;

/// When the allocation counts as healthy, so that others may be moved; `None` if it is not running healthily.
pub(super) fn healthy_at(
    alloc: &Allocation,
    policy: &MigratePolicy,
    update: &GroupUpdate,
    now: Timestamp,
) -> Option<Timestamp> {
    match update.deployment.and_then(|id| alloc.health_in(id)) {
        Some(decided) => (decided == Some(true)).then_some(Timestamp::NEVER),
        None => {
            let since = healthy_since(alloc, policy.health_check)?;
            Some(since.unless_future(now).plus(policy.min_healthy_time))
        }
    }
}

/// How many of the leaving allocations may move now. Unhealthy ones do not wait, because their node may be the cause.
fn migration_limit(
    assigned: &GroupSlots<'_>,
    unhealthy: &[(u32, &Allocation)],
    at_once: usize,
    is_healthy: impl Fn(&Allocation) -> bool + Copy,
) -> ReplaceLimit {
    let mut slot_counts = count_slots(assigned, is_healthy);
    // The unhealthy allocations that are to leave must not count as in flight, or they would hold up their own move.
    let is_in_flight =
        |(slot, alloc): &&(u32, &Allocation)| assigned.slots[*slot as usize].current.is_some() && !is_healthy(alloc);
    slot_counts.in_flight -= unhealthy.iter().filter(is_in_flight).count();
    slot_counts.replace_limit(at_once, unhealthy.len())
}

impl<'a> Reconciler<'_, 'a> {
    /// Moves allocations off draining nodes: immediately after the drain's deadline, before it as
    /// `migrate` allows. Batch allocations may run until the deadline.
    pub(super) fn migrate(&mut self, plan: &mut GroupPlan<'_, 'a>) {
        let leaving: Vec<(u32, &Allocation)> = (0..)
            .zip(&plan.slots.slots)
            .flat_map(|(slot, holders)| holders.holders().map(move |alloc| (slot, alloc)))
            .filter(|(_, alloc)| self.should_migrate(alloc))
            .collect();
        let (due, mut gradual): (Vec<_>, Vec<_>) =
            leaving.into_iter().partition(|(_, alloc)| self.is_past_drain_deadline(alloc));

        // No limit applies to the allocations whose deadline has come.
        for (slot, alloc) in due {
            match plan.slots.slots[slot as usize].alone() {
                Some(_) => self.stop_and_place(plan, alloc),
                // An earlier step of this plan has stopped it already.
                None if self.plan.stops.iter().any(|stop| stop.alloc_id == alloc.id) => {}
                // Two allocations share the slot: stop this one. The next evaluation fills the slot
                // if the other one goes, too.
                None => {
                    self.stop_when_possible(alloc, DRAINED);
                    self.follow_up_at(self.now);
                }
            }
            plan.slots.slots[slot as usize].busy = true;
        }

        // Elsewhere, an allocation without a claim would start on another volume of the same name.
        gradual.retain(|(_, alloc)| !self.would_leave_its_data(alloc));
        if self.job.kind != JobKind::Batch {
            self.stop_drained_canaries(plan, &gradual);
            self.migrate_gradually(plan, gradual);
        }
    }

    /// A canary may wait for promotion for days. It leaves once the allocation beside it serves on a node that stays, and the
    /// next plan places another.
    fn stop_drained_canaries(&mut self, plan: &mut GroupPlan<'_, 'a>, leaving: &[(u32, &'a Allocation)]) {
        for (number, canary) in leaving.iter().filter(|(_, alloc)| alloc.is_canary()) {
            let slot = &mut plan.slots.slots[*number as usize];
            let stays = |node: &Node| node.status == NodeStatus::Ready && node.drain.is_none();
            let is_covered =
                slot.outdated.is_some_and(|old| old.is_healthy() && self.proposed.node(old.node_id).is_some_and(stays));
            if is_covered && !slot.busy && self.drain_of(canary).is_some() && self.try_stop(canary, DRAINED) {
                slot.busy = true;
                self.follow_up_at(self.now);
            }
        }
    }

    fn migrate_gradually(&mut self, plan: &mut GroupPlan<'_, 'a>, leaving: Vec<(u32, &'a Allocation)>) {
        let GroupPlan { group, update, .. } = *plan;
        let is_alone = |(slot, _): &(u32, &Allocation)| plan.slots.slots[*slot as usize].alone().is_some();
        let (alone, shared): (Vec<_>, Vec<_>) = leaving.into_iter().partition(is_alone);
        let (healthy, unhealthy): (Vec<_>, Vec<_>) = alone.into_iter().partition(|(_, alloc)| alloc.is_healthy());

        // Find out how many may move now, and when more may.
        let now = self.now;
        let proven_at = |alloc: &Allocation| healthy_at(alloc, &group.migrate, update, now);
        let is_healthy = |alloc: &Allocation| proven_at(alloc).is_some_and(|time| time <= now);
        let limit = migration_limit(plan.slots, &unhealthy, group.migrate.max_parallel as usize, is_healthy);
        if limit.unhealthy + limit.healthy < unhealthy.len() + healthy.len() {
            let proving = plan.slots.slots.iter().filter_map(|slot| slot.current.and_then(proven_at));
            if let Some(time) = proving.filter(|time| *time > now).min() {
                self.follow_up_at(time);
            }
        }

        // Unhealthy allocations go first. One that shares its slot moves only if no other does.
        let chosen = unhealthy.into_iter().take(limit.unhealthy).chain(healthy.into_iter().take(limit.healthy));
        let mut chosen: Vec<_> = chosen.collect();
        if chosen.is_empty() {
            chosen.extend(self.next_beside_canary(plan.slots, update, &shared, proven_at));
        }

        // A start-first group keeps a healthy allocation serving until its successor is healthy, too.
        for (slot, alloc) in chosen {
            let has_room_in_slot = self.starts_first_by_default || plan.slots.slots[slot as usize].alone().is_some();
            if !(alloc.is_healthy() && has_room_in_slot && self.hands_over(plan, alloc)) {
                self.stop_and_place(plan, alloc);
            } else if group.starts_first() {
                self.place_beside(plan, alloc);
            } else if self.try_successor(plan, alloc) == Successor::Impossible {
                self.stop_and_place(plan, alloc);
            }
        }
    }

    /// The next allocation to move off a draining node although a canary shares its slot: that waits for promotion,
    /// perhaps for days. As the canary is no replacement, they move one by one, each when all other slots are healthy.
    fn next_beside_canary(
        &mut self,
        assigned: &GroupSlots<'a>,
        update: &GroupUpdate,
        shared: &[(u32, &'a Allocation)],
        healthy_at: impl Fn(&Allocation) -> Option<Timestamp>,
    ) -> Option<(u32, &'a Allocation)> {
        // Only an allocation that would be restored in its own version may move.
        let may_move = |&&(number, alloc): &&(u32, &'a Allocation)| {
            let slot = &assigned.slots[number as usize];
            let has_canary = slot.current.is_some_and(|other| other.is_canary() && other.id != alloc.id);
            let returns = || self.job_to_refill(number, Some(alloc), update).version == alloc.job.version;
            !slot.busy && has_canary && self.drain_of(alloc).is_some() && returns()
        };
        let (next_slot, next) = *shared.iter().find(may_move)?;

        // Every other slot has to be proven healthy. Where a slot has a canary, the outdated allocation counts.
        let others = (0..).zip(&assigned.slots).filter(|(number, _)| *number != next_slot);
        let mut all_proven_at = Timestamp::default();
        for (_, slot) in others {
            let holder = slot.outdated.or(slot.current).filter(|_| !slot.busy)?;
            all_proven_at = all_proven_at.max(healthy_at(holder)?);
        }
        if all_proven_at > self.now {
            self.follow_up_at(all_proven_at);
            return None;
        }
        Some((next_slot, next))
    }

    /// Stops the allocation and places its successor. Before the deadline of a drain it stays if the gate is closed,
    /// or no node has room.
    fn stop_and_place(&mut self, plan: &mut GroupPlan<'_, 'a>, alloc: &'a Allocation) {
        let Some(permit) = self.ask_gate(alloc, Disruption::Move) else { return };
        let GroupPlan { group, update, .. } = *plan;

        // A draining node takes no placements anyway, so only rebalancing has to avoid the allocation's node.
        let is_draining = self.drain_of(alloc).is_some();
        let avoid = (!is_draining).then_some(alloc.node_id);
        let reschedules = alloc.reschedules;
        let empty = EmptySlot { slot: alloc.slot, last: Some(alloc), reschedules, avoid, pinned_node: None };

        let attempt = self.begin_replacement(alloc);
        let mut job = self.job_to_refill(alloc.slot, Some(alloc), update);
        let request = self.request_of(plan.request, &job);
        let leaves_anyway = self.is_past_drain_deadline(alloc) || (self.drains_without_capacity && is_draining);
        let mut is_placed = self.place_successor(request, group, &empty, &job, self.membership(update, false));

        // A newer version for which no node suits must not keep the one that serves from leaving.
        let own_version = self.versions.iter().find(|own| own.version == alloc.job.version);
        if !is_placed && let Some(own) = own_version.filter(|own| is_draining && own.version != job.version) {
            self.forget_failures_of(&attempt);
            let request = self.request_of(plan.request, own);
            is_placed = self.place_successor(request, group, &empty, own, None);
            job = Arc::clone(own);
        }
        if is_placed || leaves_anyway {
            let reason = if is_draining { DRAINED } else { MOVED };
            self.changes(&group.name).migrate += 1;
            plan.slots.slots[alloc.slot as usize].busy = self.finish_replacement(attempt, permit, &job, reason);
        } else {
            self.proposed.hold_slot(alloc);
        }
    }

    fn would_leave_its_data(&self, alloc: &Allocation) -> bool {
        let has_claim =
            alloc.task_group().is_some_and(|group| !self.claims_of(&alloc.job, group, alloc.slot).is_empty());
        !has_claim && self.proposed.node(alloc.node_id).is_some_and(|node| alloc.has_data_on(node))
    }

    pub(super) fn drain_of(&self, alloc: &Allocation) -> Option<Drain> {
        self.proposed.node(alloc.node_id).and_then(|node| node.drain)
    }

    /// Whether the allocation has to move, because its node drains or a better one was found.
    pub(super) fn should_migrate(&self, alloc: &Allocation) -> bool {
        self.drain_of(alloc).is_some() || self.rebalance_allocs.contains(&alloc.id)
    }

    pub(super) fn is_past_drain_deadline(&mut self, alloc: &Allocation) -> bool {
        self.drain_of(alloc).is_some_and(|drain| self.is_due(&drain))
    }

    /// Whether a drain's deadline has come. If it is delayed because this server's clock has jumped, another evaluation
    /// is scheduled for it: the leader requests one only once, by its own clock.
    pub(super) fn is_due(&mut self, drain: &Drain) -> bool {
        let is_due = self.clock_jump.is_due(drain, self.now);
        if !is_due && drain.is_due(self.now) {
            self.follow_up_at(drain.deadline.plus(self.clock_jump.delays(drain.started_at)));
        }
        is_due
    }
}
