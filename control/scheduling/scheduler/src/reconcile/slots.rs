//! The slots of a group: which allocation holds each, and when an empty one may be filled.
//!
//! A slot is a number from 0 to count - 1 within a group, and is held by one running allocation.
//! While a newer version is tested (as a canary or in a start-first update), a second allocation
//! with the newest version runs beside it.

use crate::reconcile::job_diff::{GroupChange, group_change};
use model::{AllocId, Allocation, DelayFunction, Job, JobKind, NodeId, ReschedulePolicy, TaskGroup, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The allocations of one slot that keep running.
#[derive(Clone, Copy, Default)]
pub(crate) struct Slot<'a> {
    /// An allocation with the newest version, or one that adopts it in place.
    pub(crate) current: Option<&'a Allocation>,
    /// An allocation to be replaced.
    pub(crate) outdated: Option<&'a Allocation>,
    /// An allocation that keeps serving until its successor is healthy, and that successor, which is one of the other two.
    pub(crate) handover: Option<(&'a Allocation, &'a Allocation)>,
    /// Whether the slot is in transition, so that the current plan must leave it alone from now on.
    pub(crate) busy: bool,
}

/// A slot without an allocation, with the history of its last one.
#[derive(Clone, Copy)]
pub(crate) struct EmptySlot<'a> {
    pub(crate) slot: u32,
    pub(crate) last: Option<&'a Allocation>,
    /// The number of reschedules to record in the new allocation.
    pub(crate) reschedules: u32,
    pub(crate) avoid: Option<NodeId>,
    /// The only node on which the slot may be placed, even if it has to wait for capacity there.
    pub(crate) pinned_node: Option<NodeId>,
}

/// When an empty slot may be filled.
pub(crate) enum Refill<'a> {
    Now(EmptySlot<'a>),
    NotBefore(Timestamp),
    /// The work is done, or has failed permanently.
    Never,
}

impl<'a> Slot<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.current.is_none() && self.outdated.is_none() && !self.busy
    }

    /// The outdated allocation, if nothing newer runs beside it.
    pub(crate) fn outdated_alone(&self) -> Option<&'a Allocation> {
        self.outdated.filter(|_| self.current.is_none() && !self.busy)
    }

    /// The allocation, if there is exactly one.
    pub(crate) fn alone(&self) -> Option<&'a Allocation> {
        match (self.current, self.outdated) {
            (Some(alloc), None) | (None, Some(alloc)) if !self.busy => Some(alloc),
            _ => None,
        }
    }

    pub(crate) fn holders(&self) -> impl Iterator<Item = &'a Allocation> + use<'a> {
        self.current.into_iter().chain(self.outdated)
    }
}

/// The history of a job's allocations, which determines when their slots are filled again.
pub(crate) struct AllocHistory<'a> {
    /// By id. Each allocation refers to its predecessor in the slot.
    allocs: BTreeMap<AllocId, &'a Allocation>,
    /// The versions of the job that are kept.
    versions: &'a [Arc<Job>],
    now: Timestamp,
    /// Whether failed allocations are replaced now, at a user's request and regardless of earlier attempts.
    force_reschedule: bool,
}

impl<'a> AllocHistory<'a> {
    pub(crate) fn of(allocs: &[&'a Allocation], now: Timestamp) -> Self {
        let allocs = allocs.iter().map(|alloc| (alloc.id, *alloc)).collect();
        Self { allocs, versions: &[], now, force_reschedule: false }
    }

    pub(crate) fn with(self, versions: &'a [Arc<Job>]) -> Self {
        Self { versions, ..self }
    }

    pub(crate) fn forcing_reschedule(self, force_reschedule: bool) -> Self {
        Self { force_reschedule, ..self }
    }

    pub(crate) fn allocs(&self) -> impl Iterator<Item = &'a Allocation> {
        self.allocs.values().copied()
    }

    /// Whether and when the slot is filled again.
    pub(crate) fn refill<'l>(&self, slot: u32, last: Option<&'l Allocation>, job: &Job) -> Refill<'l> {
        let refill_now =
            |reschedules| Refill::Now(EmptySlot { slot, last, reschedules, avoid: None, pinned_node: None });

        // What became of other work neither completes nor delays this work.
        let Some(of_this_work) = last.filter(|last| self.is_same_work(last, job)) else { return refill_now(0) };
        if job.kind.is_batch() && self.is_done(of_this_work, job) {
            return Refill::Never;
        }

        // An allocation that was stopped or lost has not failed, so the reschedule policy does not apply.
        if !of_this_work.ended_by_itself() {
            return refill_now(of_this_work.reschedules);
        }
        self.after_failure(slot, of_this_work, &policy(job, &of_this_work.group))
    }

    /// Whether the slot's work is done. While a node was unreachable, an earlier allocation may have gone on there and
    /// have outlived its replacement.
    fn is_done(&self, last: &Allocation, job: &Job) -> bool {
        let before = |alloc: &&Allocation| alloc.previous.and_then(|id| self.allocs.get(&id)).copied();
        let completed = |alloc: &Allocation| alloc.has_completed() && self.is_same_work(alloc, job);
        std::iter::successors(Some(last), before).any(completed)
    }

    /// Whether the job still asks for the work that the allocation did. It does not if a version in between asked for
    /// other work: a user who reverts to an earlier version wants it to run again.
    fn is_same_work(&self, last: &Allocation, job: &Job) -> bool {
        let same = |version: &Job| group_change(&last.job, version, &last.group) == GroupChange::InPlace;
        let mut between = self.versions.iter().filter(|other| (last.job.version..job.version).contains(&other.version));
        same(job) && between.all(|version| same(version))
    }

    fn after_failure<'l>(&self, slot: u32, failed: &'l Allocation, policy: &ReschedulePolicy) -> Refill<'l> {
        let failures = failures_in_a_row(failed, policy);
        let not_before = ended_at(failed).unless_future(self.now).plus(delay(policy, failures));
        let is_exhausted = || !policy.unlimited && self.attempts_within(policy.interval, failed) >= policy.attempts;
        if !self.force_reschedule && is_exhausted() {
            return Refill::Never;
        }
        if !self.force_reschedule && self.now < not_before {
            return Refill::NotBefore(not_before);
        }
        let reschedules = failures.saturating_add(1);
        let avoid = Some(failed.node_id);
        Refill::Now(EmptySlot { slot, last: Some(failed), reschedules, avoid, pinned_node: None })
    }

    /// How often the slot was filled again after a failure, within the interval that ends now.
    fn attempts_within(&self, interval: Duration, failed: &Allocation) -> u32 {
        let before = |alloc: &&Allocation| alloc.previous.and_then(|id| self.allocs.get(&id)).copied();
        let chain = std::iter::successors(Some(failed), before).take_while(|alloc| alloc.reschedules > 0);
        // The replacement of a lost allocation keeps its number of reschedules and is not counted.
        let after_failure = |alloc: &&Allocation| before(alloc).is_none_or(|last| last.reschedules < alloc.reschedules);
        let recent = chain.filter(after_failure).filter(|alloc| self.now.since(alloc.created_at) < interval);
        u32::try_from(recent.count()).unwrap_or(u32::MAX)
    }
}

/// The reschedule policy. Nomad does not reschedule failed system allocations; we do, because
/// otherwise the node would stay without one.
fn policy(job: &Job, group: &str) -> ReschedulePolicy {
    match job.kind {
        JobKind::System => ReschedulePolicy::SERVICE,
        _ => job.group(group).map_or(ReschedulePolicy::default_of(job.kind), |group| group.reschedule),
    }
}

/// The delay after the `failures`-th consecutive failure, counted from 0.
fn delay(policy: &ReschedulePolicy, failures: u32) -> Duration {
    let factor = match policy.delay_function {
        DelayFunction::Constant => return policy.delay,
        DelayFunction::Exponential => 1u32.checked_shl(failures).unwrap_or(u32::MAX),
        DelayFunction::Fibonacci => fibonacci(failures),
    };
    let grown = policy.delay.saturating_mul(factor);
    if policy.max_delay.is_zero() { grown } else { grown.min(policy.max_delay) }
}

/// The Fibonacci sequence 1, 1, 2, 3, 5, …
fn fibonacci(number: u32) -> u32 {
    let step = |(a, b): (u32, u32), _| (b, a.saturating_add(b));
    (0..number.min(u32::BITS * 2)).fold((1, 1), step).0
}

/// The number of consecutive failures. An allocation that ran longer than the maximum delay resets it.
fn failures_in_a_row(alloc: &Allocation, policy: &ReschedulePolicy) -> u32 {
    let ran_for = ended_at(alloc).since(alloc.created_at);
    let grows = policy.delay_function != DelayFunction::Constant;
    if policy.unlimited && grows && ran_for > policy.max_delay { 0 } else { alloc.reschedules }
}

/// When the allocation ended. This is at most the time of the report, so that a node whose clock is
/// ahead does not delay the replacement.
fn ended_at(alloc: &Allocation) -> Timestamp {
    let finished = alloc.task_states.values().map(|state| state.finished_at).max();
    let finished = finished.filter(|time| *time != Timestamp::NEVER);
    finished.map_or(alloc.modified_at, |time| time.min(alloc.modified_at))
}

/// The newest allocation for every key, whatever its status.
pub(crate) fn newest_by<'a, K: Ord>(
    allocs: &[&'a Allocation],
    job: &Job,
    group: &TaskGroup,
    key: impl Fn(&Allocation) -> K,
) -> BTreeMap<K, &'a Allocation> {
    let mut of_group: Vec<&Allocation> =
        allocs.iter().copied().filter(|alloc| *alloc.job_id() == job.id && alloc.group == group.name).collect();
    of_group.sort_by_key(|alloc| (alloc.created_at_index, alloc.created_at, alloc.id));
    // Of several allocations with one key, the map keeps the last.
    of_group.into_iter().map(|alloc| (key(alloc), alloc)).collect()
}
