//! Kills tasks, and cleans up after a task's process has ended. The order of the kills and their `shutdown_delay` are
//! decided in `state_machine/kill.rs` and `state_machine/termination.rs`.

use super::{Runner, SUPERVISOR_RETRY, pre_stop, task_of};
use crate::EventMessage;
use crate::cleanup::gc;
use crate::state_machine::{Event, TaskEnd};
use agent_core::node::listeners;
use drivers::TaskHandle;
use model::{DesiredStatus, Task};
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use usertext::one_line;

/// The time between the kill signal and SIGKILL for a task that is no longer in the job.
const DEFAULT_KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest pause between attempts to deliver a kill request.
const KILL_RETRY_MAX: Duration = Duration::from_secs(30);

/// How far an attempt to kill a task has got.
pub enum KillProgress {
    /// The request is on its way to the supervisor. The task's exit arrives as a message.
    Requested,
    /// The task is being launched or searched for. It is killed as soon as it has a handle.
    Deferred,
    /// The task has no process, so no exit will be reported.
    NotRunning,
}

/// The signal that asks a task to stop.
enum KillSignal {
    /// The job sets this `kill_signal`.
    FromJob(String),
    /// The stop signal of the container's image, or else this one. SIGTERM lets PostgreSQL wait for its clients, and
    /// nginx drop them, so their images name other signals.
    FromImageOr(&'static str),
}

impl Runner {
    pub(super) fn kill_task(&mut self, task: &str) -> KillProgress {
        let Some(handle) = self.handles.get(task).cloned() else { return self.kill_task_without_handle(task) };

        let job_task = task_of(self.machine.alloc(), task);
        let signal = kill_signal(job_task);
        let timeout = match job_task {
            Some(job_task) => job_task.kill_timeout.min(self.context.kill_timeout_max),
            None => DEFAULT_KILL_TIMEOUT,
        };

        let command = job_task.and_then(|job_task| job_task.pre_stop.clone());
        let record = self.outbox.history_writer(vec![task.to_owned()]);

        let _span = self.task_span(task).entered();
        let awake = self.context.volume_holds.pauses().keep_awake(self.machine.alloc().id);
        let work = self.spawn(async move {
            awake.resumed().await;
            let time_left = match command {
                Some(command) => pre_stop::run(&handle, &command, timeout, record).await,
                None => timeout,
            };
            request_kill(handle, signal, time_left).await;
            // No backup may take a part of the time that the task has for stopping.
            sleep(time_left).await;
            drop(awake);
        });
        self.abort_when_task_ends(task, work);
        KillProgress::Requested
    }

    fn kill_task_without_handle(&mut self, task: &str) -> KillProgress {
        // Dropping the sender cancels the launch, unless that has got as far as starting the supervisor.
        let was_starting = self.starting.remove(task).is_some();
        if was_starting || self.unresponsive.contains(task) || self.kill_pending.contains(task) {
            self.kill_pending.insert(task.to_owned());
            KillProgress::Deferred
        } else {
            KillProgress::NotRunning
        }
    }

    pub(super) async fn on_task_ended(&mut self, task: String, end: TaskEnd) {
        // Forget the process. A kill that is pending or being retried must not reach the task's next process.
        let handle = self.handles.remove(&task);
        self.kill_pending.remove(&task);
        self.record_end_time().await;
        self.cpu_meters.remove(&task);
        for work in self.task_work.remove(&task).unwrap_or_default() {
            work.abort();
        }

        self.observe_image_volumes_at_end(&task).await;

        // An exit code rarely explains a failure that the node has caused, so add a hint to the task's history.
        let has_failed = !end.success && self.machine.alloc().desired == DesiredStatus::Run;
        if has_failed {
            self.observe_failed_task(&task).await;
        }
        if has_failed && let Some((kind, message)) = self.likely_cause_of_failure().await {
            self.apply(Event::Notice { task: task.clone(), kind, message }).await;
        }

        let event = Event::Ended { task: task.clone(), end };
        self.apply_and_remove_supervisor(event, &task, handle).await;
    }

    /// Like [`Self::apply`], for the event that reports a task's end. `supervisor` is `None` if the task has vanished.
    pub(super) async fn apply_and_remove_supervisor(
        &mut self,
        event: Event,
        task: &str,
        supervisor: Option<TaskHandle>,
    ) {
        let actions = self.decide(event);
        self.publish().await;

        if let Some(supervisor) = supervisor {
            // Until the report is on disk, the supervisor has the only lasting copy of the exit status.
            self.reporter.wait_until_stored().await;
            if let Err(error) = supervisor.forget().await {
                tracing::warn!(task, error = one_line(&error), "failed to remove the exited task's supervisor");
            }
        }

        // The actions come last, because they may start the task again in the same control directory.
        self.perform_all(actions).await;
    }

    /// Notes the time for the garbage collection, which removes the directories that ended first.
    async fn record_end_time(&self) {
        let directory = self.context.data_dir.alloc(self.machine.alloc().id);
        // On a disk that hangs, even this small write would hold up a thread of the runtime.
        if let Err(error) = spawn_blocking(move || gc::record_end_time(&directory)).await {
            tracing::warn!(%error, "failed to record the allocation's end time");
        }
    }

    /// A condition of the node that may explain a task's failure: a full disk or a port in use.
    async fn likely_cause_of_failure(&self) -> Option<EventMessage> {
        if let Some(message) = self.disk_full_message().await {
            return Some(("Disk Full", message));
        }
        // While another task of the allocation runs, a listener at one of its ports may be that task's.
        if !self.handles.is_empty() {
            return None;
        }
        let message = listeners::port_conflict(self.machine.alloc(), self.context.node().address)?;
        Some(("Port In Use", message))
    }

    /// The explanation for users, if the disk of the data directory is full.
    pub(super) async fn disk_full_message(&self) -> Option<String> {
        let root = self.context.data_dir.root().to_owned();
        match spawn_blocking(move || gc::is_disk_full(&root)).await {
            Ok(true) => Some(format!(
                "the disk of {} on the node is full; free space there, or stop the task that fills it",
                self.context.data_dir.root().display()
            )),
            Ok(false) => None,
            Err(error) => {
                tracing::warn!(%error, "failed to check whether the disk is full");
                None
            }
        }
    }
}

/// The task's own signal or, as in Nomad, the default of its driver.
fn kill_signal(task: Option<&Task>) -> KillSignal {
    let Some(task) = task else { return KillSignal::FromImageOr("SIGINT") };
    match &task.kill_signal {
        Some(signal) => KillSignal::FromJob(signal.clone()),
        None if matches!(task.driver.name(), "docker" | "podman") => KillSignal::FromImageOr("SIGTERM"),
        None => KillSignal::FromImageOr("SIGINT"),
    }
}

/// Asks the supervisor to send the signal, and SIGKILL after `timeout`. It retries until the supervisor has received
/// the request, because otherwise the task would run forever.
async fn request_kill(handle: TaskHandle, signal: KillSignal, timeout: Duration) {
    let signal = match signal {
        KillSignal::FromJob(signal) => signal,
        KillSignal::FromImageOr(default) => handle.stop_signal().await.unwrap_or_else(|| default.to_owned()),
    };
    let mut pause = SUPERVISOR_RETRY;
    while let Err(error) = handle.request_kill(&signal, timeout).await {
        tracing::warn!(error = one_line(&error), "failed to signal the task; will retry");
        sleep(pause).await;
        pause = (2 * pause).min(KILL_RETRY_MAX);
    }
}
