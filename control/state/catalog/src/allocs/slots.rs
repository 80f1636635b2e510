//! Tracks which allocations hold the slots of a job while a plan is applied, so that no slot is filled twice.

use crate::Catalog;
use crate::features;
use cluster_state::Plan;
use model::{AllocId, Allocation, DesiredStatus, JobKind, NodeId, TaskGroup};
use std::collections::BTreeMap;

/// The job versions that hold each slot of the plan's job. Slots of system jobs are per node.
pub(super) struct SlotHolders {
    /// Whether an older version may be placed again beside its canary.
    old_may_return: bool,
    /// Whether a start-first group may place an allocation beside its predecessor of the same version.
    moves_start_first: bool,
    gates_by_default: bool,
    /// Group names; keys refer to them by position.
    groups: Vec<String>,
    slots: BTreeMap<SlotKey, SlotHolder>,
}

type SlotKey = (usize, u32, Option<NodeId>);

/// The version that holds a slot, and the number of allocations there.
struct SlotHolder {
    id: AllocId,
    version: u64,
    /// Whether the holder is a canary.
    is_canary: bool,
    count: u32,
    canaries: u32,
    /// The last of them that is no canary, with its version.
    stable: Option<(AllocId, u64)>,
}

impl SlotHolders {
    /// Collects the holders once for all placements of a plan.
    pub(super) fn of(plan: &Plan, catalog: &Catalog) -> Self {
        let old_may_return = catalog.rules().restores_beside_canary;
        let moves_start_first = catalog.feature_level >= features::DISRUPTION_GATE;
        let gates_by_default = catalog.rules().gates_by_default;
        let mut holders =
            Self { old_may_return, moves_start_first, gates_by_default, groups: Vec::new(), slots: BTreeMap::new() };

        // Allocations on unreachable nodes do not prevent a replacement elsewhere.
        let reachable = |id| catalog.nodes.get(id).is_some_and(|node| node.status.is_reachable());
        let live = catalog.allocs.of_job(&plan.job_id).filter(|alloc| alloc.is_live());
        // Nor does the canary of an earlier version, which stays only while nothing else serves.
        let version = catalog.jobs.get(&plan.job_id).map(|job| job.version);
        let is_old_canary =
            |alloc: &Allocation| gates_by_default && alloc.is_canary() && Some(alloc.job.version) != version;
        let running = live.filter(|alloc| reachable(alloc.node_id) && !is_old_canary(alloc));
        let is_sequential = catalog.feature_level >= features::SEQUENTIAL_BATCH;
        for alloc in running {
            if alloc.desired == DesiredStatus::Run || (is_sequential && alloc.job.kind == JobKind::Batch) {
                holders.add(alloc);
            }
        }
        holders
    }

    pub(super) fn add(&mut self, alloc: &Allocation) {
        let key = match self.key_of(alloc) {
            Some(key) => key,
            None => {
                self.groups.push(alloc.group.clone());
                slot_key(self.groups.len() - 1, alloc)
            }
        };
        let holder = SlotHolder {
            id: alloc.id,
            version: alloc.job.version,
            is_canary: alloc.is_canary(),
            count: 0,
            canaries: 0,
            stable: None,
        };
        let holder = self.slots.entry(key).or_insert(holder);
        holder.count += 1;
        if alloc.is_canary() {
            holder.canaries += 1;
        } else {
            holder.stable = Some((alloc.id, alloc.job.version));
        }
    }

    /// Whether the slot is free for `planned`. An allocation that is being stopped has already given up its slot,
    /// though not its resources, unless it belongs to a batch job. A canary, or the new allocation of a start-first
    /// update, may run beside one older version that still holds the slot.
    pub(super) fn admits(&self, group: &TaskGroup, planned: &Allocation) -> bool {
        let starts_first =
            group.starts_first() || (self.gates_by_default && planned.job.starts_first_by_default(group));
        match self.key_of(planned).and_then(|key| self.slots.get(&key)) {
            None => true,
            Some(SlotHolder { version, count: 1, .. }) if *version < planned.job.version => {
                planned.is_canary() || starts_first
            }
            // The older version beside which a canary was placed may come back.
            Some(SlotHolder { version, count: 1, is_canary: true, .. }) => {
                self.old_may_return && *version > planned.job.version
            }
            // A start-first group also moves an allocation by starting its successor first.
            Some(SlotHolder { id, version, count: 1, is_canary: false, .. }) => {
                let is_successor = planned.previous == Some(*id) && *version == planned.job.version;
                self.moves_start_first && starts_first && is_successor
            }
            // Also while a canary waits beside it.
            Some(SlotHolder { count: 2, canaries: 1, stable: Some((id, version)), .. }) => {
                let is_successor = planned.previous == Some(*id) && *version == planned.job.version;
                self.gates_by_default && starts_first && is_successor
            }
            Some(_) => false,
        }
    }

    fn key_of(&self, alloc: &Allocation) -> Option<SlotKey> {
        Some(slot_key(self.groups.iter().position(|group| *group == alloc.group)?, alloc))
    }
}

fn slot_key(group: usize, alloc: &Allocation) -> SlotKey {
    (group, alloc.slot, alloc.job.kind.is_system().then_some(alloc.node_id))
}
