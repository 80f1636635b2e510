//! Keeps new allocations from a host volume while its data is replaced or leaves the node.

use crate::{AllocSnapshot, Allocs};
use model::{AllocId, Allocation, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::watch;

/// Cheap to clone.
#[derive(Clone, Default)]
pub struct VolumeHolds(Arc<watch::Sender<State>>, super::Pauses);

#[derive(Default)]
struct State {
    /// Why each volume is held, by its name.
    held: BTreeMap<String, String>,
    /// The allocations with host volumes that have got past [`VolumeHolds::admit`].
    admitted: BTreeSet<AllocId>,
    /// By volume, the writer that has started last among those that were removed from the node.
    removed_writers: BTreeMap<String, AllocSnapshot>,
}

impl VolumeHolds {
    pub fn pauses(&self) -> &super::Pauses {
        &self.1
    }

    /// `reason` continues the sentence "Waiting for volume NAME: ".
    pub fn hold(&self, name: &str, reason: &str) {
        self.0.send_modify(|state| drop(state.held.insert(name.to_owned(), reason.to_owned())));
    }

    pub fn release(&self, name: &str) {
        self.0.send_if_modified(|state| state.held.remove(name).is_some());
    }

    pub fn reason(&self, name: &str) -> Option<String> {
        self.0.borrow().held.get(name).cloned()
    }

    /// A short task may start and be removed while a backup reads the volume.
    pub fn last_removed_writer(&self, name: &str) -> Option<AllocSnapshot> {
        self.0.borrow().removed_writers.get(name).cloned()
    }

    /// The allocations that have the volume and have not ended. While it is held, no others are added.
    pub async fn users(&self, allocs: &Allocs, name: &str) -> Vec<AllocId> {
        let admitted = self.0.borrow().admitted.clone();
        let is_user = |AllocSnapshot { alloc, report }: &AllocSnapshot| {
            // Tasks that an earlier agent has started run before their allocation is admitted again.
            let has_started = report.task_states.values().any(|task| task.started_at != Timestamp::NEVER);
            !report.client.is_terminal()
                && (has_started || admitted.contains(&alloc.id))
                && alloc.host_volume_names().any(|volume| volume == name)
        };
        allocs.list().await.iter().filter(|snapshot| is_user(snapshot)).map(|snapshot| snapshot.alloc.id).collect()
    }

    /// Returns when none of the allocation's volumes is held. `report` gets each new reason to wait.
    pub(crate) async fn admit<F: Future<Output = ()>>(&self, alloc: &Allocation, report: impl Fn(String) -> F) {
        let names: Vec<String> = alloc.host_volume_names().collect();
        if names.is_empty() {
            return;
        }
        let mut changes = self.0.subscribe();
        let mut reported = None;
        loop {
            let mut obstacle = None;
            self.0.send_if_modified(|state| {
                obstacle =
                    names.iter().find_map(|name| Some(format!("Waiting for volume {name}: {}", state.held.get(name)?)));
                if obstacle.is_none() {
                    state.admitted.insert(alloc.id);
                }
                false
            });
            let Some(message) = obstacle else { return };
            if reported.as_ref() != Some(&message) {
                report(reported.insert(message).clone()).await;
            }
            // The sender lives as long as `self`.
            let _ = changes.changed().await;
        }
    }

    /// To be called when an allocation is removed from the node.
    pub(crate) fn forget(&self, removed: &AllocSnapshot) {
        let alloc = &removed.alloc;
        let last_start = |one: &AllocSnapshot| one.report.task_states.values().map(|task| task.started_at).max();
        self.1.forget(alloc.id);
        self.0.send_if_modified(|state| {
            state.admitted.remove(&alloc.id);
            let requests = alloc.task_group().into_iter().flat_map(|group| group.host_volumes());
            for name in requests.filter(|request| request.writes()).map(|request| request.source_of(alloc.slot)) {
                if state.removed_writers.get(&name).is_none_or(|known| last_start(known) < last_start(removed)) {
                    state.removed_writers.insert(name, removed.clone());
                }
            }
            false
        });
    }
}
