//! Starts, watches and kills the tasks of an allocation.

use super::{Message, Runner, SUPERVISOR_RETRY, catch_panic, event_emitter, task_of};
use crate::cleanup::gc;
use crate::runner::launch::{LaunchFailure, StartedTask, TaskLaunch, task_inputs};
use crate::state_machine::{Event, TaskEnd};
use crate::{EventMessage, task_files};
use agent_core::node::listeners;
use agent_core::util::api_socket::TaskSocket;
use drivers::{ExitStatus, Outcome, TaskHandle};
use model::{DesiredStatus, Task, TaskExit};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, spawn_blocking};
use tokio::time::sleep;
use usertext::one_line;

const DEFAULT_KILL_TIMEOUT: Duration = Duration::from_secs(5);
const KILL_RETRY_MAX: Duration = Duration::from_secs(30);

impl Runner {
    /// Starts a task in the background: downloading its files may take minutes, and the allocation may be stopped
    /// meanwhile.
    pub(super) fn start(&mut self, task: String) -> Option<Event> {
        let _span = self.task_span(&task).entered();
        let (cancel, canceled) = oneshot::channel();
        self.starting.insert(task.clone(), cancel);
        self.resize_pending.remove(&task);
        let launch = self.task_launch(&task);
        let outbox = self.outbox.clone();
        self.background(async move {
            let emit = |event| {
                let outbox = outbox.clone();
                async move { outbox.send(Message::Event(event)).await }
            };
            let launched = catch_panic(launch.run(canceled, emit)).await;
            Message::Launched {
                task,
                launched: launched.map_err(|panic| LaunchFailure::Unknown(panic.to_string())).flatten(),
            }
        });
        None
    }

    fn task_launch(&self, task: &str) -> TaskLaunch {
        TaskLaunch {
            context: Arc::clone(&self.context),
            alloc: self.machine.alloc().clone(),
            task: task.to_owned(),
            network: self.network.clone(),
        }
    }

    /// Applies changed resource limits. A task whose limits cannot change while it runs is restarted.
    pub(super) fn resize(&mut self, task: String) -> Option<Event> {
        let Some(handle) = self.handles.get(&task).filter(|_| self.has_network).cloned() else {
            self.resize_pending.insert(task);
            return None;
        };
        let _span = self.task_span(&task).entered();
        let (launch, outbox) = (self.task_launch(&task), self.outbox.clone());
        self.spawn(async move {
            let event = match launch.resize(&handle).await {
                Ok(false) => return,
                Ok(true) => {
                    let message = "Task resource limits updated in place".to_owned();
                    Event::Notice { task, kind: "Resized", message }
                }
                Err(error) => Event::RestartTask { task, reason: one_line(&error) },
            };
            outbox.send(Message::Event(event)).await;
        });
        None
    }

    pub(super) async fn on_launched(&mut self, task: String, launched: Result<StartedTask, LaunchFailure>) {
        self.starting.remove(&task);
        match launched {
            Ok(started) => self.on_started(task, started).await,
            Err(LaunchFailure::Unknown(reason)) => {
                tracing::warn!(
                    task,
                    error = reason,
                    "failed to confirm that the task started; checking with its supervisor"
                );
                self.find_later(&task);
                self.apply(Event::Unresponsive { task }).await;
            }
            Err(LaunchFailure::Canceled) => {
                self.kill_pending.remove(&task);
                let end = TaskEnd::failure("the task was stopped before it started");
                self.apply(Event::Ended { task, end }).await;
            }
            Err(LaunchFailure::NotReady { reason, fatal }) => {
                self.kill_pending.remove(&task);
                self.apply(Event::NotReady { task, reason, fatal }).await;
            }
            Err(LaunchFailure::NotStarted { reason, fatal }) => {
                self.kill_pending.remove(&task);
                let (reason, fatal) = match self.disk_full_message().await {
                    Some(full) => (format!("{full} ({reason})"), false),
                    None => (reason, fatal),
                };
                self.apply(Event::StartFailed { task, reason, fatal }).await;
            }
        }
    }

    async fn on_started(&mut self, task: String, StartedTask { handle, api_socket }: StartedTask) {
        self.watch(&task, handle, Some(api_socket));
        self.apply(Event::Started { task: task.clone() }).await;
        let resize_pending = self.resize_pending.remove(&task);
        if self.kill_pending.remove(&task) {
            self.kill(task);
        } else if resize_pending {
            self.resize(task);
        }
    }

    /// Begins everything that lasts as long as the task, and waits for its end. Without an `api_socket`, an earlier
    /// agent has started the task.
    pub(super) fn watch(&mut self, task: &str, handle: TaskHandle, api_socket: Option<TaskSocket>) {
        let _span = self.task_span(task).entered();
        self.handles.insert(task.to_owned(), handle.clone());
        self.watch_files(task, handle.clone());
        self.serve_api_socket(task, api_socket);
        self.monitor_csi_plugin(task);
        self.attach_container(task, handle.clone());
        let (task, mesh, id) = (task.to_owned(), self.context.service_mesh.clone(), self.machine.alloc().id);
        self.background(async move {
            let end = wait_for_exit(&handle).await;
            mesh.on_task_ended(id, &task);
            Message::Ended { task, end }
        });
    }

    /// Keeps the task's tokens and templates up to date. Adopted tasks wait for the network first, because the
    /// allocation's address is part of what templates are rendered with.
    pub(super) fn watch_files(&mut self, task: &str, handle: TaskHandle) {
        if !self.has_network {
            return;
        }
        let changes = |task: &&Task| !task.templates.is_empty() || task.has_tokens();
        let Some(found) = task_of(self.machine.alloc(), task).filter(changes) else { return };
        let (inputs, sources) =
            (task_inputs(&self.context, self.machine.alloc(), found, &self.network), self.context.sources.clone());
        let (outbox, fraction, name) = (self.outbox.clone(), self.jitter.fraction(), task.to_owned());
        let watching = self.spawn(async move {
            let emit = |(kind, message)| {
                let (outbox, task) = (outbox.clone(), name.clone());
                async move { outbox.send(Message::Event(Event::Notice { task, kind, message })).await }
            };
            let event = match catch_panic(task_files::watch(inputs, sources, handle, fraction, emit)).await {
                Ok(reason) => Event::RestartTask { task: name, reason },
                Err(panic) => Event::Notice { task: name, kind: "Template", message: panic.to_string() },
            };
            outbox.send(Message::Event(event)).await;
        });
        self.abort_at_end(task, watching);
    }

    /// Lets the task use the API through its socket.
    fn serve_api_socket(&mut self, task: &str, api_socket: Option<TaskSocket>) {
        match api_socket.map_or_else(|| TaskSocket::open(&self.directories(task).secrets), Ok) {
            Ok(api_socket) => {
                let serving = self.spawn(self.context.task_api.clone().accept_loop(api_socket));
                self.abort_at_end(task, serving);
            }
            Err(error) => tracing::warn!(error = one_line(&error), "failed to open the task's API socket"),
        }
    }

    /// Probes a task that is a CSI plugin. If it stops answering, it is restarted.
    fn monitor_csi_plugin(&mut self, task: &str) {
        let found = task_of(self.machine.alloc(), task);
        let Some((service, driver)) = found.and_then(|task| Some((task.csi.clone()?, task.driver.clone()))) else {
            return;
        };
        let (csi, outbox, name) = (self.context.csi.clone(), self.outbox.clone(), task.to_owned());
        let serving = self.spawn(async move {
            let emit = event_emitter(&outbox, vec![name.clone()]);
            let reason = csi.monitor_plugin(service, &driver, emit).await;
            outbox.send(Message::Event(Event::RestartTask { task: name, reason })).await;
        });
        self.abort_at_end(task, serving);
    }

    /// Kills a running task. One that is being started or searched for is killed as soon as it is found.
    pub(super) fn kill(&mut self, task: String) -> Option<Event> {
        let Some(handle) = self.handles.get(&task).cloned() else {
            // Cancels the start as far as that is still possible.
            if self.starting.remove(&task).is_some()
                || self.unresponsive.contains(&task)
                || self.kill_pending.contains(&task)
            {
                self.kill_pending.insert(task);
                return None;
            }
            return Some(Event::Ended { task, end: TaskEnd::failure("the task was not running") });
        };
        let spec = task_of(self.machine.alloc(), &task);
        let (signal, timeout) = kill_policy(spec, self.context.kill_timeout_max);
        let has_kill_signal = spec.is_some_and(|task| task.kill_signal.is_some());
        // The task that waits for its end reports the exit.
        let _span = self.task_span(&task).entered();
        let killing = self.spawn(async move {
            // SIGTERM lets PostgreSQL wait for its clients, and nginx drop them, so their images name other signals.
            let image_signal = if has_kill_signal { None } else { handle.stop_signal().await };
            send_kill(handle, image_signal.unwrap_or(signal), timeout).await;
        });
        self.abort_at_end(&task, killing);
        None
    }

    /// Handles a task's end. The supervisor keeps the exit status until the agent has persisted it.
    pub(super) async fn on_ended(&mut self, task: String, end: TaskEnd) {
        let handle = self.handles.remove(&task);
        // Pending kill requests must not reach the task's successor.
        self.kill_pending.remove(&task);
        let directory = self.context.data_dir.alloc(self.machine.alloc().id);
        // In the background, as for all files here: on a disk that hangs, it would hold up a thread of the runtime.
        let _ = spawn_blocking(move || gc::record_end_time(&directory)).await;
        self.meters.remove(&task);
        self.task_work.remove(&task).iter().flatten().for_each(AbortHandle::abort);
        let has_failed = !end.success && self.machine.alloc().desired == DesiredStatus::Run;
        if has_failed && let Some((kind, message)) = self.likely_cause().await {
            self.apply(Event::Notice { task: task.clone(), kind, message }).await;
        }
        let event = Event::Ended { task: task.clone(), end };
        self.apply_and_remove_supervisor(event, &task, handle).await;
    }

    /// Applies an event and removes the ended supervisor's files before performing what follows, which may
    /// start the task again in the same directory.
    pub(super) async fn apply_and_remove_supervisor(&mut self, event: Event, task: &str, ended: Option<TaskHandle>) {
        let actions = self.feed(event);
        self.publish().await;
        if let Some(ended) = ended {
            self.remove_supervisor(task, ended).await;
        }
        self.perform_all(actions).await;
    }

    async fn remove_supervisor(&mut self, task: &str, handle: TaskHandle) {
        self.wait_until_persisted().await;
        if let Err(error) = handle.forget().await {
            tracing::warn!(task, error = one_line(&error), "failed to remove the exited task's supervisor");
        }
    }

    async fn disk_full_message(&self) -> Option<String> {
        let root = self.context.data_dir.root().to_owned();
        let text = format!(
            "the disk of {} on the node is full; free space there, or stop the task that fills it",
            root.display()
        );
        let is_full = spawn_blocking(move || gc::is_disk_full(&root)).await;
        is_full.unwrap_or(false).then_some(text)
    }

    /// A condition of the node that may explain a task's failure: a full disk or a port in use.
    async fn likely_cause(&self) -> Option<EventMessage> {
        let taken = || listeners::port_conflict(self.machine.alloc(), self.context.node().address);
        let full = self.disk_full_message().await.map(|text| ("Disk Full", text));
        full.or_else(|| self.handles.is_empty().then(taken).flatten().map(|text| ("Port In Use", text)))
    }
}

/// Kill signal and timeout of a task: its own settings or the driver's defaults, bounded by the node's
/// limit.
fn kill_policy(task: Option<&Task>, timeout_max: Duration) -> (String, Duration) {
    let Some(task) = task else { return ("SIGINT".to_owned(), DEFAULT_KILL_TIMEOUT) };
    let custom = if matches!(task.driver.name(), "docker" | "podman") { "SIGTERM" } else { "SIGINT" };
    let signal = task.kill_signal.clone().unwrap_or_else(|| custom.to_owned());
    (signal, task.kill_timeout.min(timeout_max))
}

/// Sends the kill request, retrying until the supervisor has received it: otherwise the task would run
/// forever.
async fn send_kill(handle: TaskHandle, signal: String, timeout: Duration) {
    let mut pause = SUPERVISOR_RETRY;
    while let Err(error) = handle.request_kill(&signal, timeout).await {
        tracing::warn!(error = one_line(&error), "failed to signal the task; will retry");
        sleep(pause).await;
        pause = (2 * pause).min(KILL_RETRY_MAX);
    }
}

/// Waits for the task's end, retrying while its supervisor does not answer.
async fn wait_for_exit(handle: &TaskHandle) -> TaskEnd {
    loop {
        match handle.wait().await {
            Ok(status) => {
                return TaskEnd { description: status.to_string(), success: status.success(), exit: exit_of(&status) };
            }
            Err(error) => {
                tracing::warn!(error = one_line(&error), "failed to wait for the task; will retry")
            }
        }
        sleep(SUPERVISOR_RETRY).await;
    }
}

fn exit_of(status: &ExitStatus) -> TaskExit {
    let signal = if let Outcome::Signaled(signal) = status.outcome { signal } else { 0 };
    TaskExit { code: status.exit_code(), signal, out_of_memory: status.oom_killed }
}
