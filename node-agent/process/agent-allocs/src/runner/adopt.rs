//! Finds the tasks that an earlier run of the agent has left, and continues them.
//!
//! A task's supervisor outlives the agent, and keeps the task's exit status in a control directory. That directory
//! tells what has become of the task, even where the state file is behind.

use super::background::Message;
use super::watch::TaskOrigin;
use super::{Runner, SUPERVISOR_RETRY};
use crate::state_machine::{Event, Expected, TaskEnd};
use agent_core::util::clock::now;
use drivers::{ExitStatus, HandleError, Phase, ProcessOutcome, TaskHandle};
use model::{TaskGroup, Timestamp};
use std::future::pending;
use std::path::Path;
use tokio::time::sleep;
use usertext::one_line;

/// What a task's control directory says about it.
pub enum SearchResult {
    /// The task is starting or running, or it has exited by itself. Watching it reports the exit in every case.
    Found(FoundTask),
    /// The task has ended, but not by itself. A shutdown of the machine may have taken it down.
    Interrupted(FoundTask),
    /// Nothing was started there, or nothing that still has to be reported.
    Absent,
}

pub struct FoundTask {
    handle: TaskHandle,
    started_at: Timestamp,
}

/// What the agent's own records say about the task that is searched for.
#[derive(Clone, Copy)]
enum Recorded {
    /// The task runs, so any exit is news.
    Running,
    /// The task does not run. Exits up to this time have been handled.
    NotRunning { finished_at: Timestamp },
}

impl Runner {
    /// Searches for all tasks that may have a process. For a new allocation, it finds none.
    pub(super) async fn adopt_tasks(&mut self) {
        for (task, expected) in self.machine.tasks_to_find() {
            let recorded = match expected {
                Expected::Running => Recorded::Running,
                Expected::MaybeRunning => Recorded::NotRunning { finished_at: self.machine.finished_at(&task) },
            };
            let result = search(&self.task_directories(&task).control, recorded).await;
            self.on_searched(task, expected, result).await;
        }
    }

    /// After a reboot, drops the restore guard as soon as it is on disk what has become of the tasks.
    pub(super) async fn release_restore_guard(&mut self) {
        let Some(guard) = self.restore_guard.take() else { return };
        let receipt = self.reporter.send_latest().await;
        self.spawn(async move {
            let is_stored = match receipt {
                Some(receipt) => receipt.await.is_ok(),
                None => false,
            };
            if !is_stored {
                // Keeping the guard keeps the old boot ID on disk, so the next run of the agent sees the reboot, too.
                tracing::warn!(
                    "failed to store which tasks the reboot has ended; the next agent start will check again"
                );
                pending::<()>().await;
            }
            drop(guard);
        });
    }

    /// Handles the result of a search. A task counts as ended only on evidence: a supervisor that merely does not
    /// answer is asked again.
    pub(super) async fn on_searched(
        &mut self,
        task: String,
        expected: Expected,
        result: Result<SearchResult, HandleError>,
    ) {
        self.unresponsive.remove(&task);
        let has_rebooted = self.context.rebooted.is_some();
        match result {
            Ok(SearchResult::Interrupted(found)) if has_rebooted => {
                let event = Event::LostInReboot { task: task.clone() };
                self.apply_and_remove_supervisor(event, &task, Some(found.handle)).await;
            }
            // Without a reboot to explain it, an interruption is an exit like any other.
            Ok(SearchResult::Found(found) | SearchResult::Interrupted(found)) => self.adopt(task, found).await,
            Ok(SearchResult::Absent) => match expected {
                // The state machine starts the task when its turn comes.
                Expected::MaybeRunning => {}
                Expected::Running if has_rebooted => self.apply(Event::LostInReboot { task }).await,
                Expected::Running => {
                    self.on_task_ended(task, TaskEnd::failure("the task exited while the agent was down")).await;
                }
            },
            Err(error) => {
                tracing::warn!(task, error = one_line(&error), "failed to reach the task's supervisor; will retry");
                self.search_again_later(&task);
                self.apply(Event::Unresponsive { task }).await;
            }
        }
    }

    async fn adopt(&mut self, task: String, found: FoundTask) {
        tracing::info!(task, "adopted task");
        self.watch_task(&task, found.handle.clone(), TaskOrigin::Adopted);
        self.restart_if_netns_replaced(&task, found.handle);

        let is_kill_pending = self.kill_pending.remove(&task);
        self.apply(Event::Adopted { task: task.clone(), started_at: found.started_at }).await;

        // Catch up on what could not be done while the task had no handle.
        if is_kill_pending {
            self.kill_task(&task);
        } else if self.machine.alloc().task_group().is_some_and(TaskGroup::resizes) {
            // The earlier run of the agent may have ended before it applied changed limits.
            self.resize_task(task);
        }
    }

    /// Marks a task as unresponsive, and asks its supervisor again after a pause.
    pub(super) fn search_again_later(&mut self, task: &str) {
        let _span = self.task_span(task).entered();
        self.unresponsive.insert(task.to_owned());
        let control = self.task_directories(task).control;
        let task = task.to_owned();
        self.spawn_with_result(async move {
            sleep(SUPERVISOR_RETRY).await;
            let result = search(&control, Recorded::Running).await;
            Message::Searched { task, result }
        });
    }
}

/// Examines a task's control directory, and removes it if it holds nothing new.
async fn search(control: &Path, recorded: Recorded) -> Result<SearchResult, HandleError> {
    let Some(handle) = TaskHandle::adopt(control).await? else { return Ok(SearchResult::Absent) };
    let state = handle.status().await?;
    match state.phase {
        Phase::Starting => Ok(SearchResult::Found(FoundTask { handle, started_at: now() })),
        Phase::Running { started_at_ns, .. } => {
            Ok(SearchResult::Found(FoundTask { handle, started_at: Timestamp(started_at_ns) }))
        }
        Phase::Exited(status) if is_leftover(&status, recorded) => {
            handle.forget().await?;
            Ok(SearchResult::Absent)
        }
        Phase::Exited(status) => {
            let found = FoundTask { handle, started_at: Timestamp(status.started_at_ns) };
            if status.interrupted || matches!(status.outcome, ProcessOutcome::Lost(_) | ProcessOutcome::NotStarted(_)) {
                Ok(SearchResult::Interrupted(found))
            } else {
                Ok(SearchResult::Found(found))
            }
        }
    }
}

/// Whether an exit status only has to be cleaned up, and must not count against the task.
fn is_leftover(status: &ExitStatus, recorded: Recorded) -> bool {
    let Recorded::NotRunning { finished_at } = recorded else { return false };
    // The earlier run of the agent stored the exit, but died before it removed the supervisor.
    let was_handled = finished_at.0 >= status.finished_at_ns;
    // The task never ran, so it has yet to be started.
    let never_ran = matches!(status.outcome, ProcessOutcome::NotStarted(_));
    was_handled || never_ran
}
