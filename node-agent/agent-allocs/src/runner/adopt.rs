//! Finds the tasks that an earlier run of the agent has left, and continues them.

use super::{Message, Report, Runner, SUPERVISOR_RETRY};
use crate::state_machine::{Event, Expected, TaskEnd};
use agent_core::util::clock::now;
use drivers::{HandleError, Outcome, Phase, TaskHandle};
use model::{TaskGroup, Timestamp};
use std::future::pending;
use std::path::Path;
use tokio::sync::oneshot;
use tokio::time::sleep;
use usertext::one_line;

/// A task that has a supervisor.
pub struct FoundTask {
    handle: TaskHandle,
    started_at: Timestamp,
    /// The task did not end by itself, as far as is known: the machine may have taken it down.
    lost: bool,
}

impl Runner {
    /// Finds the tasks of an earlier run of the agent, before anything new is started.
    pub(super) async fn find_tasks(&mut self) {
        for (task, expected) in self.machine.tasks_to_find() {
            let recorded_end = (expected == Expected::MaybeRunning).then(|| self.machine.last_end(&task));
            let found = find(&self.directories(&task).control, recorded_end).await;
            self.on_found(task, expected, found).await;
        }
    }

    /// Reports what became of those tasks, and drops `restore_guard` once the report is on disk.
    pub(super) async fn report_restored(&mut self) {
        let (Some(restore_guard), Some((update, local_state))) = (self.restore_guard.take(), self.reported.clone())
        else {
            return;
        };
        let (stored, when_stored) = oneshot::channel();
        // The manager only goes away when the agent ends.
        let _ = self.reports.send(Report { update, local_state, stored }).await;
        self.spawn(async move {
            // If the report could not be written, the next start of the agent has to find out again.
            if when_stored.await.is_err() {
                pending::<()>().await;
            }
            drop(restore_guard);
        });
    }

    /// Handles the search for a task of an earlier run. A task has ended only if it does not exist or its
    /// supervisor recorded the end; a supervisor that does not answer is asked again.
    pub(super) async fn on_found(
        &mut self,
        task: String,
        expected: Expected,
        found: Result<Option<FoundTask>, HandleError>,
    ) {
        self.unresponsive.remove(&task);
        match found {
            Ok(Some(found)) => self.adopt(task, found).await,
            Ok(None) if expected == Expected::MaybeRunning => {}
            Ok(None) if self.context.rebooted.is_some() => self.apply(Event::LostInReboot { task }).await,
            Ok(None) => self.on_ended(task, TaskEnd::failure("the task exited while the agent was down")).await,
            Err(error) => {
                tracing::warn!(task, error = one_line(&error), "failed to reach the task's supervisor; will retry");
                self.find_later(&task);
                self.apply(Event::Unresponsive { task }).await;
            }
        }
    }

    async fn adopt(&mut self, task: String, found: FoundTask) {
        if found.lost && self.context.rebooted.is_some() {
            let event = Event::LostInReboot { task: task.clone() };
            return self.apply_and_remove_supervisor(event, &task, Some(found.handle)).await;
        }
        tracing::info!(task, "adopted task");
        self.watch(&task, found.handle.clone(), None);
        self.restart_if_netns_replaced(&task, found.handle);
        let kill_pending = self.kill_pending.remove(&task);
        self.apply(Event::Adopted { task: task.clone(), started_at: found.started_at }).await;
        if kill_pending {
            self.kill(task);
        } else if self.machine.alloc().task_group().is_some_and(TaskGroup::resizes) {
            // The previous agent may have ended before it applied changed limits.
            self.resize(task);
        }
    }

    /// Asks a supervisor again that did not answer.
    pub(super) fn find_later(&mut self, task: &str) {
        let _span = self.task_span(task).entered();
        self.unresponsive.insert(task.to_owned());
        let (task, control) = (task.to_owned(), self.directories(task).control);
        self.background(async move {
            sleep(SUPERVISOR_RETRY).await;
            let found = find(&control, None).await;
            Message::Found { task, found }
        });
    }
}

/// Finds the task of a control directory, running or ended. `None` if nothing was ever started there,
/// or if the end was already recorded at `recorded_end` and only cleaning up is left.
async fn find(control: &Path, recorded_end: Option<Timestamp>) -> Result<Option<FoundTask>, HandleError> {
    let Some(handle) = TaskHandle::adopt(control).await? else { return Ok(None) };
    let mut lost = false;
    let started_at = match handle.status().await?.phase {
        Phase::Exited(status) if recorded_end.is_some_and(|recorded_end| recorded_end.0 >= status.finished_at_ns) => {
            return handle.forget().await.map(|()| None);
        }
        // The task never ran, so there is no end to count against it: it has yet to be started.
        Phase::Exited(status) if recorded_end.is_some() && matches!(status.outcome, Outcome::NotStarted(_)) => {
            return handle.forget().await.map(|()| None);
        }
        Phase::Running { started_at_ns, .. } => Timestamp(started_at_ns),
        Phase::Exited(status) => {
            lost = status.interrupted || matches!(status.outcome, Outcome::Lost(_) | Outcome::NotStarted(_));
            Timestamp(status.started_at_ns)
        }
        Phase::Starting => now(),
    };
    Ok(Some(FoundTask { handle, started_at, lost }))
}
