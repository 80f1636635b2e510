//! Stores the runners' reports and publishes them for the servers. Also reports on allocations that have no runner.

use super::{Manager, with_store};
use crate::runner::Report;
use agent_core::util::clock::now;
use model::{AllocUpdate, Allocation, ByName, ClientStatus, DesiredStatus, TaskPhase, TaskState};
use std::path::Path;
use std::sync::Arc;
use tokio::time::Instant;
use usertext::one_line;

impl Manager {
    pub(super) async fn on_reports(&mut self, reports: Vec<Report>) {
        self.busy_at = Some(Instant::now());

        // The servers get the reports even if they cannot be stored, so that a full disk does not hide what tasks do.
        let updates: Vec<Arc<AllocUpdate>> = reports.iter().map(|report| Arc::clone(&report.update)).collect();
        self.store_reports(reports).await;

        let mut to_forget = Vec::new();
        for update in updates {
            let id = update.alloc_id;
            let Some(entry) = self.entries.get_mut(&id) else { continue };
            entry.ended = update.client.is_terminal();
            entry.report = update;
            if entry.ended {
                self.context.log_shipper.finish(id);
                // Other allocations stay in the table until the servers have recorded their end.
                if entry.unlisted {
                    to_forget.push(id);
                }
            }
        }
        self.forget(&to_forget).await;
    }

    /// Stores the reports in one transaction, and tells their runners how that went.
    async fn store_reports(&self, reports: Vec<Report>) {
        let mut states = Vec::with_capacity(reports.len());
        let mut receipts = Vec::with_capacity(reports.len());
        for report in reports {
            states.push((report.update, report.local_state));
            receipts.push(report.stored);
        }

        if let Err(error) = with_store(&self.store, move |store| store.save_reports(&states)).await {
            tracing::error!(
                error = one_line(&error),
                "failed to persist allocation reports; an agent restart would repeat their events"
            );
            // Dropping the receipts tells the runners of the failure.
            return;
        }
        for receipt in receipts {
            // This fails if the runner does not wait for this report, which is the usual case.
            let _ = receipt.send(());
        }
    }

    pub(super) fn publish_reports(&self) {
        let known = self.entries.iter().map(|(id, entry)| (*id, Arc::clone(&entry.report)));

        // An allocation that could not be stored has no entry, but its users should learn why it does not start.
        let data_dir = self.context.data_dir.root();
        let unstored = self.unstored_push.as_deref().unwrap_or_default().iter();
        let waiting = unstored
            .filter(|alloc| alloc.desired == DesiredStatus::Run && !self.entries.contains_key(&alloc.id))
            .map(|alloc| (alloc.id, Arc::new(unstored_alloc_report(alloc, data_dir))));

        self.published.send_replace(Arc::new(known.chain(waiting).collect()));
    }
}

/// The report for an allocation that the servers want stopped, but that this node does not have.
pub fn unknown_alloc_report(alloc: &Allocation) -> AllocUpdate {
    let dead = TaskState { phase: TaskPhase::Dead, finished_at: now(), ..TaskState::default() };
    let description = "the allocation is no longer on its node".to_owned();
    report_without_runner(alloc, ClientStatus::Complete, description, &dead)
}

/// The report for an allocation that has not started because it could not be stored.
fn unstored_alloc_report(alloc: &Allocation, data_dir: &Path) -> AllocUpdate {
    let description = format!(
        "the node failed to persist the allocation in {}; free space on that disk, or check the agent's log",
        data_dir.display()
    );
    report_without_runner(alloc, ClientStatus::Pending, description, &TaskState::default())
}

/// A report in which all tasks have the same state.
fn report_without_runner(
    alloc: &Allocation,
    status: ClientStatus,
    description: String,
    task_state: &TaskState,
) -> AllocUpdate {
    let tasks = alloc.task_group().into_iter().flat_map(|group| &group.tasks);
    AllocUpdate {
        alloc_id: alloc.id,
        client: status,
        client_description: description,
        task_states: tasks.map(|task| (task.name.clone(), task_state.clone())).collect(),
        address: None,
        checks: ByName::default(),
    }
}
