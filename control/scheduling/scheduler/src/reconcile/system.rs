//! System jobs: one allocation of every group on every feasible node. An infeasible node is a
//! failure only if no node is feasible; a node without enough capacity always is.
//!
//! A new version replaces the old one node by node. Canaries run on the first share of the nodes.
//! They replace the old allocation there, because a node has no capacity for two, and a failed version
//! is reverted by registering the previous one again.

use super::{DRAINED, REPLACED, Reconciler, is_healthy, was_replaced};
use crate::ClusterView;
use crate::deployment::max_parallel::SlotCounts;
use crate::deployment::stage::{GroupUpdate, Scope, Stage};
use crate::feasibility::{ClassCache, Feasibility, may_run, unschedulable_reason};
use crate::gate::Disruption;
use crate::placement::PlacementRequest;
use crate::reconcile::outdated::Update;
use crate::reconcile::slots::{EmptySlot, Refill, newest_by};
use model::{AllocDeployment, Allocation, Job, JobKind, Node, NodeId, TaskGroup, Timestamp};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A node has only one allocation of each system group, so all have the same slot.
const SLOT: u32 = 0;
/// No event tells the scheduler that an allocation has been collected.
const TRIAL_POLL: Duration = Duration::from_secs(300);

/// The allocations of a group on feasible nodes.
struct SystemAllocs<'a> {
    /// Nodes without an allocation that accept new ones.
    free: Vec<&'a Node>,
    /// Allocations with the newest version, or that adopt it in place.
    current: Vec<&'a Allocation>,
    /// Allocations to be replaced. Those on nodes that accept no new allocations now stay as they
    /// are and are in no list, so that the deployment does not wait for them.
    outdated: Vec<&'a Allocation>,
    /// Allocations on nodes that are not feasible any more.
    surplus: Vec<&'a Allocation>,
    /// Whether no node is feasible.
    no_feasible_node: bool,
}

impl<'a> Reconciler<'_, 'a> {
    pub(super) fn reconcile_nodes(&mut self, job: &'a Job, running: &[&'a Allocation], view: &ClusterView<'a>) {
        // Assign the nodes of all groups first: a new deployment needs to know what each group has to replace.
        let by_group: Vec<SystemAllocs<'a>> =
            job.groups.iter().map(|group| self.assign_nodes(job, group, running, view)).collect();

        // `mark_surplus` tells the gate on how many nodes each group is to run. The allocations of a removed group
        // stand in for those, so they are stopped afterwards.
        let leaving: Vec<Vec<&Allocation>> =
            job.groups.iter().zip(&by_group).map(|(group, allocs)| self.mark_surplus(group, allocs)).collect();
        let removed: Vec<_> = running.iter().copied().filter(|alloc| job.group(&alloc.group).is_none()).collect();
        self.stop_removed_groups(&removed, running, Disruption::Update);

        let scope = |name: &str| {
            let of_group = job.groups.iter().zip(&by_group).find(|(group, _)| group.name == name);
            of_group.map_or(Scope::default(), |(_, allocs)| allocs.scope())
        };
        let deployment = self.deployment(job, scope, view);

        // Change each group as far as its stage of the deployment allows.
        for ((group, allocs), leaving) in job.groups.iter().zip(by_group).zip(leaving) {
            let update = self.group_update(group, deployment.as_ref());
            self.reconcile_system_group(job, group, &allocs, &update, view);
            self.stop_surplus(group, &leaving);
        }
        self.start_deployment(deployment);
    }

    /// Returns the allocations that are to leave their nodes.
    fn mark_surplus(&mut self, group: &'a TaskGroup, allocs: &SystemAllocs<'a>) -> Vec<&'a Allocation> {
        // A version that can run nowhere is taken for a mistake. It waits for a node, as that of a service job does.
        let is_mistake = allocs.no_feasible_node && self.job.gates(group);
        let is_ruled_out_by_version = |alloc: &Allocation| {
            let own = alloc.task_group().zip(self.proposed.node(alloc.node_id));
            own.is_some_and(|(group, node)| may_run(&alloc.job, group, node))
        };
        let mut leaving = allocs.surplus.clone();
        leaving.retain(|alloc| !(is_mistake && is_ruled_out_by_version(alloc)));

        // The gate has to know all surplus allocations before it is asked about the first.
        for alloc in &leaving {
            self.gate.mark_surplus(alloc.id);
        }
        self.gate.expect_nodes(group, allocs.scope().total as u32);
        leaving
    }

    /// A version that moves the group to other nodes has to serve there first. Only a quota can keep it from that.
    fn stop_surplus(&mut self, group: &TaskGroup, leaving: &[&Allocation]) {
        for alloc in leaving {
            let is_moved = alloc.job.version != self.job.version && !self.is_over_quota(group);
            if let Some(permit) = self.ask_gate(alloc, if is_moved { Disruption::Handover } else { Disruption::Update })
            {
                self.stop(permit, "its node is not feasible for the job");
            }
        }
    }

    fn reconcile_system_group(
        &mut self,
        job: &'a Job,
        group: &'a TaskGroup,
        allocs: &SystemAllocs<'a>,
        update: &GroupUpdate,
        view: &ClusterView<'a>,
    ) {
        if !self.unmet_dependencies.is_empty() {
            self.block_on_dependencies(group, allocs.free.len());
            return;
        }
        let mut request = self.request(job, group);
        let first_placement = self.plan.placements.len();
        if allocs.no_feasible_node {
            self.record_failure(group, request.failure_on_all_nodes(&self.proposed));
            return;
        }

        // Count what the update has left to do, for dry runs.
        let mut canaries = allocs.canaries_missing(update.stage);
        self.changes(&group.name).canary = canaries as u32;
        self.count_outdated(group, &allocs.outdated, update.stage);
        self.count_postponed(group, update.stage, canaries);

        // Fill the free nodes first, because they count against the missing canaries and against `max_parallel`.
        let in_flight = self.fill_free_nodes(&mut request, group, &allocs.free, update, &mut canaries, view);
        match update.stage {
            Stage::Rolling => {
                let in_flight = in_flight + self.undecided_trials(group, allocs, view);
                let outdated = self.next_nodes(allocs, update, in_flight);
                self.replace_on_nodes(&mut request, group, &outdated, update, false);
            }
            Stage::Canaries(_) => {
                let outdated = &allocs.outdated[..canaries.min(allocs.outdated.len())];
                self.replace_on_nodes(&mut request, group, outdated, update, true);
            }
            Stage::Paused | Stage::Failed => {}
        }

        // Permit restarts in the order of the ids, so that the plan does not depend on the order in the view.
        let mut waiting: Vec<&Allocation> =
            view.allocs.iter().copied().filter(|alloc| alloc.group == group.name).collect();
        waiting.retain(|alloc| alloc.awaits_restart_permit());
        waiting.sort_by_key(|alloc| alloc.id);
        self.permit_restarts(waiting);

        request.attach_metrics(&mut self.plan.placements[first_placement..]);
    }

    /// Assigns one allocation to each node. Stops those on draining nodes, and duplicates.
    fn assign_nodes(
        &mut self,
        job: &'a Job,
        group: &'a TaskGroup,
        running: &[&'a Allocation],
        view: &ClusterView<'a>,
    ) -> SystemAllocs<'a> {
        // A group with a count of zero runs on no node.
        let feasibility = Feasibility::new(job, group);
        let mut cache = ClassCache::default();
        let feasible: BTreeMap<NodeId, &Node> = view
            .state
            .states()
            .filter(|state| group.count > 0 && feasibility.allows_state(&mut cache, state))
            .map(|state| (state.node.id, state.node.as_ref()))
            .collect();

        // If a node has several allocations, a healthy one stays, and otherwise the newest.
        let mut assigned = BTreeMap::new();
        let mut surplus = Vec::new();
        let mut of_group: Vec<&Allocation> =
            running.iter().copied().filter(|alloc| alloc.group == group.name).collect();
        of_group.sort_by_key(|alloc| {
            std::cmp::Reverse((alloc.is_healthy(), alloc.job.version, alloc.created_at_index, alloc.id))
        });
        for alloc in of_group {
            let is_tolerated =
                || view.state.node(alloc.node_id).is_some_and(|node| may_stay(&feasibility, alloc, node));
            if self.should_drain(alloc, view)
                && let Some(permit) = self.ask_gate(alloc, Disruption::Move)
            {
                self.stop(permit, DRAINED);
                self.changes(&group.name).migrate += 1;
            } else if group.count == 0 || !(feasible.contains_key(&alloc.node_id) || is_tolerated()) {
                surplus.push(alloc);
            } else if let Entry::Vacant(place) = assigned.entry(alloc.node_id) {
                place.insert(alloc);
            } else {
                self.stop_when_possible(alloc, "another allocation runs on its node");
            }
        }
        let (outdated, current) = self.partition_outdated(&feasibility, &assigned);

        // Find the nodes to fill. Constraints on other jobs apply only here, not to allocations that already run.
        let allows_colocation = |node: &Node| {
            self.proposed
                .proposed_node(node.id)
                .is_some_and(|proposed| feasibility.allows_colocated_jobs(node, &|job| proposed.of_any_job(job)))
        };
        let no_feasible_node =
            group.count > 0 && assigned.is_empty() && !feasible.values().any(|node| allows_colocation(node));
        let is_free = |node: &&Node| {
            !assigned.contains_key(&node.id) && unschedulable_reason(node).is_none() && allows_colocation(node)
        };
        let free = feasible.into_values().filter(is_free).collect();
        SystemAllocs { free, current, outdated, surplus, no_feasible_node }
    }

    /// Whether the allocation has to leave its draining node. System allocations are stopped after
    /// all others, or at the drain's deadline.
    fn should_drain(&mut self, alloc: &Allocation, view: &ClusterView<'_>) -> bool {
        let Some(drain) = self.drain_of(alloc).filter(|drain| drain.moves(alloc)) else { return false };
        let on_node = view.state.allocs_of_node(alloc.node_id);
        on_node.iter().all(|other| other.job.kind == JobKind::System) || self.is_due(&drain)
    }

    /// Adopts the newest version in place where possible. Returns the outdated allocations to
    /// replace, and the current ones.
    fn partition_outdated(
        &mut self,
        feasibility: &Feasibility<'_>,
        assigned: &BTreeMap<NodeId, &'a Allocation>,
    ) -> (Vec<&'a Allocation>, Vec<&'a Allocation>) {
        let mut outdated = Vec::new();
        let mut on_closed_nodes = Vec::new();
        let mut current = Vec::new();
        for alloc in assigned.values().copied() {
            let change = self.change_of(feasibility, alloc);
            let takes_new = |node: &Node| unschedulable_reason(node).is_none() && feasibility.allows(node);
            match change {
                None => {
                    self.changes(&alloc.group).ignore += 1;
                    current.push(alloc);
                }
                Some(Update::Immediate) => {
                    self.update_in_place(alloc);
                    current.push(alloc);
                }
                Some(_) if self.proposed.node(alloc.node_id).is_some_and(takes_new) => outdated.push(alloc),
                // The node takes no new allocation now, so only an update in place can reach it.
                Some(Update::Rolled) => on_closed_nodes.push(alloc),
                Some(Update::Replaced) => self.changes(&alloc.group).destructive += 1,
            }
        }
        // These come last, because they cannot be replaced by canaries.
        outdated.extend(on_closed_nodes);
        (outdated, current)
    }

    /// Fills free nodes, and returns how many are on their way to the newest version. A node
    /// without enough capacity is a failure, but does not hold up the others.
    fn fill_free_nodes(
        &mut self,
        request: &mut PlacementRequest<'a>,
        group: &'a TaskGroup,
        free: &[&'a Node],
        update: &GroupUpdate,
        canaries: &mut usize,
        view: &ClusterView<'a>,
    ) -> usize {
        let last = newest_by(&view.allocs, self.spec, group, |alloc| alloc.node_id);
        let mut in_flight = 0;
        for node in free {
            // While the deployment is paused, what has failed comes back, but a new node waits.
            let last = last.get(&node.id).copied();
            if last.is_none() && update.stage == Stage::Paused {
                continue;
            }

            // A node gets a canary if it had one, or if its old allocation was stopped to make room for one.
            let canary = last.is_some_and(|last| {
                if last.job.version == self.job.version {
                    // This also applies while the deployment is paused: the allocation must not count
                    // as more than a canary afterwards.
                    last.is_canary() && update.stage != Stage::Rolling
                } else {
                    *canaries > 0 && was_replaced(last)
                }
            });
            *canaries = canaries.saturating_sub(usize::from(canary));
            let job = if canary { self.job.clone() } else { self.job_to_refill(SLOT, last, update) };

            match self.history.refill(SLOT, last, &job) {
                Refill::Now(empty) => {
                    self.changes(&group.name).place += 1;
                    let request = self.request_of(request, &job);
                    let membership = self.membership(update, canary);
                    let fits = self.place_on(request, group, &empty, node.id, (&job, membership));
                    // The previous allocation on this node may still be ending.
                    in_flight += usize::from(fits || last.is_some_and(Allocation::is_live));
                    if !fits {
                        self.preempt_or_wait(group, &empty, &job, Some(node.id));
                    }
                }
                Refill::NotBefore(time) => {
                    self.follow_up_at(time);
                    // Without a deployment, which would eventually fail, one broken node would hold
                    // up all others for ever.
                    in_flight += usize::from(update.deployment.is_some());
                }
                Refill::Never => {}
            }
        }
        in_flight
    }

    /// The nodes that have been lost or drained while they tried a version that has never served anywhere. They keep
    /// their turn until they return or their allocations are collected, because the version may be broken.
    fn undecided_trials(&mut self, group: &TaskGroup, allocs: &SystemAllocs<'a>, view: &ClusterView<'a>) -> usize {
        let tried =
            || view.allocs.iter().filter(|alloc| alloc.group == group.name && alloc.job.version == self.job.version);
        if allocs.outdated.is_empty() || !self.job.gates(group) || tried().any(|alloc| alloc.has_served) {
            return 0;
        }
        let has_begun =
            |alloc: &&&Allocation| alloc.task_states.values().any(|task| task.started_at != Timestamp::NEVER);
        let mut nodes: BTreeSet<NodeId> = tried().filter(has_begun).map(|alloc| alloc.node_id).collect();
        for node in allocs.free.iter().map(|node| node.id).chain(allocs.current.iter().map(|alloc| alloc.node_id)) {
            nodes.remove(&node);
        }
        if !nodes.is_empty() {
            self.follow_up_at(self.now.plus(TRIAL_POLL));
        }
        nodes.len()
    }

    /// The outdated allocations to replace now, limited by the update policy.
    fn next_nodes(&self, allocs: &SystemAllocs<'a>, update: &GroupUpdate, in_flight: usize) -> Vec<&'a Allocation> {
        let unproven = allocs.current.iter().filter(|alloc| !is_healthy(alloc, update)).count();
        let (healthy, unhealthy): (Vec<&Allocation>, Vec<&Allocation>) =
            allocs.outdated.iter().copied().partition(|alloc| alloc.is_healthy());
        let counts = SlotCounts {
            slots: allocs.current.len() + allocs.outdated.len() + in_flight,
            healthy: allocs.current.len() - unproven + healthy.len(),
            in_flight: unproven + in_flight,
        };
        let limit = counts.replace_limit(update.max_parallel, unhealthy.len());
        unhealthy.into_iter().take(limit.unhealthy).chain(healthy.into_iter().take(limit.healthy)).collect()
    }

    fn replace_on_nodes(
        &mut self,
        request: &mut PlacementRequest<'_>,
        group: &TaskGroup,
        outdated: &[&'a Allocation],
        update: &GroupUpdate,
        canary: bool,
    ) {
        for old in outdated {
            let Some(permit) = self.ask_gate(old, Disruption::Update) else { break };
            if !canary && self.rolled_in_place.contains(&old.id) {
                self.roll_in_place(permit);
                continue;
            }

            // The old allocation is stopped if its successor fits beside it, or will fit once it has ended.
            let attempt = self.begin_replacement(old);
            let empty = EmptySlot { slot: SLOT, last: Some(old), reschedules: 0, avoid: None, pinned_node: None };
            let job = self.job.clone();
            let membership = self.membership(update, canary);
            let placed = self.place_on(request, group, &empty, old.node_id, (&job, membership));
            if placed || self.would_fit_without(request, group, old) {
                self.finish_replacement(attempt, permit, &job, REPLACED);
            } else {
                self.proposed.hold_slot(old);
            }
        }
    }

    fn place_on(
        &mut self,
        request: &mut PlacementRequest<'_>,
        group: &TaskGroup,
        empty: &EmptySlot<'_>,
        node: NodeId,
        (job, membership): (&Arc<Job>, Option<AllocDeployment>),
    ) -> bool {
        let mut random = self.random(group, node.0.as_u128() as u64);
        let id = random.alloc_id(self.plan_bits);
        let found = request.find_pinned(&self.proposed, node, &mut random);
        self.commit_placement(group, empty, job, membership, id, found)
    }
}

/// Whether an allocation may stay on a node that is not feasible for the group. The reason may be temporary,
/// unless the node is feasible for the allocation's own job version: then the new version rules it out.
fn may_stay(feasibility: &Feasibility<'_>, alloc: &Allocation, node: &Node) -> bool {
    feasibility.allows_existing(node) && !alloc.task_group().is_some_and(|group| may_run(&alloc.job, group, node))
}

impl SystemAllocs<'_> {
    fn scope(&self) -> Scope {
        let total = self.free.len() + self.current.len() + self.outdated.len();
        Scope { total, outdated: self.outdated.len(), has_one_writer: false }
    }

    fn canaries_missing(&self, stage: Stage) -> usize {
        let Stage::Canaries(wanted) = stage else { return 0 };
        let tried = self.current.iter().filter(|alloc| alloc.is_canary()).count();
        (wanted as usize).saturating_sub(tried)
    }
}
