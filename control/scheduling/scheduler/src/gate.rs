//! The gate that every voluntary stop, restart, signal and update in place of a working allocation passes: for updates,
//! scaling down, `job restart`, changed templates and secrets, drains and rebalancing.
//!
//! It counts the slots that do not serve, whatever the cause, and compares them with the job's `disruption` budget and
//! the group's `max_parallel`. A slot serves only while its node has a session, because an older report proves nothing. Only a
//! job that asks for it passes freely; see [`Job::gates`].
//!
//! An allocation without a slot is *surplus*: its group was scaled down or renamed, or its system job has left its node.
//! As long as it serves, or starts again after a crash or a reboot, it stands in for a slot that does not.
//!
//! A *fallback* serves some clients, but nothing may rely on it: a canary of an earlier version, or an allocation on a node
//! that its peers cannot reach. It counts for no limit and passes freely, unless nothing of its group is confirmed
//! to serve and it is the last one on its node.

use crate::deployment::watcher::healthy_since;
use crate::feasibility::may_run;
use crate::reconcile::slots::newest_by;
use crate::reconcile::was_replaced;
use model::{
    AllocId, Allocation, DesiredStatus, HealthCheck, Job, Node, NodeId, NodeStatus, TaskGroup, TaskPhase, TaskState,
    Timestamp,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How soon to look again while an allocation restarts. Its reports may be merged so that it never looks unhealthy.
pub(crate) const RESTART_POLL: Duration = Duration::from_secs(2);
/// How soon to look again while a node is suspect. Its return causes no evaluation.
const SUSPECT_POLL: Duration = Duration::from_secs(5);

/// Why an allocation is to be taken out of service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disruption {
    /// A newer version of the job replaces it, changes it or has no place for it.
    Update,
    /// Its node drains, or another node suits it better.
    Move,
    /// Its node has asked to restart or reload it.
    Restart,
    /// Another allocation has its slot, so no limit permits that this slot stops serving.
    Handover,
}

/// Why the gate is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Closed<'a> {
    pub limit: Limit,
    /// An allocation that counts against the limit. `None` if the slots that do are empty.
    pub blocker: Option<(&'a Allocation, Availability)>,
    /// When the gate may open without any further event.
    pub retry_at: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// The job's `disruption { max_unavailable }`.
    Budget(u32),
    /// `max_parallel` of the group's `update` or `migrate` block.
    MaxParallel(u32),
    /// An allocation that has restarted must be healthy again before further ones restart.
    EarlierRestart,
    /// A start-first group gives up an allocation only when another one serves in its place.
    StartFirst,
    /// So does a group that was scaled down, unless one of its slots may need the room.
    ScaleDown,
}

/// Worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Availability {
    /// It does not run, fails its checks, or is on an unreachable node.
    Unhealthy,
    Stopping,
    /// It restarts, or has reloaded and its checks have not run since.
    Restarting,
    /// It was healthy when its agent last had a session.
    Unconfirmed,
    /// It is healthy, and will have been so for `min_healthy_time` at this time.
    Proving(Timestamp),
    Available,
}

/// The group, the slot and, for a system job, the node.
type SlotKey<'a> = (&'a str, u32, Option<NodeId>);

struct Surplus<'a> {
    alloc: &'a Allocation,
    /// The group of the newest version that takes over its work.
    heir: &'a TaskGroup,
    state: Availability,
}

pub struct Gate<'a> {
    job: &'a Job,
    /// How many allocations each group should have.
    wanted: BTreeMap<&'a str, u32>,
    /// A slot has two allocations while one replaces the other.
    slots: BTreeMap<SlotKey<'a>, Vec<(&'a Allocation, Availability)>>,
    slot_of: BTreeMap<AllocId, SlotKey<'a>>,
    surplus: BTreeMap<AllocId, Surplus<'a>>,
    /// By group and node.
    fallbacks: BTreeMap<(&'a str, NodeId), BTreeSet<AllocId>>,
    /// The groups with surplus allocations and an empty slot, which may have no room while those run.
    crowded: BTreeSet<&'a str>,
    /// The groups in which an allocation has been recovering from a permitted restart since before this plan.
    recovering: BTreeMap<&'a str, (&'a Allocation, Availability)>,
    now: Timestamp,
}

impl<'a> Gate<'a> {
    /// `job` is the newest version, and `slots` returns the number of allocations that one of its groups should have.
    pub fn new(
        job: &'a Job,
        allocs: &[&'a Allocation],
        slots: &dyn Fn(&TaskGroup) -> u32,
        node: &dyn Fn(NodeId) -> Option<&'a Node>,
        now: Timestamp,
    ) -> Self {
        let mut gate = Self {
            job,
            wanted: BTreeMap::new(),
            slots: BTreeMap::new(),
            slot_of: BTreeMap::new(),
            surplus: BTreeMap::new(),
            fallbacks: BTreeMap::new(),
            crowded: BTreeSet::new(),
            recovering: BTreeMap::new(),
            now,
        };
        if !job.groups.iter().any(|group| job.gates(group)) {
            return gate;
        }

        for alloc in allocs.iter().filter(|alloc| node(alloc.node_id).is_some_and(|node| is_fallback(job, alloc, node)))
        {
            gate.fallbacks.entry((&alloc.group, alloc.node_id)).or_default().insert(alloc.id);
        }

        // Canaries are additional, so they have no place in a slot.
        let is_system = job.kind.is_system();
        for alloc in allocs.iter().filter(|alloc| alloc.is_live() && (is_system || !alloc.is_canary())) {
            let Some((group, _)) = heir_of(job, alloc, slots) else { continue };
            let reachable = node(alloc.node_id).filter(|node| node.status.is_reachable());
            // A system job is not missed on a node that is away, or that it is leaving for good.
            let is_leaving = alloc.desired == DesiredStatus::Stop && !was_replaced(alloc);
            let confirming = reachable.filter(|node| node.status != NodeStatus::Suspect);
            if is_system && confirming.is_none_or(|node| is_leaving && !takes(job, group, node)) {
                continue;
            }

            // Stopping a surplus allocation gains nothing while its node is away, and it may be all that clients have.
            let is_surplus = group.name != alloc.group || (!is_system && alloc.slot >= slots(group));
            let state = match availability(alloc, group, now) {
                _ if reachable.is_none() && !(is_surplus && job.may_run_twice(group)) => Availability::Unhealthy,
                state if state.serves() && confirming.is_none() => Availability::Unconfirmed,
                // By default, the first allocations of a job need no time to prove themselves before it is changed.
                Availability::Proving(_) if is_bystander(job, group, alloc) => Availability::Available,
                state => state,
            };
            if is_surplus {
                gate.surplus.insert(alloc.id, Surplus { alloc, heir: group, state });
                continue;
            }

            let key = (group.name.as_str(), alloc.slot, is_system.then_some(alloc.node_id));
            gate.slots.entry(key).or_default().push((alloc, state));
            gate.slot_of.insert(alloc.id, key);
            let is_recovering = state != Availability::Available && state != Availability::Stopping;
            if is_recovering && confirming.is_some() && alloc.restart_permit.is_some() {
                gate.recovering.insert(&group.name, (alloc, state));
            }
        }

        // What each group should have comes last, because it depends on the occupied slots.
        for group in &job.groups {
            let wanted = if is_system { gate.nodes_with_slot(group, allocs, node) } else { slots(group) };
            gate.wanted.insert(&group.name, wanted);
            if !is_system && job.states_limit(group) && gate.is_crowded(group, wanted, allocs) {
                gate.crowded.insert(&group.name);
            }
        }
        gate
    }

    /// A slot whose allocation has failed does not count, because that has left its own room.
    fn is_crowded(&self, group: &TaskGroup, slots: u32, allocs: &[&'a Allocation]) -> bool {
        if !self.surplus.values().any(|surplus| surplus.heir.name == group.name) {
            return false;
        }
        let newest = newest_by(allocs, self.job, group, |alloc| alloc.slot);
        (0..slots).any(|slot| {
            !self.slots.contains_key(&(group.name.as_str(), slot, None))
                && !newest.get(&slot).is_some_and(|last| last.ended_by_itself())
        })
    }

    /// The nodes on which a system group runs, or has run until it failed or was to be replaced. A node on which it has
    /// never found room holds up nothing.
    fn nodes_with_slot(
        &self,
        group: &TaskGroup,
        allocs: &[&'a Allocation],
        node: &dyn Fn(NodeId) -> Option<&'a Node>,
    ) -> u32 {
        let is_missed = |last: &&Allocation| {
            !self.slots.contains_key(&(group.name.as_str(), last.slot, Some(last.node_id)))
                && (last.ended_by_itself() || was_replaced(last))
                && node(last.node_id).is_some_and(|node| takes(self.job, group, node))
        };
        let missed = newest_by(allocs, self.job, group, |alloc| alloc.node_id).into_values().filter(is_missed);
        let occupied = self.slots.keys().filter(|(name, ..)| *name == group.name);
        (occupied.count() + missed.count()) as u32
    }

    /// Records that a slot of the group has found no room. Unless the job states a limit, nothing else shows that.
    pub(crate) fn mark_crowded(&mut self, group: &str) {
        self.crowded.extend(self.job.group(group).map(|group| group.name.as_str()));
    }

    /// Records that the newest version of a system job has no place on the allocation's node.
    pub(crate) fn mark_surplus(&mut self, id: AllocId) {
        let Some(key) = self.slot_of.remove(&id) else { return };
        let Some((members, heir)) = self.slots.get_mut(&key).zip(self.job.group(key.0)) else { return };
        for (alloc, state) in members.extract_if(.., |(alloc, _)| alloc.id == id) {
            self.surplus.insert(id, Surplus { alloc, heir, state });
        }
    }

    /// Tells on how many nodes a system group is to run. Its surplus allocations stand in for all of them, also for those
    /// on which it has never run.
    pub(crate) fn expect_nodes(&mut self, group: &'a TaskGroup, nodes: u32) {
        if self.surplus.values().any(|surplus| surplus.heir.name == group.name) {
            self.wanted.insert(&group.name, nodes);
        }
    }

    /// Whether the allocation may be taken out of service now.
    pub fn check(&self, alloc: &Allocation, disruption: Disruption) -> Result<(), Closed<'a>> {
        // A surplus allocation is judged by the rules of the group that takes over its work.
        let surplus = self.surplus.get(&alloc.id);
        let group = surplus.map(|surplus| surplus.heir).or_else(|| self.job.group(&alloc.group));
        let Some(group) = group.filter(|group| self.job.gates(group)) else { return Ok(()) };

        if surplus.is_some_and(|surplus| self.may_serve_again(surplus, disruption)) {
            let closed = self.closed(Some(&group.name), Limit::StartFirst);
            return Err(Closed { retry_at: Some(self.now.plus(SUSPECT_POLL)), ..closed });
        }

        // Let through what costs the clients nothing. A system job has no other node to move to.
        let is_last_fallback = self.is_last_fallback(alloc);
        let is_needed = match surplus {
            Some(surplus) => self.stands_in(surplus),
            None => is_last_fallback || self.is_only_one_serving(alloc, disruption),
        };
        if !is_needed || (disruption == Disruption::Move && self.job.kind.is_system()) {
            return Ok(());
        }

        // Some allocations have to wait for another one to serve in their place, whatever the limits allow.
        if disruption == Disruption::Handover {
            let closed = self.closed(Some(&group.name), Limit::StartFirst);
            let of_slot = self.members(alloc).iter().filter_map(|(_, state)| self.retry_at(*state));
            return Err(Closed { retry_at: of_slot.chain(closed.retry_at).min(), ..closed });
        }
        if surplus.is_some() && group.starts_first() && !group.has_one_writer() {
            return Err(self.closed(Some(&group.name), Limit::StartFirst));
        }
        let is_scaled_down = surplus.is_some() && group.name == alloc.group && !self.job.kind.is_system();
        let is_stand_in = is_scaled_down || (is_last_fallback && alloc.is_canary());
        if is_stand_in && !self.crowded.contains(group.name.as_str()) {
            return Err(self.closed(Some(&group.name), Limit::ScaleDown));
        }

        if disruption == Disruption::Restart
            && let Some(&(blocker, state)) = self.recovering.get(group.name.as_str())
        {
            let retry_at = self.retry_at(state);
            return Err(Closed { limit: Limit::EarlierRestart, blocker: Some((blocker, state)), retry_at });
        }

        // `max_parallel` limits the unavailable slots of this group, and the budget those of all groups together.
        let max_parallel = match disruption {
            Disruption::Move => Some(group.migrate.max_parallel),
            _ if self.job.disruption.is_none() => Some(group.update.unwrap_or_default().max_parallel),
            _ => group.update.filter(|policy| policy.sets_limit()).map(|policy| policy.max_parallel),
        };
        // A slot that counts as unavailable already must not hold up its own change.
        let best = self.members(alloc).iter().map(|(_, state)| *state).max();
        let counted =
            u32::from(is_last_fallback || matches!(best, Some(Availability::Unconfirmed | Availability::Proving(_))));
        if let Some(max) = max_parallel.filter(|max| self.unavailable(&group.name) >= max.saturating_add(counted)) {
            return Err(self.closed(Some(&group.name), Limit::MaxParallel(max)));
        }
        if let Some(budget) = self.job.disruption {
            // An update or a restart cannot be avoided, so even a budget of zero lets them through one at a time.
            let max = budget.max_unavailable.max(u32::from(disruption != Disruption::Move));
            if self.wanted.keys().map(|group| self.unavailable(group)).sum::<u32>() >= max.saturating_add(counted) {
                return Err(self.closed(None, Limit::Budget(budget.max_unavailable)));
            }
        }
        Ok(())
    }

    /// Records that the plan stops, restarts or reloads the allocation.
    pub fn take(&mut self, id: AllocId, state: Availability) {
        if let Some(members) = self.slot_of.get(&id).and_then(|key| self.slots.get_mut(key)) {
            for (member, member_state) in members {
                if member.id == id {
                    *member_state = state;
                }
            }
        }
        if let Some(surplus) = self.surplus.get_mut(&id) {
            surplus.state = state;
        }
        for fallbacks in self.fallbacks.values_mut() {
            fallbacks.remove(&id);
        }
    }

    /// The allocations in the slot of this one.
    fn members(&self, alloc: &Allocation) -> &[(&'a Allocation, Availability)] {
        self.slot_of.get(&alloc.id).and_then(|key| self.slots.get(key)).map_or(&[], Vec::as_slice)
    }

    /// Whether the allocation's slot would stop serving without it.
    fn is_only_one_serving(&self, alloc: &Allocation, disruption: Disruption) -> bool {
        let serves = |(member, state): &(&Allocation, Availability)| member.id == alloc.id && state.serves();
        // In a handover, the caller has decided by the job's own rules for how long the other one has to serve first.
        let takes_over = |(member, state): &(&Allocation, Availability)| match state {
            Availability::Available => member.id != alloc.id,
            Availability::Proving(_) => member.id != alloc.id && disruption == Disruption::Handover,
            _ => false,
        };
        self.members(alloc).iter().any(serves) && !self.members(alloc).iter().any(takes_over)
    }

    fn is_last_fallback(&self, alloc: &Allocation) -> bool {
        let group = alloc.group.as_str();
        self.fallbacks.get(&(group, alloc.node_id)).is_some_and(|fallbacks| fallbacks.iter().eq([&alloc.id]))
            && self.wanted.get(group).is_some_and(|wanted| *wanted > 0)
            && !self.states(Some(group)).any(|(_, state)| state > Availability::Unconfirmed)
    }

    fn stands_in(&self, surplus: &Surplus<'_>) -> bool {
        surplus.state.serves() && self.is_missed(surplus)
    }

    /// Whether it has served, is starting again, and would be missed. It must not hold up an heir that waits for its end.
    fn may_serve_again(&self, surplus: &Surplus<'_>, disruption: Disruption) -> bool {
        let Surplus { alloc, heir, .. } = surplus;
        let patience = heir.update.unwrap_or_default().healthy_deadline;
        let is_starting = |task: &TaskState| match task.phase {
            TaskPhase::Pending => true,
            TaskPhase::Running => task.restarts > 0 && self.now.since(task.started_at) < patience,
            TaskPhase::Dead => false,
        };
        let runs_beside_heir = match disruption {
            Disruption::Handover => true,
            Disruption::Update => alloc.group == heir.name,
            Disruption::Move | Disruption::Restart => false,
        };
        alloc.has_served
            && alloc.desired == DesiredStatus::Run
            && !alloc.is_healthy()
            && alloc.task_states.values().any(is_starting)
            && runs_beside_heir
            && !self.crowded.contains(heir.name.as_str())
            && self.is_missed(surplus)
    }

    /// Whether its heir would have too few available allocations without this one.
    fn is_missed(&self, surplus: &Surplus<'_>) -> bool {
        let heir = surplus.heir.name.as_str();
        let wanted = self.wanted.get(heir).copied().unwrap_or(0) as usize;
        // Counting stops early, because a group may lose thousands of allocations in one plan.
        let others = self.available(heir).filter(|alloc| alloc.id != surplus.alloc.id);
        others.take(wanted).count() < wanted
    }

    fn unavailable(&self, group: &str) -> u32 {
        let wanted = self.wanted.get(group).copied().unwrap_or(0);
        wanted.saturating_sub(self.available(group).count() as u32)
    }

    fn available(&self, group: &str) -> impl Iterator<Item = &'a Allocation> {
        self.states(Some(group)).filter(|(_, state)| *state == Availability::Available).map(|(alloc, _)| alloc)
    }

    /// The best allocation of each slot, and the surplus ones, of one group or of all.
    fn states(&self, group: Option<&str>) -> impl Iterator<Item = (&'a Allocation, Availability)> {
        let is_counted = move |name: &str| group.is_none_or(|group| group == name);
        let slots = self.slots.iter().filter(move |((name, ..), _)| is_counted(name));
        let best = slots.filter_map(|(_, members)| members.iter().max_by_key(|(_, state)| *state).copied());
        let surplus = self.surplus.values().filter(move |surplus| is_counted(&surplus.heir.name));
        best.chain(surplus.map(|surplus| (surplus.alloc, surplus.state)))
    }

    /// Explains why the limit of one group, or of the job, is reached.
    fn closed(&self, group: Option<&str>, limit: Limit) -> Closed<'a> {
        let mut closed = Closed { limit, blocker: None, retry_at: None };
        for (alloc, state) in self.states(group).filter(|(_, state)| *state != Availability::Available) {
            // A surplus allocation is not missed, but may become available.
            let is_missed = !self.surplus.contains_key(&alloc.id);
            if is_missed && closed.blocker.is_none_or(|(_, worst)| state < worst) {
                closed.blocker = Some((alloc, state));
            }
            closed.retry_at = closed.retry_at.into_iter().chain(self.retry_at(state)).min();
        }
        closed
    }

    fn retry_at(&self, state: Availability) -> Option<Timestamp> {
        match state {
            Availability::Proving(until) => Some(until),
            Availability::Restarting => Some(self.now.plus(RESTART_POLL)),
            Availability::Unconfirmed => Some(self.now.plus(SUSPECT_POLL)),
            Availability::Unhealthy | Availability::Stopping | Availability::Available => None,
        }
    }
}

impl Availability {
    /// Whether clients may depend on it.
    fn serves(self) -> bool {
        matches!(self, Self::Unconfirmed | Self::Proving(_) | Self::Available)
    }
}

fn is_fallback(job: &Job, alloc: &Allocation, node: &Node) -> bool {
    let is_doubtful = if alloc.is_canary() {
        alloc.job.version != job.version && node.status != NodeStatus::Down
    } else {
        node.status == NodeStatus::Disconnected
    };
    is_doubtful
        && alloc.desired == DesiredStatus::Run
        && alloc.is_healthy()
        && job.group(&alloc.group).is_some_and(|group| job.may_run_twice(group))
}

fn is_bystander(job: &Job, group: &TaskGroup, alloc: &Allocation) -> bool {
    let is_undisturbed = alloc.restart_permit.is_none() && alloc.previous.is_none();
    alloc.job.version != job.version && is_undisturbed && !job.states_limit(group)
}

/// The group of the newest version that does the allocation's work, and the slot there. That is its own group, or one that
/// has taken over one of its services, or else one that is new. A group that was split, or has given part of
/// its count to others, fills its heirs one after another.
pub(crate) fn heir_of<'a>(
    job: &'a Job,
    alloc: &Allocation,
    slots: &dyn Fn(&TaskGroup) -> u32,
) -> Option<(&'a TaskGroup, u32)> {
    let own = job.group(&alloc.group);
    if let Some(own) = own.filter(|own| job.kind.is_system() || alloc.slot < slots(own)) {
        return Some((own, alloc.slot));
    }

    // List the heirs, each with the first of its slots that can take over. If the allocation's own group still exists,
    // the others take over only with the slots that they have gained.
    let former = alloc.task_group();
    let shares_service = |group: &&TaskGroup| {
        let former_services = || former.into_iter().flat_map(TaskGroup::all_services);
        group.all_services().any(|service| former_services().any(|own| own.name == service.name))
    };
    let former_slots = |group: &TaskGroup| alloc.job.group(&group.name).map_or(0, slots);
    let sharing = job.groups.iter().filter(shares_service).filter(|group| group.name != alloc.group);
    let mut heirs: Vec<(&TaskGroup, u32)> = match own {
        Some(own) => std::iter::once((own, 0)).chain(sharing.map(|group| (group, former_slots(group)))).collect(),
        None => sharing.map(|group| (group, 0)).collect(),
    };
    if heirs.is_empty() {
        heirs.extend(job.groups.iter().filter(|group| alloc.job.group(&group.name).is_none()).map(|group| (group, 0)));
    }

    // Count the allocation's slot off against the heirs' slots. One that is beyond them all goes to the first heir.
    let mut rest = alloc.slot;
    for &(heir, first) in &heirs {
        match rest.checked_sub(slots(heir).saturating_sub(first)) {
            Some(more) => rest = more,
            None => return Some((heir, first + rest)),
        }
    }
    Some((heirs.first()?.0, alloc.slot))
}

/// Whether the node would get a new allocation of the system group.
fn takes(job: &Job, group: &TaskGroup, node: &Node) -> bool {
    group.count > 0 && node.is_schedulable() && may_run(job, group, node)
}

/// The state of an allocation on a reachable node, by the newest version of its group. Its checks count whatever
/// `health_check` says, because they decide whether clients reach it.
fn availability(alloc: &Allocation, group: &TaskGroup, now: Timestamp) -> Availability {
    if alloc.desired == DesiredStatus::Stop {
        return Availability::Stopping;
    }
    if alloc.is_restarting() || (alloc.is_reloading() && alloc.is_healthy()) {
        return Availability::Restarting;
    }

    let min_healthy_time = match group.update {
        Some(policy) if policy.health_check != HealthCheck::Manual => policy.min_healthy_time,
        _ => group.migrate.min_healthy_time,
    };
    let Some(since) = healthy_since(alloc, HealthCheck::Checks) else { return Availability::Unhealthy };
    let proven_at = since.unless_future(now).plus(min_healthy_time);
    if proven_at <= now { Availability::Available } else { Availability::Proving(proven_at) }
}
