//! Allocations on unreachable nodes (`disconnect`): how long to wait for them, and which allocation
//! stays when the node returns.

use super::Reconciler;
use crate::rank::score::{self, Affinities, Score};
use crate::{ClockJump, ClusterState};
use model::{Allocation, NodeStatus, Reconcile, TaskGroup, Timestamp};
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Connectivity {
    /// The node is reachable, or only suspected of a failure. Nothing is done.
    Connected,
    /// The state of the allocation is unknown. Once the node is considered down, the allocation is
    /// lost at `until`.
    Disconnected { replace: bool, until: Option<Timestamp> },
    /// The allocation counts as ended.
    Lost,
}

/// Classifies an allocation by the status of its node. If the node no longer exists, the allocation
/// is lost, because nobody will report its end. The time is what the clock shows, and by how much that has jumped.
pub(super) fn connectivity(
    alloc: &Allocation,
    state: &ClusterState,
    (now, clock_jump): (Timestamp, ClockJump),
) -> Connectivity {
    let Some(node) = state.node(alloc.node_id) else { return Connectivity::Lost };
    let policy = alloc.task_group().map(|group| group.disconnect).unwrap_or_default();
    let until = node.status_changed_at.plus(policy.lost_after).plus(clock_jump.delays(node.status_changed_at));
    let replace = policy.replace;
    match node.status {
        NodeStatus::Down if now >= until || policy.lost_after.is_zero() => Connectivity::Lost,
        NodeStatus::Down => Connectivity::Disconnected { replace, until: Some(until) },
        // Without `lost_after`, an allocation is left alone until its node is down, and is lost then.
        NodeStatus::Disconnected if !policy.lost_after.is_zero() => {
            Connectivity::Disconnected { replace: replace && !state.mass_failure_nodes.contains(&node.id), until: None }
        }
        _ => Connectivity::Connected,
    }
}

/// Whether the allocation must not be replaced while its node is away, for whatever reason. `alloc stop` is how a user
/// overrides that.
pub(super) fn forbids_successor(alloc: &Allocation) -> bool {
    alloc.task_group().is_some_and(|group| !group.disconnect.replace)
        && alloc.desired_description != Allocation::STOPPED_BY_USER
}

pub(super) const RECONNECTED: &str = "not needed after a disconnected node reconnected";

/// Chooses which allocation to stop when a node returns: the original or its replacement. `better`
/// tells whether the first of two suits its node better than the second.
fn alloc_to_stop<'a>(
    group: &TaskGroup,
    original: &'a Allocation,
    replacement: &'a Allocation,
    better: impl Fn(&Allocation, &Allocation) -> bool,
) -> &'a Allocation {
    let keeps_original = match group.disconnect.reconcile {
        Reconcile::KeepOriginal => true,
        Reconcile::KeepReplacement => false,
        Reconcile::LongestRunning => running_since(original) <= running_since(replacement),
        Reconcile::BestScore => !better(replacement, original),
    };
    if keeps_original { replacement } else { original }
}

/// When the allocation started to run. One that does not run counts as the newest.
fn running_since(alloc: &Allocation) -> Timestamp {
    let started = alloc.task_states.values().map(|state| state.started_at).max();
    if alloc.is_healthy() {
        started.filter(|at| *at != Timestamp::NEVER).unwrap_or(alloc.created_at)
    } else {
        Timestamp(u64::MAX)
    }
}

impl<'a> Reconciler<'_, 'a> {
    /// Whether the allocation's slot is filled elsewhere while its node is away, which is up to the
    /// group's policy.
    pub(super) fn is_replaced_while_disconnected(&mut self, alloc: &Allocation) -> bool {
        let state = connectivity(alloc, self.proposed.state, (self.now, self.clock_jump));
        let Connectivity::Disconnected { replace, .. } = state else { return false };
        if replace {
            self.proposed.release_slot(alloc);
        }
        replace
    }

    /// Stops one of two allocations in a slot after the node of the original has returned.
    pub(super) fn reconcile_reconnected(&mut self, group: &'a TaskGroup, of_group: &mut Vec<&'a Allocation>) {
        if group.disconnect.lost_after.is_zero() {
            return;
        }

        let is_connected = |alloc: &&Allocation| {
            connectivity(alloc, self.proposed.state, (self.now, self.clock_jump)) == Connectivity::Connected
        };
        let mut present: Vec<&'a Allocation> = of_group.iter().copied().filter(is_connected).collect();
        // The replacement may itself have been replaced since, so compare in order of creation.
        present.sort_by_key(|alloc| (alloc.created_at_index, alloc.id));

        // Only allocations of the same slot and job version are rivals. Those of two versions are part of an update.
        let mut staying: BTreeMap<(u32, u64), &'a Allocation> = BTreeMap::new();
        for replacement in present {
            let slot_and_version = (replacement.slot, replacement.job.version);
            let Some(original) = staying.insert(slot_and_version, replacement) else { continue };
            // A start-first drain or restart also leaves two in one slot. `resolve_handovers` decides between those.
            if self.as_handover(group, original, replacement).is_some() && self.has_to_hand_over(original) {
                continue;
            }

            let better = |a: &Allocation, b: &Allocation| self.node_score(group, a) > self.node_score(group, b);
            let leaves = alloc_to_stop(group, original, replacement, better);
            if leaves.id == replacement.id {
                staying.insert(slot_and_version, original);
            }
            self.stop_when_possible(leaves, RECONNECTED);
            of_group.retain(|alloc| alloc.id != leaves.id);
        }
    }

    /// How well an allocation suits its current node.
    fn node_score(&self, group: &'a TaskGroup, alloc: &Allocation) -> f64 {
        let Some(node) = self.proposed.proposed_node(alloc.node_id) else { return f64::MIN };
        let affinities = Affinities::of(self.spec, group);
        let affinity = affinities.score(node.node(), &|job| node.of_any_job(job));
        let fit = score::fit(self.settings.algorithm, node.used(), node.node().resources);
        let mut score = Score::NONE.with(fit);
        if affinity != 0.0 {
            score = score.with(affinity);
        }
        if !alloc.is_healthy() {
            score = score.with(score::RESCHEDULE_PENALTY);
        }
        score.mean()
    }
}
