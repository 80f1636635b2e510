//! The background work that lasts as long as a task's process: waiting for its exit, following its templates, and
//! serving its API socket.

use super::background::{Message, catch_panic};
use super::launch::task_inputs;
use super::{NetworkState, Runner, SUPERVISOR_RETRY, task_of};
use crate::state_machine::{Event, TaskEnd};
use crate::task_files::{self, WatchEvent};
use agent_core::util::api_socket::TaskSocket;
use drivers::{ExitStatus, ProcessOutcome, TaskHandle};
use model::TaskExit;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;
use usertext::one_line;

/// How the runner came by a task.
pub enum TaskOrigin {
    /// The runner has launched it, and opened its API socket beforehand.
    Launched(TaskSocket),
    /// The runner has found its supervisor. The API socket has to be opened anew.
    Adopted,
}

impl Runner {
    pub(super) fn watch_task(&mut self, task: &str, handle: TaskHandle, origin: TaskOrigin) {
        let _span = self.task_span(task).entered();
        self.handles.insert(task.to_owned(), handle.clone());
        self.watch_files(task, handle.clone());
        self.observe_task(task, handle.clone());
        self.serve_api_socket(task, origin);
        self.monitor_csi_plugin(task);
        self.connect_host_network_task(task, handle.clone());
        self.watch_for_exit(task, handle);
    }

    /// Keeps the task's tokens and templates up to date, and restarts or reloads the task when a change calls for that.
    pub(super) fn watch_files(&mut self, task: &str, handle: TaskHandle) {
        // Templates can contain the allocation's address. For an adopted task this is called again after the setup.
        if self.network_state != NetworkState::Ready {
            return;
        }
        let Some(job_task) = task_of(self.machine.alloc(), task) else { return };
        if job_task.templates.is_empty() && !job_task.has_tokens() {
            return;
        }

        let inputs = task_inputs(&self.context, self.machine.alloc(), job_task, &self.network);
        let sources = self.context.sources.clone();
        let jitter = self.jitter.fraction();
        let name = task.to_owned();
        let write_history = self.outbox.history_writer(vec![name.clone()]);
        let outbox = self.outbox.clone();
        let (turns_tx, turns) = mpsc::unbounded_channel();
        self.reload_turns.insert(name.clone(), turns_tx);
        let work = self.spawn(async move {
            // The watch goes on while a restart waits for its turn, because tokens and leases still have to be renewed.
            let (events_tx, mut events) = mpsc::unbounded_channel();
            let watch =
                catch_panic(task_files::watch(inputs, sources, handle, jitter, write_history, events_tx, turns));
            let forward = async {
                while let Some(event) = events.recv().await {
                    let task = name.clone();
                    let event = match event {
                        WatchEvent::RestartWanted(restart) => Event::RestartWanted { task, restart },
                        WatchEvent::Reloaded => Event::Reloaded { task },
                    };
                    outbox.send_event(event).await;
                }
            };
            if let (Err(panic), ()) = tokio::join!(watch, forward) {
                tracing::error!(error = %panic, "stopped updating the task's templates and tokens");
                outbox.send_event(Event::Notice { task: name, kind: "Template", message: panic.to_string() }).await;
            }
        });
        self.abort_when_task_ends(task, work);
    }

    /// Lets the watch of the task's files perform its reloads. Without a watch, there are none.
    pub(super) fn reload_task(&mut self, task: String) {
        let is_watched = self.reload_turns.get(&task).is_some_and(|turns| turns.send(()).is_ok());
        if !is_watched {
            self.send_after(Duration::ZERO, Event::Reloaded { task });
        }
    }

    /// Lets the task use the API through the socket in its secrets directory.
    fn serve_api_socket(&mut self, task: &str, origin: TaskOrigin) {
        let socket = match origin {
            TaskOrigin::Launched(socket) => socket,
            TaskOrigin::Adopted => match TaskSocket::open(&self.task_directories(task).secrets) {
                Ok(socket) => socket,
                Err(error) => {
                    tracing::warn!(error = one_line(&error), "failed to open the task's API socket");
                    return;
                }
            },
        };
        let work = self.spawn(self.context.task_api.clone().accept_loop(socket));
        self.abort_when_task_ends(task, work);
    }

    /// Probes a task that is a CSI plugin, and restarts it if it stops answering.
    fn monitor_csi_plugin(&mut self, task: &str) {
        let Some(job_task) = task_of(self.machine.alloc(), task) else { return };
        let Some(plugin) = job_task.csi.clone() else { return };
        let driver = job_task.driver.clone();
        let csi = self.context.csi.clone();
        let name = task.to_owned();
        let write_history = self.outbox.history_writer(vec![name.clone()]);
        let work = self.spawn_with_result(async move {
            let reason = csi.monitor_plugin(plugin, &driver, write_history).await;
            Message::Event(Event::RestartTask { task: name, reason })
        });
        self.abort_when_task_ends(task, work);
    }

    /// This is the only work that reports the exit of a watched task, even if the runner has killed it.
    fn watch_for_exit(&mut self, task: &str, handle: TaskHandle) {
        let task = task.to_owned();
        let mesh = Arc::clone(&self.context.service_mesh);
        let alloc_id = self.machine.alloc().id;
        self.spawn_with_result(async move {
            let end = wait_for_exit(&handle).await;
            mesh.on_task_ended(alloc_id, &task);
            Message::Ended { task, end }
        });
    }
}

/// Waits for the task's exit. A supervisor that does not answer says nothing about the task, so it is asked again.
async fn wait_for_exit(handle: &TaskHandle) -> TaskEnd {
    loop {
        match handle.wait().await {
            Ok(status) => return task_end(&status),
            Err(error) => tracing::warn!(error = one_line(&error), "failed to wait for the task; will retry"),
        }
        sleep(SUPERVISOR_RETRY).await;
    }
}

fn task_end(status: &ExitStatus) -> TaskEnd {
    let signal = match status.outcome {
        ProcessOutcome::Signaled(signal) => signal,
        _ => 0,
    };
    TaskEnd {
        description: status.to_string(),
        success: status.success(),
        exit: TaskExit { code: status.exit_code(), signal, out_of_memory: status.oom_killed },
    }
}
