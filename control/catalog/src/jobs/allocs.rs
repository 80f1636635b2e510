//! Allocation records: updates from nodes, and how many ended allocations are kept.

use crate::initial_level::LevelRules;
use crate::{ApplyContext, Catalog};
use imbl::OrdSet;
use model::scheduling::capacity::Usage;
use model::{
    AllocId, AllocUpdate, Allocation, ByName, CheckState, Epoch, JobId, NetworkMode, Node, NodeId, QuotaUsage, Refusal,
    Table, TaskGroup, TaskState,
};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

/// Ended allocations that are kept per job as its history.
const TERMINAL_ALLOCS_MAX: usize = 64;
const TEXT_LEN_MAX: usize = 4096;

/// The allocations of one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeAllocs {
    /// Includes ended allocations.
    pub(crate) ids: OrdSet<AllocId>,
    /// Resources used by the live allocations.
    pub(crate) usage: Usage,
}

impl Catalog {
    /// Applies a node's reports. Returns the allocations whose reports were rejected.
    pub(crate) fn update_allocs(
        &mut self,
        at: ApplyContext,
        node_id: NodeId,
        epoch: Epoch,
        updates: &[AllocUpdate],
    ) -> Result<Vec<AllocId>, Refusal> {
        let node = self.current_node(node_id, epoch)?.clone();
        let mut dropped = Vec::new();
        let mut ended_jobs = BTreeSet::new();
        for update in updates {
            match self.updatable(&node, update) {
                Some(alloc) => {
                    let merged = Allocation {
                        address: update
                            .address
                            .filter(|own| self.is_valid_alloc_address(&alloc, &node, *own))
                            .or(alloc.address),
                        ..merge(&alloc, update, self.rules())
                    };
                    if !merged.is_live() {
                        ended_jobs.insert(alloc.job_id().clone());
                    }
                    self.put_alloc_if_changed(at, &alloc, merged);
                }
                None => dropped.push(update.alloc_id),
            }
        }
        self.on_allocs_terminated(at, ended_jobs);
        Ok(dropped)
    }

    fn updatable(&self, node: &Node, update: &AllocUpdate) -> Option<Arc<Allocation>> {
        let alloc = self.allocs.get(&update.alloc_id)?;
        (alloc.node_id == node.id && alloc.is_live()).then(|| alloc.clone())
    }

    fn put_alloc_if_changed(&mut self, at: ApplyContext, before: &Allocation, after: Allocation) {
        if *before != after {
            self.put_alloc(at, after);
        }
    }

    /// Stores a new or changed allocation and updates everything derived from it.
    pub(crate) fn put_alloc(&mut self, at: ApplyContext, mut alloc: Allocation) {
        let id = alloc.id;
        alloc.modified_at = at.time;
        alloc.modified_at_index = at.index;
        // Another version of the job may declare other checks.
        let same_checks =
            |before: &Arc<Allocation>| before.checks == alloc.checks && Arc::ptr_eq(&before.job, &alloc.job);
        let before = self.allocs.get(&id).cloned();
        let checks_change = !before.as_ref().is_some_and(same_checks);
        self.insert_alloc(Arc::new(alloc));
        self.touch(Table::Allocs, at);
        self.refresh_instances(at, id);
        self.update_routing_index(at, before.as_deref(), id);
        if checks_change {
            self.bump_health_index(at, id);
        }
    }

    /// Whether agents have to know which services each allocation has.
    pub(crate) fn routes_allocs(&self) -> bool {
        !self.guarded.is_empty()
    }

    fn update_routing_index(&mut self, at: ApplyContext, before: Option<&Allocation>, id: AllocId) {
        // The last guarded allocation must still advance the generation when it ends.
        let guards = before.and_then(Allocation::task_group).is_some_and(TaskGroup::is_guarded);
        let routed = || before.and_then(Allocation::routed);
        if (guards || self.routes_allocs()) && routed() != self.allocs.get(&id).and_then(|alloc| alloc.routed()) {
            self.routing_modified = at.index;
        }
        let in_mesh = |alloc: Option<&Allocation>| alloc.and_then(|alloc| self.routed_in_mesh(alloc));
        if self.routes_mesh() && in_mesh(before) != in_mesh(self.allocs.get(&id).map(Arc::as_ref)) {
            self.routing_modified = at.index;
        }
    }

    /// Stores the allocation and updates its secondary indices only.
    pub(crate) fn insert_alloc(&mut self, alloc: Arc<Allocation>) {
        let id = alloc.id;
        let before = self.allocs.insert(id, alloc.clone());
        let counted = before.as_deref().map(QuotaUsage::of).unwrap_or_default();
        self.update_usage(alloc.job_id().namespace(), counted, QuotaUsage::of(&alloc), alloc.modified_at_index);
        match before {
            // The job and node of an allocation never change.
            Some(before) if uses_same_resources(&before, &alloc) => {}
            Some(before) => {
                self.release_resources(&before);
                self.claim_resources(&alloc);
            }
            None => {
                self.allocs_by_job.entry(alloc.job_id().clone()).or_default().insert(id);
                self.claim_resources(&alloc);
            }
        }
    }

    /// Indexes newly placed allocations of a job. Their nodes have not reported on them yet, so
    /// they have no service instances.
    pub(crate) fn index_placed(&mut self, at: ApplyContext, job_id: &JobId, ids: Vec<AllocId>) {
        if !ids.is_empty() {
            self.allocs_by_job.entry(job_id.clone()).or_default().extend(ids);
            self.touch(Table::Allocs, at);
        }
    }

    /// Adds the allocation to its node and, if it is live, to the node's usage and the volumes' claims.
    pub(crate) fn claim_resources(&mut self, alloc: &Allocation) {
        if !self.allocs_by_node.contains_key(&alloc.node_id) {
            self.allocs_by_node.insert(alloc.node_id, Arc::default());
        }
        let Some(on_node) = self.allocs_by_node.get_mut(&alloc.node_id).map(Arc::make_mut) else { return };
        on_node.ids.insert(alloc.id);
        if alloc.is_live() {
            on_node.usage.add(alloc);
            self.add_claims(alloc);
            if alloc.task_group().is_some_and(TaskGroup::is_guarded) {
                self.guarded.insert(alloc.id);
            }
        }
    }

    fn release_resources(&mut self, alloc: &Allocation) {
        if !alloc.is_live() {
            return;
        }
        self.remove_claims(alloc);
        self.guarded.remove(&alloc.id);
        if let Some(on_node) = self.allocs_by_node.get_mut(&alloc.node_id) {
            Arc::make_mut(on_node).usage.remove(alloc);
        }
    }

    pub(crate) fn remove_alloc(&mut self, at: ApplyContext, id: AllocId) {
        let Some(alloc) = self.allocs.remove(&id) else { return };
        remove_member(&mut self.allocs_by_job, alloc.job_id(), id);
        self.release_resources(&alloc);
        self.update_usage(alloc.job_id().namespace(), QuotaUsage::of(&alloc), QuotaUsage::default(), at.index);
        if let Some(on_node) = self.allocs_by_node.get_mut(&alloc.node_id).map(Arc::make_mut) {
            on_node.ids.remove(&id);
            if on_node.ids.is_empty() {
                self.allocs_by_node.remove(&alloc.node_id);
            }
        }
        self.touch(Table::Allocs, at);
        self.record_removal_from_job(at, alloc.job_id());
        self.record_removal_from_node(at, alloc.node_id);
        self.refresh_instances(at, id);
        self.update_routing_index(at, Some(&alloc), id);
        self.record_alloc_removal(at, alloc);
    }

    /// Cleans up after allocations of these jobs have ended: updates deployments, limits the
    /// history, and completes purges that waited for them.
    pub(crate) fn on_allocs_terminated(&mut self, at: ApplyContext, jobs: BTreeSet<JobId>) {
        if jobs.is_empty() {
            return;
        }
        for job_id in jobs {
            self.update_deployment_counts(at, &job_id);
            self.prune_allocs(at, &job_id);
            self.purge_if_done(at, &job_id);
        }
    }

    /// Removes the oldest ended allocations beyond [`TERMINAL_ALLOCS_MAX`]. The newest one of each slot is
    /// always kept, because the scheduler derives from it when the slot may be filled again.
    fn prune_allocs(&mut self, at: ApplyContext, job_id: &JobId) {
        let slots: usize = self.job(job_id).map_or(0, |job| job.groups.iter().map(|group| group.count as usize).sum());
        let rows = self.allocs_by_job.get(job_id).map_or(0, OrdSet::len);
        let slots = slots.saturating_add(self.reschedule_history_max(job_id));
        // Scanning all records of a large job whenever an allocation ends would cost more than
        // keeping a few extra ones.
        if rows <= slots.saturating_mul(2).saturating_add(2 * TERMINAL_ALLOCS_MAX) {
            return;
        }
        let mut ended: Vec<Arc<Allocation>> =
            self.allocs_of_job(job_id).filter(|alloc| !alloc.is_live()).cloned().collect();
        ended.sort_by_key(|alloc| std::cmp::Reverse((alloc.created_at_index, alloc.id)));
        let mut slots_seen = BTreeSet::new();
        for (age, alloc) in ended.iter().enumerate() {
            let node = alloc.job.kind.is_system().then_some(alloc.node_id);
            let newest_of_slot = self.slot_exists(alloc) && slots_seen.insert((alloc.group.clone(), alloc.slot, node));
            if age >= TERMINAL_ALLOCS_MAX && !newest_of_slot && !self.is_in_reschedule_history(alloc, at.time) {
                self.remove_alloc(at, alloc.id);
            }
        }
    }

    /// Whether a node may report this address for its allocation: one from the node's blocks or, in a CNI network, one
    /// outside the overlay.
    pub(crate) fn is_valid_alloc_address(&self, alloc: &Allocation, node: &Node, address: IpAddr) -> bool {
        let is_cni = alloc.task_group().is_some_and(|group| group.network_mode() == NetworkMode::Cni);
        let is_of_node = || node.blocks.iter().any(|block| block.contains(&address));
        if is_cni { self.unroutable(address).is_none() } else { is_of_node() }
    }

    fn slot_exists(&self, alloc: &Allocation) -> bool {
        let group = self.job(alloc.job_id()).and_then(|job| job.group(&alloc.group));
        group.is_some_and(|group| self.has_slot(alloc.job_id(), group, alloc.slot))
    }
}

/// Whether both records use the same resources on their node.
fn uses_same_resources(before: &Allocation, after: &Allocation) -> bool {
    let alike = before.is_live() == after.is_live();
    alike && (!after.is_live() || (Arc::ptr_eq(&before.job, &after.job) && before.ports == after.ports))
}

pub(crate) fn remove_member<K: Ord + Clone, V: Ord + Clone>(
    index: &mut imbl::OrdMap<K, OrdSet<V>>,
    key: &K,
    member: V,
) {
    let Some(members) = index.get_mut(key) else { return };
    members.remove(&member);
    if members.is_empty() {
        index.remove(key);
    }
}

/// Merges a node's report into the allocation, limited to the tasks and checks that its job declares. The address is
/// left out.
fn merge(alloc: &Allocation, update: &AllocUpdate, rules: LevelRules) -> Allocation {
    let group = alloc.task_group();
    Allocation {
        client: update.client,
        client_description: truncated(&update.client_description),
        task_states: declared_tasks(group, &update.task_states, rules),
        checks: declared_checks(group, &update.checks),
        ..alloc.clone()
    }
}

fn declared_tasks(group: Option<&TaskGroup>, reported: &ByName<TaskState>, rules: LevelRules) -> ByName<TaskState> {
    let names = group.into_iter().flat_map(|group| &group.tasks).map(|task| &task.name);
    names.filter_map(|name| Some((name.clone(), bounded_task(reported.get(name)?, rules)))).collect()
}

fn bounded_task(state: &TaskState, rules: LevelRules) -> TaskState {
    let surplus = state.events.len().saturating_sub(TaskState::EVENTS_MAX);
    let mut events = state.events[surplus..].to_vec();
    for event in &mut events {
        event.kind = truncated(&event.kind);
        event.message = truncated(&event.message);
        event.exit = event.exit.filter(|_| rules.stores_task_exits);
    }
    TaskState { events, ..state.clone() }
}

fn declared_checks(group: Option<&TaskGroup>, reported: &ByName<CheckState>) -> ByName<CheckState> {
    let services = group.into_iter().flat_map(TaskGroup::all_services);
    let ids = services.flat_map(|service| service.checks.iter().map(|check| check.id(&service.name)));
    ids.filter_map(|id| {
        let state = reported.get(&id)?;
        Some((id, CheckState { output: truncated(&state.output), ..state.clone() }))
    })
    .collect()
}

fn truncated(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_LEN_MAX)].to_owned()
}
