//! Applies the reports of nodes on their allocations. A report is cut down to what the job declares, and its texts are
//! bounded in size.

use crate::initial_level::LevelRules;
use crate::{ApplyContext, Catalog};
use cluster_state::Refusal;
use model::{
    AllocId, AllocUpdate, Allocation, ByName, CheckState, Epoch, Findings, NetworkMode, Node, NodeId, RestartKind,
    TaskGroup, TaskState,
};
use std::collections::BTreeSet;
use std::net::IpAddr;

const TEXT_LEN_MAX: usize = 4096;

impl Catalog {
    /// Applies a node's reports. Returns the allocations whose reports were rejected.
    pub(crate) fn update_allocs(
        &mut self,
        at: ApplyContext,
        node_id: NodeId,
        epoch: Epoch,
        updates: &[AllocUpdate],
    ) -> Result<Vec<AllocId>, Refusal> {
        let node = self.nodes.at_epoch(node_id, epoch)?.clone();
        let mut dropped = Vec::new();
        let mut ended_jobs = BTreeSet::new();
        for update in updates {
            let Some(alloc) = self.allocs.updatable(&node, update) else {
                dropped.push(update.alloc_id);
                continue;
            };
            let merged = self.updated(&alloc, &node, update);
            if !merged.is_live() {
                ended_jobs.insert(alloc.job_id().clone());
            }
            self.put_alloc_if_changed(at, &alloc, merged);
            if let Some(stored) = self.allocs.get(alloc.id).cloned() {
                self.review_claims_of(at, &stored);
            }
        }
        self.on_allocs_terminated(at, ended_jobs);
        Ok(dropped)
    }

    /// Whether a node's report would change its allocation.
    pub fn is_changed_by(&self, node_id: NodeId, update: &AllocUpdate) -> bool {
        let Some(node) = self.nodes.get(node_id) else { return false };
        self.allocs.updatable(node, update).is_some_and(|alloc| self.updated(&alloc, node, update) != *alloc)
    }

    fn updated(&self, alloc: &Allocation, node: &Node, update: &AllocUpdate) -> Allocation {
        let mut updated = Allocation {
            address: update.address.filter(|own| self.is_valid_alloc_address(alloc, node, *own)).or(alloc.address),
            has_unconfirmed_update: alloc.has_unconfirmed_update && !confirms_update(alloc, node, update),
            ..merge(alloc, update, self.rules())
        };
        for (_, state) in updated.task_states.iter_mut() {
            state.address =
                state.address.filter(|own| self.rules().attaches_containers && is_in_blocks(node, (*own).into()));
        }
        updated
    }

    fn put_alloc_if_changed(&mut self, at: ApplyContext, before: &Allocation, after: Allocation) {
        if *before != after {
            self.put_alloc(at, after);
        }
    }

    /// Whether a node may report this address for its allocation: one from the node's blocks or, in a CNI network, one
    /// outside the overlay.
    pub(crate) fn is_valid_alloc_address(&self, alloc: &Allocation, node: &Node, address: IpAddr) -> bool {
        let is_cni = alloc.task_group().is_some_and(|group| group.network_mode() == NetworkMode::Cni);
        if is_cni { self.cluster.unroutable(address).is_none() } else { is_in_blocks(node, address) }
    }
}

fn is_in_blocks(node: &Node, address: IpAddr) -> bool {
    node.blocks.iter().any(|block| block.contains(&address))
}

/// Whether the report tells of the allocation's newest version. An agent that was rolled back will never do so.
fn confirms_update(alloc: &Allocation, node: &Node, update: &AllocUpdate) -> bool {
    let mut reloads = update.task_states.values().filter_map(|state| state.reload.as_deref());
    !node.verifies_reloads() || reloads.any(|reload| reload.job_version == Some(alloc.job.version))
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

/// Limits the sizes in a task's state, and leaves out what the cluster's feature level does not store.
fn bounded_task(state: &TaskState, rules: LevelRules) -> TaskState {
    let surplus = state.events.len().saturating_sub(TaskState::EVENTS_MAX);
    let mut events = state.events[surplus..].to_vec();
    for event in &mut events {
        event.kind = truncated(&event.kind);
        event.message = truncated(&event.message);
        event.exit = event.exit.filter(|_| rules.stores_task_exits);
    }

    let mut pending_restart = state.pending_restart.clone().filter(|_| rules.stores_pending_restarts);
    if let Some(restart) = &mut pending_restart {
        restart.reason = truncated(&restart.reason);
        if !rules.stores_reloads {
            // A reload is stored as a restart of the task.
            restart.kind = restart.kind.max(RestartKind::Task);
        }
    }
    let reload = state.reload.clone().filter(|_| rules.stores_reloads);

    let mut findings = state.findings.clone().filter(|_| rules.stores_findings);
    if let Some(findings) = &mut findings {
        findings.listeners.truncate(Findings::LISTENERS_MAX);
        findings.udp_ports.truncate(Findings::LISTENERS_MAX);
        findings.keep_alive_ports.truncate(Findings::LISTENERS_MAX);
        findings.missing_keys = truncated(&findings.missing_keys);
        findings.full_volume = if rules.stores_full_volumes { truncated(&findings.full_volume) } else { String::new() };
        if !rules.stores_image_volumes {
            findings.has_image_volumes = false;
            findings.has_written_image_volumes = false;
        }
        if !rules.gates_by_default {
            findings.awaited_port = None;
            findings.udp_ports.clear();
            findings.keep_alive_ports.clear();
            findings.listening_since = model::Timestamp::NEVER;
        }
        if !rules.stores_stalls {
            findings.stalled_port = None;
            findings.killed_processes = 0;
        }
    }

    TaskState { events, pending_restart, reload, findings, ..state.clone() }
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

pub(super) fn truncated(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_LEN_MAX)].to_owned()
}
