//! The gate that every voluntary stop or restart of a working allocation passes: updates, `job restart`, changed
//! templates and secrets, drains and rebalancing.
//!
//! It counts the slots that do not serve, whatever the cause, and compares them with the job's `disruption` budget and
//! the group's `max_parallel`. A group whose job sets no limit passes freely; see [`Job::gates`].

use crate::deployment::watcher::healthy_since;
use model::{AllocId, Allocation, DesiredStatus, HealthCheck, Job, Node, NodeId, TaskGroup, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;

/// How soon to look again while an allocation restarts. Its reports may be merged so that it never looks unhealthy.
const RESTART_POLL: Duration = Duration::from_secs(2);

/// Why an allocation is to be taken out of service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disruption {
    /// A newer version of the job replaces it.
    Update,
    /// Its node drains, or another node suits it better.
    Move,
    /// Its node has asked to restart it.
    Restart,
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
}

/// Worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Availability {
    /// It does not run, fails its checks, or is on an unreachable node.
    Unhealthy,
    Stopping,
    Restarting,
    /// It is healthy, and will have been so for `min_healthy_time` at this time.
    Proving(Timestamp),
    Available,
}

/// The group, the slot and, for a system job, the node.
type SlotKey<'a> = (&'a str, u32, Option<NodeId>);

pub struct Gate<'a> {
    job: &'a Job,
    /// How many allocations each group should have.
    wanted: BTreeMap<&'a str, u32>,
    /// A slot has two allocations while one replaces the other.
    slots: BTreeMap<SlotKey<'a>, Vec<(&'a Allocation, Availability)>>,
    slot_of: BTreeMap<AllocId, SlotKey<'a>>,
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
            recovering: BTreeMap::new(),
            now,
        };
        if !job.groups.iter().any(|group| job.gates(group)) {
            return gate;
        }

        // Canaries are additional, so they neither count nor need a permit.
        let is_system = job.kind.is_system();
        for alloc in allocs.iter().filter(|alloc| alloc.is_live() && (is_system || !alloc.is_canary())) {
            let Some(group) = job.group(&alloc.group) else { continue };
            let reachable = node(alloc.node_id).filter(|node| node.status.is_reachable());
            // A system job is not missed on a node that is away, or that it is leaving for good.
            let is_leaving = |node: &Node| node.drain.is_some() && alloc.desired == DesiredStatus::Stop;
            let has_slot =
                if is_system { reachable.is_some_and(|node| !is_leaving(node)) } else { alloc.slot < slots(group) };
            if !has_slot {
                continue;
            }
            let state = if reachable.is_some() { availability(alloc, group, now) } else { Availability::Unhealthy };
            let key = (group.name.as_str(), alloc.slot, is_system.then_some(alloc.node_id));
            gate.slots.entry(key).or_default().push((alloc, state));
            gate.slot_of.insert(alloc.id, key);
            let is_recovering = state != Availability::Available && state != Availability::Stopping;
            if is_recovering && reachable.is_some() && alloc.restart_permit.is_some() {
                gate.recovering.insert(&group.name, (alloc, state));
            }
        }

        for group in &job.groups {
            let on_nodes = || gate.slots.keys().filter(|(name, ..)| *name == group.name).count() as u32;
            let wanted = if is_system { on_nodes() } else { slots(group) };
            gate.wanted.insert(&group.name, wanted);
        }
        gate
    }

    /// Whether the allocation may be taken out of service now.
    pub fn check(&self, alloc: &Allocation, disruption: Disruption) -> Result<(), Closed<'a>> {
        let Some(group) = self.job.group(&alloc.group).filter(|group| self.job.gates(group)) else { return Ok(()) };
        if !self.is_only_one_serving(alloc) {
            return Ok(());
        }

        if let Some(&blocker) = self.recovering.get(group.name.as_str()).filter(|_| disruption == Disruption::Restart) {
            return Err(Closed {
                limit: Limit::EarlierRestart,
                blocker: Some(blocker),
                retry_at: self.retry_at(blocker.1),
            });
        }
        let max_parallel = match disruption {
            Disruption::Move => Some(group.migrate.max_parallel),
            _ => group.update.filter(|policy| policy.sets_limit()).map(|policy| policy.max_parallel),
        };
        if let Some(max) = max_parallel {
            self.check_limit(Some(&group.name), disruption, max, Limit::MaxParallel(max))?;
        }
        if let Some(budget) = self.job.disruption {
            // An update or a restart cannot be avoided, so even a budget of zero lets them through one at a time.
            let max = budget.max_unavailable.max(u32::from(disruption != Disruption::Move));
            self.check_limit(None, disruption, max, Limit::Budget(budget.max_unavailable))?;
        }
        Ok(())
    }

    /// Records that the plan stops or restarts the allocation.
    pub fn take(&mut self, id: AllocId, state: Availability) {
        let members = self.slot_of.get(&id).and_then(|key| self.slots.get_mut(key));
        for member in members.into_iter().flatten().filter(|(alloc, _)| alloc.id == id) {
            member.1 = state;
        }
    }

    /// Whether the allocation's slot would stop serving without it.
    fn is_only_one_serving(&self, alloc: &Allocation) -> bool {
        let Some(members) = self.slot_of.get(&alloc.id).and_then(|key| self.slots.get(key)) else { return false };
        let serves = |(member, state): &(&Allocation, Availability)| {
            member.id == alloc.id && matches!(state, Availability::Proving(_) | Availability::Available)
        };
        let takes_over =
            |(member, state): &(&Allocation, Availability)| member.id != alloc.id && *state == Availability::Available;
        members.iter().any(serves) && !members.iter().any(takes_over)
    }

    /// Checks that fewer than `max` slots of one group, or of all, are unavailable.
    fn check_limit(
        &self,
        group: Option<&str>,
        disruption: Disruption,
        max: u32,
        limit: Limit,
    ) -> Result<(), Closed<'a>> {
        let is_counted = |name: &str| group.is_none_or(|group| group == name);
        let wanted: u32 = self.wanted.iter().filter(|(name, _)| is_counted(name)).map(|(_, count)| count).sum();
        let mut available = 0;
        let mut closed = Closed { limit, blocker: None, retry_at: None };
        for (_, members) in self.slots.iter().filter(|((name, ..), _)| is_counted(name)) {
            let Some(&(alloc, state)) = members.iter().max_by_key(|(_, state)| *state) else { continue };
            // Updates and moves have their own rules for how long a new allocation has to prove itself.
            let has_restarted = alloc.task_states.values().any(|task| task.restarts > 0);
            let is_judged_elsewhere = disruption != Disruption::Restart && !has_restarted;
            if state == Availability::Available || (matches!(state, Availability::Proving(_)) && is_judged_elsewhere) {
                available += 1;
                continue;
            }
            if closed.blocker.is_none_or(|(_, worst)| state < worst) {
                closed.blocker = Some((alloc, state));
            }
            closed.retry_at = closed.retry_at.into_iter().chain(self.retry_at(state)).min();
        }
        if wanted.saturating_sub(available) < max { Ok(()) } else { Err(closed) }
    }

    fn retry_at(&self, state: Availability) -> Option<Timestamp> {
        match state {
            Availability::Proving(until) => Some(until),
            Availability::Restarting => Some(self.now.plus(RESTART_POLL)),
            Availability::Unhealthy | Availability::Stopping | Availability::Available => None,
        }
    }
}

/// The state of an allocation on a reachable node, by the newest version of its group.
fn availability(alloc: &Allocation, group: &TaskGroup, now: Timestamp) -> Availability {
    if alloc.desired == DesiredStatus::Stop {
        return Availability::Stopping;
    }
    if alloc.is_restarting() {
        return Availability::Restarting;
    }
    let (health_check, min_healthy_time) = match group.update {
        Some(policy) if policy.health_check != HealthCheck::Manual => (policy.health_check, policy.min_healthy_time),
        _ => (group.migrate.health_check, group.migrate.min_healthy_time),
    };
    let Some(since) = healthy_since(alloc, health_check) else { return Availability::Unhealthy };
    let proven_at = since.unless_future(now).plus(min_healthy_time);
    if proven_at <= now { Availability::Available } else { Availability::Proving(proven_at) }
}
