//! Reconciles a job's allocations with its specification: which to stop, which to keep, and which
//! slots to fill and when.
//!
//! An allocation on a suspect node keeps its slot. One on a node that is down is lost, and its slot
//! is filled at once. After a failure, the slot stays empty for a while. Allocations on draining
//! nodes are moved in [`migrate`]. A slot of a batch job stays empty until its last allocation has ended.
//!
//! Whatever stops, restarts or updates a running allocation goes through [`disrupt`].

pub(crate) mod dependencies;
mod disconnect;
mod disrupt;
mod handover;
pub(crate) mod job_diff;
mod migrate;
mod outdated;
mod preempt;
mod prepare;
pub(crate) mod regional;
mod restarts;
mod sleeping;
pub(crate) mod slots;
pub(crate) mod sticky_volumes;
mod system;

use crate::cluster::proposed::ProposedState;
use crate::deployment::max_parallel::SlotCounts;
use crate::deployment::stage::{GroupUpdate, Scope, Stage, deployment_of};
use crate::feasibility::Feasibility;
use crate::gate::{Disruption, Gate, heir_of};
use crate::placement::preemption::Victims;
use crate::placement::{Placement, PlacementRequest, PlacementResult};
use crate::random::Random;
use crate::reconcile::slots::{AllocHistory, EmptySlot, Refill, Slot, newest_by};
use crate::{ClockJump, ClusterView, RegionalView};
use cluster_state::{Deployment, PlacementFailure, Plan, PlannedStop, RecoveryHold, SchedulerSettings, StickyClaim};
use disconnect::{Connectivity, connectivity, forbids_successor};
use model::{
    AllocDeployment, AllocId, Allocation, ClientStatus, DeploymentId, DeploymentStatus, DesiredStatus, Job, JobKind,
    NodeCounts, NodeId, TaskGroup, Timestamp, UpdateOrder,
};
use outdated::Update;
use preempt::AfterStops;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How often a job is evaluated while it waits for the nodes of a lost cluster.
const RECOVERY_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The stop reason of updated allocations. Servers of other releases compare the stored text, so it must never change.
const REPLACED: &str = "a newer version of the job replaces it";
const DEPLOYMENT_FAILED: &str = "its deployment failed";
const NEVER_PROMOTED: &str = "its version was never promoted";
const DRAINED: &str = "its node is draining";
const MOVED: &str = "moved to a better node by rebalancing";

/// What a plan changes in a group, and what remains to be done; for dry runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupChanges {
    pub ignore: u32,
    pub place: u32,
    pub migrate: u32,
    pub stop: u32,
    pub in_place: u32,
    /// All allocations that the newest version replaces, now or later in the same deployment without a promotion.
    pub destructive: u32,
    pub canary: u32,
    /// Allocations of other jobs that are preempted for this group.
    pub preemptions: u32,
}

struct Reconciler<'p, 'a> {
    plan: &'p mut Plan,
    changes: BTreeMap<String, GroupChanges>,
    job: Arc<Job>,
    spec: &'a Job,
    proposed: ProposedState<'a>,
    settings: SchedulerSettings,
    history: AllocHistory<'a>,
    /// Unmet dependencies, without which the first allocation is not placed.
    unmet_dependencies: &'a [String],
    rebalance_allocs: &'a [AllocId],
    versions: &'a [Arc<Job>],
    regional: &'a RegionalView,
    /// The cluster as it will be once everything that is stopping has ended. Computed only for preemption.
    expected: Option<AfterStops<'a>>,
    victims: Victims,
    gate: Gate<'a>,
    /// The outdated allocations that keep running when their turn comes.
    rolled_in_place: BTreeSet<AllocId>,
    now: Timestamp,
    clock_jump: ClockJump,
    drains_without_capacity: bool,
    /// See [`Job::starts_first_by_default`].
    starts_first_by_default: bool,
    /// Whether all servers know [`Allocation::ports_to_inherit`]. That came with the same feature level.
    hands_on_ports: bool,
    /// Whether replacements wait for their nodes; see [`prepare`].
    prepares: bool,
    last_placed_on: Option<NodeId>,
    sticky_claims: &'a [&'a StickyClaim],
    abandoned_claims: &'a [&'a StickyClaim],
    seed: u64,
    /// What the ids assigned by this plan have in common; see [`AllocId`].
    plan_bits: u64,
}

/// A group's slots, from 0 to count - 1.
struct GroupSlots<'a> {
    slots: Vec<Slot<'a>>,
    /// The allocations beyond the count that the gate has kept.
    stand_ins: Vec<&'a Allocation>,
    /// The canaries of earlier versions that the gate has kept.
    old_canaries: Vec<&'a Allocation>,
}

/// What the steps that move and restart a group's allocations work with.
struct GroupPlan<'g, 'a> {
    group: &'a TaskGroup,
    update: &'g GroupUpdate,
    slots: &'g mut GroupSlots<'a>,
    request: &'g mut PlacementRequest<'a>,
    /// The newest allocation of each slot, whatever its status.
    last: &'g BTreeMap<u32, &'a Allocation>,
}

/// Stops all allocations of a job that is not to run.
pub(crate) fn stop_all(plan: &mut Plan, view: &ClusterView<'_>, reason: &str, now: Timestamp) {
    let live = live_of_job(plan, view);
    schedule_loss_checks(plan, view, &live, now);
    for alloc in live {
        if is_lost(alloc, view, now) {
            plan.stops.push(lost(alloc));
        } else if alloc.desired == DesiredStatus::Run {
            plan.stops.push(stopped(alloc, reason));
        }
    }
}

/// Records only which allocations are lost.
pub(crate) fn hold_for_recovery(plan: &mut Plan, view: &ClusterView<'_>, hold: RecoveryHold, now: Timestamp) {
    let live = live_of_job(plan, view);
    schedule_loss_checks(plan, view, &live, now);
    plan.stops.extend(live.into_iter().filter(|alloc| is_lost(alloc, view, now)).map(lost));
    if hold == RecoveryHold::AwaitsNodes {
        follow_up_at(plan, now.plus(RECOVERY_RETRY_INTERVAL));
    }
}

/// Schedules another evaluation for when the first of the allocations on unreachable nodes is lost. Those that are
/// being stopped count, too: nothing else would ever end them if their node does not return.
fn schedule_loss_checks(plan: &mut Plan, view: &ClusterView<'_>, live: &[&Allocation], now: Timestamp) {
    for alloc in live {
        if let Connectivity::Disconnected { until: Some(time), .. } =
            connectivity(alloc, view.state, (now, view.clock_jump))
        {
            follow_up_at(plan, time);
        }
    }
}

fn follow_up_at(plan: &mut Plan, time: Timestamp) {
    plan.follow_up_at = Some(plan.follow_up_at.map_or(time, |earlier| earlier.min(time)));
}

/// Plans the changes that bring the allocations to what the job asks for.
pub(crate) fn reconcile<'a>(
    plan: &mut Plan,
    view: &'a ClusterView<'a>,
    job: &'a Job,
    now: Timestamp,
    seed: u64,
) -> BTreeMap<String, GroupChanges> {
    // Record which allocations are lost. Neither they nor those that are stopping hold a slot.
    let live = live_of_job(plan, view);
    schedule_loss_checks(plan, view, &live, now);
    let gone: Vec<&Allocation> = live.iter().copied().filter(|alloc| is_lost(alloc, view, now)).collect();
    plan.stops.extend(gone.iter().copied().map(lost));
    let stays = |alloc: &&Allocation| alloc.desired == DesiredStatus::Run && !is_lost(alloc, view, now);
    let running: Vec<&Allocation> = live.into_iter().filter(stays).collect();

    // Dependencies matter only at the start. A batch job that was waited for then may have been removed long since.
    let has_begun = view.allocs.iter().any(|alloc| alloc.job.restarts == job.restarts);
    let is_blocked =
        !view.unmet_dependencies.is_empty() && !has_begun && !running.iter().any(|alloc| alloc.is_healthy());

    // All groups share one gate and one proposed state, so that each sees what the plan has done to the others.
    let changes = job.groups.iter().map(|group| (group.name.clone(), GroupChanges::default())).collect();
    let plan_bits = Random::new(seed, &[plan.eval_id.0.as_u128(), u128::from(plan.snapshot_index.0)]).next();
    let slots = |group: &TaskGroup| view.regional.slots(group);
    let gate = Gate::new(job, &view.allocs, &slots, &|id| view.state.node(id).map(AsRef::as_ref), now);
    let mut reconciler = Reconciler {
        plan,
        changes,
        job: Arc::new(job.clone()),
        spec: job,
        proposed: ProposedState::new(view.state, job, &running).with_quota(view.quota.clone(), gone.into_iter()),
        settings: view.settings,
        history: AllocHistory::of(&view.allocs, now).with(view.versions).forcing_reschedule(view.force_reschedule),
        unmet_dependencies: if is_blocked { &view.unmet_dependencies } else { &[] },
        rebalance_allocs: &view.rebalance_allocs,
        versions: view.versions,
        regional: &view.regional,
        expected: None,
        victims: Victims::default(),
        gate,
        rolled_in_place: BTreeSet::new(),
        now,
        clock_jump: view.clock_jump,
        drains_without_capacity: view.drains_without_capacity,
        // A successor inherits the `VOLUME`s of an image only from a predecessor that has ended.
        starts_first_by_default: view.starts_first_by_default && !running.iter().any(|alloc| alloc.has_image_volumes()),
        hands_on_ports: view.starts_first_by_default,
        prepares: !view.is_dry_run,
        last_placed_on: None,
        sticky_claims: &view.sticky_claims,
        abandoned_claims: &view.abandoned_claims,
        seed,
        plan_bits,
    };

    match job.kind {
        JobKind::System | JobKind::Sysbatch => reconciler.reconcile_nodes(job, &running, view),
        JobKind::Service | JobKind::Batch => reconciler.reconcile_slots(job, &running, view),
    }
    reconciler.changes
}

impl<'a> Reconciler<'_, 'a> {
    fn reconcile_slots(&mut self, job: &'a Job, running: &[&'a Allocation], view: &ClusterView<'a>) {
        // A group that was renamed leaves its room to its heir, unless that is to start first.
        let removed = running.iter().copied().filter(|alloc| job.group(&alloc.group).is_none());
        let (handing_over, leaving): (Vec<_>, Vec<_>) =
            removed.partition(|alloc| self.heir_of(alloc).is_some_and(|heir| self.moves_start_first(heir)));
        self.stop_removed_groups(&leaving, running, Disruption::Update);

        // Assign the slots of all groups first: a new deployment needs to know what each group has to replace.
        let slots_of: Vec<GroupSlots<'a>> = job.groups.iter().map(|group| self.assign_slots(group, running)).collect();
        let scope = |name: &str| {
            let of_group = job.groups.iter().zip(&slots_of).find(|(group, _)| group.name == name);
            let Some((group, slots_of)) = of_group else { return Scope::default() };
            let outdated = slots_of.slots.iter().filter(|slot| slot.outdated.is_some()).count();
            // The stable version that a sleeping group starts first has to be replaced, too.
            let woken = usize::from(self.version_to_wake(group, slots_of).is_some());
            Scope {
                total: slots_of.slots.len(),
                outdated: outdated + woken,
                has_one_writer: self.has_one_writer(group),
            }
        };
        let deployment = self.deployment(job, scope, view);

        // Change each group as far as its stage of the deployment allows.
        for (group, slots_of) in job.groups.iter().zip(slots_of) {
            let update = self.group_update(group, deployment.as_ref());
            self.reconcile_group(job, group, slots_of, &update, view);
        }
        let (in_the_way, beside): (Vec<_>, Vec<_>) =
            handing_over.into_iter().partition(|old| self.heir_of(old).is_some_and(|heir| self.lacks_room(heir)));
        self.stop_removed_groups(&in_the_way, running, Disruption::Update);
        self.stop_removed_groups(&beside, running, Disruption::Handover);
        self.start_deployment(deployment);
    }

    fn heir_of(&self, alloc: &Allocation) -> Option<&'a TaskGroup> {
        heir_of(self.spec, alloc, &|group| self.regional.slots(group)).map(|(heir, _)| heir)
    }

    fn stop_removed_groups(&mut self, removed: &[&Allocation], running: &[&Allocation], disruption: Disruption) {
        let kept = self.without_room_for_heirs(removed, running);
        for alloc in removed {
            if !kept.contains(&alloc.id)
                && let Some(permit) = self.ask_gate(alloc, disruption)
                && self.is_heir_prepared(alloc)
            {
                self.stop(permit, "its group is no longer part of the job");
            }
        }
    }

    /// The deployment of the job's newest version, existing or new.
    fn deployment(&self, job: &Job, scope: impl Fn(&str) -> Scope, view: &ClusterView<'_>) -> Option<Deployment> {
        if self.keeps_previous() {
            return None;
        }
        let deployment = deployment_of(job, self.versions, view.deployment, self.deployment_id(), scope, self.now)?;
        if self.regional.rollout.is_none() || deployment.id != self.deployment_id() {
            return Some(deployment);
        }

        // The deployment is new, and is this region's part of a multiregion rollout.
        let status = if self.regional.is_held { DeploymentStatus::Pending } else { DeploymentStatus::Running };
        Some(Deployment { is_multiregion: true, status, status_description: status.description().into(), ..deployment })
    }

    fn group_update(&self, group: &TaskGroup, deployment: Option<&Deployment>) -> GroupUpdate {
        let mut update = GroupUpdate::of(group, deployment);
        if self.has_one_writer(group) {
            update.order = UpdateOrder::StopFirst;
        } else if self.moves_start_first(group) {
            update.order = UpdateOrder::StartFirst;
        }
        if self.regional.is_held { GroupUpdate { stage: Stage::Paused, ..update } } else { update }
    }

    /// Adds a new deployment to the plan, once a plan places, updates or fails to place something for it. Other
    /// regions wait for that of a multiregion job in any case.
    fn start_deployment(&mut self, deployment: Option<Deployment>) {
        let is_new = deployment.as_ref().is_some_and(|deployment| deployment.id == self.deployment_id());
        let does_something =
            !self.plan.placements.is_empty() || !self.plan.in_place.is_empty() || !self.plan.preparations.is_empty();
        if is_new && (does_something || !self.plan.failures.is_empty() || self.regional.rollout.is_some()) {
            self.plan.deployment = deployment;
        }
    }

    fn deployment_id(&self) -> DeploymentId {
        let bits = Random::new(self.seed, &[self.plan.eval_id.0.as_u128(), name_bits("deployment")]).bits();
        DeploymentId::from_random(bits)
    }

    /// Assigns the group's allocations to slots and stops those without one. Allocations that the newest
    /// version cannot disturb adopt it.
    fn assign_slots(&mut self, group: &'a TaskGroup, running: &[&'a Allocation]) -> GroupSlots<'a> {
        let mut slots = vec![Slot::default(); self.regional.slots(group) as usize];
        let mut of_group: Vec<&Allocation> =
            running.iter().copied().filter(|alloc| alloc.group == group.name).collect();
        let state = self.proposed.state;
        let time = (self.now, self.clock_jump);
        let is_reached = |alloc: &Allocation| connectivity(alloc, state, time) == Connectivity::Connected;

        // If two allocations claim a slot, reachable ones come first, then established ones before
        // canaries, then healthy ones, then the newest.
        of_group.sort_by_cached_key(|alloc| {
            let newest = alloc.job.version == self.job.version;
            let established = newest || !alloc.is_canary();
            let age = (alloc.job.version, alloc.created_at_index, alloc.id);
            std::cmp::Reverse((is_reached(alloc), established, alloc.is_healthy(), age))
        });
        let job = self.job.clone();
        let feasibility = Feasibility::new(&job, group);
        self.reconcile_reconnected(group, &mut of_group);

        let canaries = of_group.iter().filter(|alloc| alloc.is_canary() && alloc.job.version == job.version);
        let tested_slots: BTreeSet<u32> = canaries.map(|canary| canary.slot).collect();
        let mut stand_ins = Vec::new();
        let mut old_canaries = Vec::new();
        for alloc in of_group {
            // Leave out the allocations that get no slot. One that is replaced while disconnected is not stopped,
            // unless its slot is gone: its node may return.
            if self.is_replaced_while_disconnected(alloc) && (alloc.slot as usize) < slots.len() {
                continue;
            }
            if alloc.is_canary() && alloc.job.version != self.job.version {
                if !self.try_stop(alloc, NEVER_PROMOTED) {
                    old_canaries.push(alloc);
                }
                continue;
            }
            let change = self.change_of(&feasibility, alloc);
            let Some(slot) = slots.get_mut(alloc.slot as usize) else {
                if !self.try_stop(alloc, model::SCALED_DOWN) {
                    stand_ins.push(alloc);
                }
                continue;
            };

            // A slot has one place for the newest version, and one for an allocation that waits for the rollout.
            // Beside a canary, an older one waits even if it could adopt the newest version at once.
            let place = match change {
                Some(Update::Immediate) if tested_slots.contains(&alloc.slot) => &mut slot.outdated,
                None | Some(Update::Immediate) => &mut slot.current,
                Some(Update::Rolled | Update::Replaced) => &mut slot.outdated,
            };

            // Two allocations may claim the same place because one hands over to the other. Then both keep running.
            let may_hand_over = slot.handover.is_none() && is_reached(alloc);
            if may_hand_over
                && let Some(holder) = *place
                && let Some((old, new)) = self.as_handover(group, holder, alloc)
            {
                *place = Some(new);
                slot.handover = Some((old, new));
                continue;
            }

            // Otherwise the first one keeps the place. An unreachable rival is not stopped while its node is away.
            // One that starts again after its node's return may yet be the first to serve.
            let predecessor = slot.handover.map(|(old, _)| old);
            let is_unserved = !place.iter().chain(&predecessor).any(|other| other.is_healthy());
            match place {
                Some(_) if is_reached(alloc) && alloc.has_returned() && is_unserved => slot.busy = true,
                Some(_) if is_reached(alloc) => {
                    slot.busy |= !self.try_hand_over(alloc, "another allocation holds its slot")
                }
                Some(_) => self.proposed.release_slot(alloc),
                None => *place = Some(alloc),
            }
        }

        for alloc in slots.iter().filter_map(|slot| slot.current) {
            self.update_in_place(alloc);
        }
        GroupSlots { slots, stand_ins, old_canaries }
    }

    fn reconcile_group(
        &mut self,
        job: &'a Job,
        group: &'a TaskGroup,
        mut slots_of: GroupSlots<'a>,
        update: &GroupUpdate,
        view: &ClusterView<'a>,
    ) {
        // Finish what earlier plans have begun in slots with two allocations, and count what is left for dry runs.
        self.resolve_handovers(group, &mut slots_of, update);
        self.resolve_pairs(&mut slots_of, update);
        self.count_kept(group, &slots_of, update.stage);
        self.count_postponed(group, update.stage, 0);

        // Prepare no placement if every slot is as it should be, or if the job may not start yet.
        if slots_of.slots.iter().all(|slot| slot.alone().is_some_and(|alloc| self.is_settled(slot, alloc))) {
            return;
        }
        if !self.unmet_dependencies.is_empty() {
            let empty_slots = slots_of.slots.iter().filter(|slot| slot.is_empty()).count();
            self.block_on_dependencies(group, empty_slots);
            return;
        }

        // Fill the empty slots. Each continues the history of its last allocation that was not a canary.
        let mut request = self.request(job, group);
        let first_placement = self.plan.placements.len();
        let last = newest_by(&view.allocs, job, group, |alloc| alloc.slot);
        let established: Vec<&Allocation> = view.allocs.iter().copied().filter(|alloc| !alloc.is_canary()).collect();
        let established = newest_by(&established, job, group, |alloc| alloc.slot);
        self.hold_slots(group, &mut slots_of, view);
        self.fill_empty(&mut request, group, &mut slots_of, update, &established);
        if self.lacks_room(group) {
            self.gate.mark_crowded(&group.name);
            slots_of.stand_ins.iter().for_each(|alloc| self.stop_when_possible(alloc, model::SCALED_DOWN));
        }

        // Update, move and restart the running allocations. A step marks the slots that it fills or replaces as busy,
        // so that the later steps place nothing else there.
        let mut plan = GroupPlan { group, update, slots: &mut slots_of, request: &mut request, last: &last };
        match update.stage {
            Stage::Canaries(wanted) => self.place_canaries(&mut plan, wanted),
            Stage::Rolling => self.roll_out(&mut plan),
            Stage::Paused | Stage::Failed => {}
        }
        self.migrate(&mut plan);
        self.restart_in_slots(&mut plan);
        if self.lacks_room(group) {
            self.gate.mark_crowded(&group.name);
            slots_of.old_canaries.iter().for_each(|canary| self.stop_when_possible(canary, NEVER_PROMOTED));
        }

        request.attach_metrics(&mut self.plan.placements[first_placement..]);
    }

    /// Whether an allocation's successor has to wait for its end, so that the same work never runs twice at once.
    fn runs_sequentially(&self) -> bool {
        self.job.kind.is_batch()
    }

    /// Keeps this plan from the slots whose allocation may still run and must get no successor yet: one that is out of
    /// reach and not to be replaced, and one that is still stopping, if it is batch work or may yet leave data behind.
    fn hold_slots(&self, group: &TaskGroup, slots_of: &mut GroupSlots<'a>, view: &ClusterView<'a>) {
        for alloc in view.allocs.iter().filter(|alloc| alloc.is_live()) {
            // The allocation may belong to a group that was renamed or split, so look for the slot that has its work.
            let heir = heir_of(self.spec, alloc, &|group| self.regional.slots(group));
            let number = heir.filter(|(heir, _)| heir.name == group.name).map(|(_, number)| number);
            let Some(slot) = number.and_then(|number| slots_of.slots.get_mut(number as usize)) else { continue };

            let is_stopping = alloc.desired != DesiredStatus::Run;
            let has_to_end = if alloc.group == group.name {
                is_stopping && (self.runs_sequentially() || alloc.may_write_at_stop())
            } else {
                alloc.may_write_at_stop()
                    && (is_stopping || self.plan.stops.iter().any(|stop| stop.alloc_id == alloc.id))
            };
            let is_awaited = has_to_end && slot.is_empty();
            slot.busy |= match connectivity(alloc, self.proposed.state, (self.now, self.clock_jump)) {
                Connectivity::Connected => is_awaited,
                Connectivity::Disconnected { replace: false, .. } => is_awaited || forbids_successor(alloc),
                Connectivity::Disconnected { replace: true, .. } | Connectivity::Lost => false,
            };
        }
    }

    /// Records that nothing is placed because the job's dependencies are unmet, and schedules
    /// another evaluation.
    fn block_on_dependencies(&mut self, group: &TaskGroup, empty: usize) {
        // The failure shows each dependency as a constraint that filters every node.
        let all = u32::try_from(self.proposed.state.len()).unwrap_or(u32::MAX);
        let reasons = self.unmet_dependencies.iter().map(|reason| (reason.clone(), all)).collect();
        let nodes =
            NodeCounts { evaluated: all, filtered: all, constraints_filtered: reasons, ..NodeCounts::default() };
        let failure = PlacementFailure { nodes, ..PlacementFailure::default() };
        for _ in 0..empty {
            self.record_failure(group, failure.clone());
        }
        self.follow_up_at(self.now.plus(dependencies::RETRY_INTERVAL));
    }

    fn is_settled(&self, slot: &Slot<'_>, alloc: &Allocation) -> bool {
        slot.outdated.is_none() && !alloc.is_canary() && !self.should_migrate(alloc) && !alloc.awaits_restart_permit()
    }

    /// Resolves slots that hold an old and a new allocation: once the new one is healthy, the old one is stopped.
    fn resolve_pairs(&mut self, slots_of: &mut GroupSlots<'a>, update: &GroupUpdate) {
        for slot in &mut slots_of.slots {
            let Some(new) = slot.current else { continue };
            let Some(old) = slot.outdated else {
                // A failed deployment also stops a canary that has no old allocation beside it.
                if update.stage == Stage::Failed && new.is_canary() && self.try_stop(new, DEPLOYMENT_FAILED) {
                    slot.current = None;
                }
                continue;
            };

            // The old allocation stays beside a canary until the promotion, which cannot come without an active
            // deployment.
            let has_failed = update.stage == Stage::Failed || (new.is_canary() && update.deployment.is_none());
            if !new.is_canary() && is_healthy(new, update) {
                if self.try_hand_over(old, REPLACED) {
                    slot.outdated = None;
                }
            } else if has_failed && self.try_hand_over(new, DEPLOYMENT_FAILED) {
                slot.current = None;
            }
        }
    }

    fn count_kept(&mut self, group: &TaskGroup, slots_of: &GroupSlots<'a>, stage: Stage) {
        let current = slots_of.slots.iter().filter_map(|slot| slot.current);
        let unchanged = current.filter(|alloc| alloc.job.version == self.job.version).count();
        self.changes(&group.name).ignore = unchanged as u32;
        let outdated: Vec<&Allocation> = slots_of.slots.iter().filter_map(|slot| slot.outdated).collect();
        self.count_outdated(group, &outdated, stage);
    }

    /// Until canaries are promoted, the others stay as they are; `replaced` of them free capacity for canaries.
    fn count_postponed(&mut self, group: &TaskGroup, stage: Stage, replaced: usize) {
        if stage != Stage::Rolling {
            let changes = self.changes(&group.name);
            changes.ignore += std::mem::take(&mut changes.destructive).saturating_sub(replaced as u32);
        }
    }

    fn fill_empty(
        &mut self,
        request: &mut PlacementRequest<'a>,
        group: &'a TaskGroup,
        slots_of: &mut GroupSlots<'a>,
        update: &GroupUpdate,
        established: &BTreeMap<u32, &'a Allocation>,
    ) {
        // A canary alone does not take over the slot: the older version that it ran beside is restored.
        let lacks_old = |number: &u32, slot: &Slot<'_>| {
            let before = || self.job_to_refill(*number, established.get(number).copied(), update);
            slot.alone().is_some_and(Allocation::is_canary) && before().version < self.job.version
        };
        let numbered = (0..).zip(&slots_of.slots);
        let lacking = numbered.filter(|(number, slot)| slot.is_empty() || lacks_old(number, slot));
        let to_fill: Vec<u32> = lacking.map(|(number, _)| number).collect();

        // Only the plan that begins a deployment wakes a sleeping group in its stable version.
        let is_beginning = update.deployment == Some(self.deployment_id());
        let to_wake = self.version_to_wake(group, slots_of).filter(|_| is_beginning);

        for slot in to_fill {
            // Choose the job version. That for a woken or added slot takes precedence over the slot's history.
            let last = established.get(&slot).copied();
            let has_slot = |job: &Arc<Job>| job.group(&group.name).is_some_and(|older| slot < older.count);
            let of_added = to_wake.clone().filter(has_slot).or_else(|| self.job_for_added_slot(group, slot, update));
            if last.is_none() && of_added.is_none() && matches!(update.stage, Stage::Canaries(_) | Stage::Paused) {
                // An empty slot without history could only run the version that is being tested or paused.
                continue;
            }
            // The new version is placed beside the stable one by a later plan.
            let precedes_new = (of_added.is_some() && to_wake.is_some()) || matches!(update.stage, Stage::Canaries(_));
            let job = of_added.unwrap_or_else(|| self.job_to_refill(slot, last, update));

            let empty = match self.history.refill(slot, last, &job) {
                Refill::Now(empty) => empty,
                Refill::NotBefore(time) => {
                    self.follow_up_at(time);
                    continue;
                }
                Refill::Never => continue,
            };

            // Place the allocation or, if there is no room, try to make room for a later plan.
            self.changes(&group.name).place += 1;
            let request = self.request_of(request, &job);
            let empty = EmptySlot { pinned_node: self.sticky_node_after(request, last), ..empty };
            let placed = self.place(request, group, &empty, &job, self.membership(update, false));
            slots_of.slots[slot as usize].busy = placed;
            if !placed {
                self.preempt_or_wait(group, &empty, &job, empty.pinned_node);
            } else if precedes_new {
                // The older version may never become healthy, and then nothing else causes that plan.
                self.follow_up_at(self.now.plus(Duration::from_secs(1)));
            }
        }
    }

    /// The request for the job version to place. An allocation that is restored in an older version
    /// has the requirements of that version.
    fn request_of<'r>(&self, newest: &'r mut PlacementRequest<'a>, job: &Job) -> &'r mut PlacementRequest<'a> {
        let is_wanted = |older: &&Arc<Job>| older.version == job.version && older.version != self.job.version;
        let older = self.versions.iter().find(is_wanted);
        let older = older.and_then(|older| Some((&**older, older.group(&newest.group.name)?)));
        match older {
            Some((job, group)) => newest.older.entry(job.version).or_insert_with(|| self.request(job, group)),
            None => newest,
        }
    }

    /// The node on which an allocation that is still stopping will leave its sticky disk.
    fn sticky_node_after(
        &mut self,
        request: &mut PlacementRequest<'a>,
        leaving: Option<&Allocation>,
    ) -> Option<NodeId> {
        let leaving = leaving.filter(|leaving| leaving.is_live())?;
        request.restrict_to(None);
        request.sticky_node_after(&mut self.proposed, leaving)
    }

    /// The job version for an empty slot. While canaries are tested, a lost allocation is restored
    /// in its previous version, or in the newest stable one if the catalog no longer has that.
    fn job_to_refill(&self, slot: u32, last: Option<&Allocation>, update: &GroupUpdate) -> Arc<Job> {
        let is_outdated = |last: &&Allocation| update.stage != Stage::Rolling && last.job.version < self.job.version;
        let Some(last) = last.filter(is_outdated) else { return Arc::clone(&self.job) };

        let older = || self.versions.iter().filter(|job| job.version < self.job.version);
        let same = older().find(|job| job.version == last.job.version);
        let known = same.or_else(|| older().find(|job| job.stable));

        // A slot that the older version does not have can only run the newest one.
        let has_slot = |job: &&Arc<Job>| job.group(&last.group).is_some_and(|group| slot < self.regional.slots(group));
        Arc::clone(known.filter(has_slot).unwrap_or(&self.job))
    }

    /// Whether an allocation of the group could not be placed, but might be if another one stopped.
    fn lacks_room(&self, group: &TaskGroup) -> bool {
        let failure = self.plan.failures.get(&group.name);
        failure.is_some_and(|failure| failure.nodes.exhausted > 0 || failure.over_quota.is_some())
    }

    /// Whether an allocation of the group could not be placed because of the quota.
    fn is_over_quota(&self, group: &TaskGroup) -> bool {
        self.plan.failures.get(&group.name).is_some_and(|failure| failure.over_quota.is_some())
    }

    fn request(&self, job: &'a Job, group: &'a TaskGroup) -> PlacementRequest<'a> {
        PlacementRequest::new(&self.proposed, job, group, self.settings.algorithm, self.seed)
    }

    fn membership(&self, update: &GroupUpdate, canary: bool) -> Option<AllocDeployment> {
        update.deployment.map(|id| AllocDeployment { id, healthy: None, changed_at: self.now, canary })
    }

    /// Fills the slot, or records the failure. Returns whether it was filled.
    fn place(
        &mut self,
        request: &mut PlacementRequest<'a>,
        group: &TaskGroup,
        empty: &EmptySlot<'_>,
        job: &Arc<Job>,
        membership: Option<AllocDeployment>,
    ) -> bool {
        let mut random = self.random(group, u64::from(empty.slot));
        let id = random.alloc_id(self.plan_bits);

        // An instance that wakes returns to the node with its data, even if that node is ineligible. Otherwise the
        // slot's claims decide which nodes may be chosen.
        let with_data = self.nodes_with_data(job, &group.name, empty);
        let only = with_data.as_ref().filter(|nodes| nodes.len() == 1).and_then(BTreeSet::first).copied();
        request.select_slot(empty.slot);
        request.restrict_to(with_data);
        let empty = &self.follow_preparation(request, empty, job);
        let returning = empty.last.and_then(|last| request.find_on_ineligible_node(&self.proposed, last, &mut random));
        let preferred = self.leaves_image_volumes(group, empty).filter(|last| empty.avoid != Some(last.node_id));
        let preferred = preferred.map(|last| last.node_id).or_else(|| self.node_of_abandoned_data(group, empty));
        let preferred = preferred.filter(|node| request.accepts(&self.proposed, *node));
        let mut found = match (returning, only.or(empty.pinned_node).or(preferred)) {
            (Some(placement), _) => Ok(placement),
            (None, Some(node)) if empty.pinned_node != Some(node) => request.find_on(&self.proposed, node, &mut random),
            (None, _) => request.find(&self.proposed, empty, &mut random),
        };

        // A preemptor waits for all the room that is left on its node, and would preempt this allocation too.
        if let Some(node) = self.contested_node(&found) {
            found = request.find(&self.proposed, &EmptySlot { avoid: Some(node), ..*empty }, &mut random);
            if found.is_err() || self.contested_node(&found).is_some() {
                self.follow_up_at(self.now.plus(preempt::HEAD_START));
                return false;
            }
        }
        self.commit_placement(group, empty, job, membership, id, found)
    }

    /// Like [`Self::place`], for a slot whose allocation this plan is about to stop. If the successor has to wait for
    /// its end, this only finds out whether there is a node, and a later plan fills the slot.
    fn place_successor(
        &mut self,
        request: &mut PlacementRequest<'a>,
        group: &TaskGroup,
        empty: &EmptySlot<'_>,
        job: &Arc<Job>,
        membership: Option<AllocDeployment>,
    ) -> bool {
        let is_canary = membership.as_ref().is_some_and(|membership| membership.canary);
        let placed = self.place(request, group, empty, job, membership);
        let is_other_node = |last: &Allocation| Some(last.node_id) != self.last_placed_on;
        let may_leave_data = empty.last.is_some_and(|last| last.may_write_at_stop() && is_other_node(last));
        let stops_first = !self.moves_start_first(group) && !is_canary;
        if placed && (self.runs_sequentially() || (may_leave_data && stops_first)) {
            self.plan.placements.pop();
        }
        placed
    }

    fn random(&self, group: &TaskGroup, place: u64) -> Random {
        let purpose = [self.plan.eval_id.0.as_u128(), u128::from(self.plan.snapshot_index.0), name_bits(&group.name)];
        Random::new(self.seed.wrapping_add(place), &purpose)
    }

    fn commit_placement(
        &mut self,
        group: &TaskGroup,
        empty: &EmptySlot<'_>,
        job: &Arc<Job>,
        membership: Option<AllocDeployment>,
        id: AllocId,
        found: PlacementResult<'_>,
    ) -> bool {
        let placement = match found {
            Ok(placement) => placement,
            Err(failure) => {
                self.record_failure(group, *failure);
                return false;
            }
        };

        // An allocation that is restored in an older version is not part of the deployment.
        let membership = membership.filter(|_| job.version == self.job.version);
        let mut alloc = Allocation { deployment: membership, ..self.allocation(id, group, empty, job, placement) };
        if let Some(inherited) = self.inherited_image_volumes(group, empty, &alloc) {
            alloc.grants.get_or_insert_default().image_volumes = Some(inherited);
        }
        let ports = empty.last.filter(|_| self.hands_on_ports).map(|last| alloc.ports_to_inherit(last));
        if let Some(ports) = ports.filter(|ports| !ports.is_empty()) {
            alloc.grants.get_or_insert_default().listened_ports = ports;
        }

        // The node has room, but the namespace's quota may still refuse the allocation.
        if let Err(over_quota) = self.proposed.admit(&alloc) {
            let evaluated = u32::try_from(self.proposed.state.len()).unwrap_or(u32::MAX);
            let nodes = NodeCounts { evaluated, ..NodeCounts::default() };
            let failure = PlacementFailure { nodes, over_quota: Some(over_quota), ..PlacementFailure::default() };
            self.record_failure(group, failure);
            return false;
        }

        self.proposed.add(&alloc);
        self.last_placed_on = Some(alloc.node_id);
        self.plan.placements.push(alloc);
        true
    }

    fn allocation(
        &self,
        id: AllocId,
        group: &TaskGroup,
        empty: &EmptySlot<'_>,
        job: &Arc<Job>,
        placement: Placement<'_>,
    ) -> Allocation {
        Allocation {
            node_name: placement.node.name.clone(),
            slot: empty.slot,
            ports: placement.ports,
            grants: placement.grants,
            previous: empty.last.map(|last| last.id),
            reschedules: empty.reschedules,
            ..Allocation::pending(
                id.on(placement.node.id),
                self.plan.eval_id,
                placement.node.id,
                job.clone(),
                &group.name,
                self.now,
            )
        }
    }

    fn changes(&mut self, group: &str) -> &mut GroupChanges {
        self.changes.entry(group.to_owned()).or_default()
    }

    fn record_failure(&mut self, group: &TaskGroup, failure: PlacementFailure) {
        *self.plan.queued.entry(group.name.clone()).or_default() += 1;

        // Only a group's first failure keeps its details. Later ones are counted, and may add that a quota is exceeded.
        if let Some(first) = self.plan.failures.get_mut(&group.name) {
            first.coalesced += 1;
            first.over_quota = first.over_quota.take().or(failure.over_quota);
        } else {
            self.plan.failures.insert(group.name.clone(), failure);
        }
    }

    fn follow_up_at(&mut self, time: Timestamp) {
        follow_up_at(self.plan, time);
    }
}

/// Whether the allocation is healthy: within a deployment, if it was declared healthy; otherwise, if it runs and its
/// checks pass.
fn is_healthy(alloc: &Allocation, update: &GroupUpdate) -> bool {
    match update.deployment.and_then(|id| alloc.health_in(id)) {
        Some(decided) => decided == Some(true),
        None => alloc.is_healthy(),
    }
}

fn count_slots(slots_of: &GroupSlots<'_>, is_healthy: impl Fn(&Allocation) -> bool) -> SlotCounts {
    // A slot whose allocation was just replaced is about to become unhealthy.
    let works_at_all = |slot: &&Slot<'_>| {
        let current = slot.current.is_some_and(&is_healthy);
        !slot.busy && (current || slot.outdated.is_some_and(Allocation::is_healthy))
    };
    let in_flight =
        |slot: &&Slot<'_>| slot.busy || slot.is_empty() || slot.current.is_some_and(|alloc| !is_healthy(alloc));
    SlotCounts {
        slots: slots_of.slots.len(),
        healthy: slots_of.slots.iter().filter(works_at_all).count(),
        in_flight: slots_of.slots.iter().filter(in_flight).count(),
    }
}

/// The live allocations of the job, ordered by group, slot and id, so that the plan does not depend
/// on the order in the view.
fn live_of_job<'a>(plan: &Plan, view: &ClusterView<'a>) -> Vec<&'a Allocation> {
    let of_job = view.allocs.iter().copied().filter(|alloc| *alloc.job_id() == plan.job_id && alloc.is_live());
    let mut live: Vec<&Allocation> = of_job.collect();
    live.sort_by(|a, b| (&a.group, a.slot, a.id).cmp(&(&b.group, b.slot, b.id)));
    live
}

fn is_lost(alloc: &Allocation, view: &ClusterView<'_>, now: Timestamp) -> bool {
    connectivity(alloc, view.state, (now, view.clock_jump)) == Connectivity::Lost
}

fn lost(alloc: &Allocation) -> PlannedStop {
    PlannedStop { alloc_id: alloc.id, reason: "its node is down".to_owned(), client: Some(ClientStatus::Lost) }
}

fn stopped(alloc: &Allocation, reason: &str) -> PlannedStop {
    PlannedStop { alloc_id: alloc.id, reason: reason.to_owned(), client: None }
}

/// Whether the allocation was stopped to be replaced by a newer version.
pub(crate) fn was_replaced(alloc: &Allocation) -> bool {
    alloc.desired == DesiredStatus::Stop && alloc.desired_description == REPLACED
}

/// A hash that gives each group its own random stream.
fn name_bits(name: &str) -> u128 {
    name.bytes()
        .fold(0xcbf2_9ce4_8422_2325, |bits: u128, byte| (bits ^ u128::from(byte)).wrapping_mul(0x1_0000_0000_01b3))
}
