//! Starts a task in the background and handles the result. Also applies changed resource limits to a running task.

use super::background::{Message, catch_panic};
use super::launch::{LaunchFailure, ResizeOutcome, StartedTask, TaskLaunch};
use super::watch::TaskOrigin;
use super::{NetworkState, Runner};
use crate::state_machine::{Event, Severity, TaskEnd};
use std::sync::Arc;
use tokio::sync::oneshot;
use usertext::one_line;

impl Runner {
    /// Starts a task. Downloading its files may take minutes, and the allocation may be stopped meanwhile, so the
    /// launch runs in the background and can be canceled.
    pub(super) fn start_task(&mut self, task: String) {
        let _span = self.task_span(&task).entered();
        let (cancel, canceled) = oneshot::channel();
        self.starting.insert(task.clone(), cancel);
        // The launch uses the current limits.
        self.resize_pending.remove(&task);

        let launch = self.task_launch(&task);
        self.spawn_with_result(async move {
            let result = match catch_panic(launch.run(canceled)).await {
                Ok(result) => result,
                // The supervisor may have been started before the panic.
                Err(panic) => Err(LaunchFailure::Unconfirmed(panic.to_string())),
            };
            Message::Launched { task, result }
        });
    }

    pub(super) async fn on_launched(&mut self, task: String, result: Result<StartedTask, LaunchFailure>) {
        self.starting.remove(&task);
        match result {
            Ok(started) => self.on_task_started(task, started).await,
            Err(failure) => self.on_launch_failed(task, failure).await,
        }
    }

    async fn on_task_started(&mut self, task: String, started: StartedTask) {
        self.watch_task(&task, started.handle, TaskOrigin::Launched(started.api_socket));
        self.apply(Event::Started { task: task.clone() }).await;

        // Catch up on what was asked for during the launch. A task that is killed needs no new limits.
        let is_resize_pending = self.resize_pending.remove(&task);
        if self.kill_pending.remove(&task) {
            self.kill_task(&task);
        } else if is_resize_pending {
            self.resize_task(task);
        }
    }

    async fn on_launch_failed(&mut self, task: String, failure: LaunchFailure) {
        // A pending kill is settled unless a process may exist.
        if !matches!(failure, LaunchFailure::Unconfirmed(_)) {
            self.kill_pending.remove(&task);
        }

        let event = match failure {
            LaunchFailure::Unconfirmed(error) => {
                tracing::warn!(task, error, "failed to confirm that the task started; checking with its supervisor");
                self.search_again_later(&task);
                Event::Unresponsive { task }
            }
            LaunchFailure::Canceled => {
                Event::Ended { task, end: TaskEnd::failure("the task was stopped before it started") }
            }
            LaunchFailure::NodeNotReady { reason, severity } => Event::NodeNotReady { task, reason, severity },
            LaunchFailure::NotStarted { reason, severity } => match self.disk_full_message().await {
                // A full disk makes any step fail in a misleading way, and it may be cleared up.
                Some(disk_full) => Event::StartFailed {
                    task,
                    reason: format!("{disk_full} ({reason})"),
                    severity: Severity::Recoverable,
                },
                None => Event::StartFailed { task, reason, severity },
            },
        };
        self.apply(event).await;
    }

    /// Applies changed resource limits. A task whose limits cannot change while it runs is restarted.
    pub(super) fn resize_task(&mut self, task: String) {
        // The limits come from the task's specification, which depends on the network.
        let handle = match self.handles.get(&task) {
            Some(handle) if self.network_state == NetworkState::Ready => handle.clone(),
            _ => {
                self.resize_pending.insert(task);
                return;
            }
        };

        let _span = self.task_span(&task).entered();
        let launch = self.task_launch(&task);
        self.spawn(async move {
            let event = match launch.resize(&handle).await {
                ResizeOutcome::Unchanged => return,
                ResizeOutcome::Applied => {
                    Event::Notice { task, kind: "Resized", message: "Task resource limits updated in place".to_owned() }
                }
                ResizeOutcome::NeedsRestart(error) => Event::RestartTask { task, reason: one_line(&error) },
            };
            launch.outbox.send_event(event).await;
        });
    }

    fn task_launch(&self, task: &str) -> TaskLaunch {
        let started_at = self.machine.report().task_states.get(task).map(|state| state.started_at);
        TaskLaunch {
            is_restart: started_at.is_some_and(|time| time != model::Timestamp::NEVER),
            context: Arc::clone(&self.context),
            alloc: self.machine.alloc().clone(),
            task: task.to_owned(),
            network: self.network.clone(),
            container_address: self.machine.container_address(task),
            outbox: self.outbox.clone(),
        }
    }
}
