//! Answers the API's requests to a running allocation: restarts, signals, access to its tasks, and the status of its
//! TTL checks.

use super::stats::TaskUsage;
use super::{Runner, task_of};
use crate::state_machine::{Event, RestartScope};
use agent_core::util::clock::now;
use drivers::{TaskHandle, parse_signal};
use http_util::HttpError;
use model::{CheckKind, Health, RestartKind};
use tokio::sync::oneshot;
use usertext::one_line;

/// The first half is Nomad's message, which scripts look for.
const NOT_TERMINAL: &str =
    "No such allocation on client, or allocation not eligible for GC: the allocation is not terminal; stop it first";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AllocAction {
    /// Restarts the named task, or all running tasks. `all_tasks` restarts the allocation from its prestart tasks on.
    Restart { task: Option<String>, all_tasks: bool },
    /// Sends a signal to the named task, or to all running tasks.
    Signal { task: Option<String>, signal: String },
    /// Returns the resource usage of the named task, or of all tasks, as Nomad's JSON.
    Stats { task: Option<String> },
    /// Removes the directory of an allocation that has ended, without waiting for garbage collection.
    CollectGarbage,
    /// Sets the status of a TTL check, which the task reports itself. `check` is the check's ID.
    SetCheck { check: String, health: Health, output: String },
}

/// The body of the HTTP response, which is often empty.
pub type ActionResult = Result<Vec<u8>, HttpError>;

/// A request to the runner of one allocation, with the channel for its reply.
pub enum AllocRequest {
    /// Performs an action of the HTTP API.
    Action { action: AllocAction, reply: oneshot::Sender<ActionResult> },
    /// See [`crate::Allocs::queue_restart`].
    QueueRestart { task: Option<String>, kind: RestartKind, reply: oneshot::Sender<Result<bool, HttpError>> },
    /// Measures the resource usage of all running tasks, for the metrics.
    Usage { reply: oneshot::Sender<Vec<TaskUsage>> },
    /// Returns the handle of the named task, or of the only one that runs, to execute a program in it.
    Handle { task: Option<String>, reply: oneshot::Sender<Result<TaskHandle, HttpError>> },
}

impl Runner {
    pub(super) async fn on_request(&mut self, request: AllocRequest) {
        match request {
            AllocRequest::Action { action, reply } => self.on_api_action(action, reply).await,
            AllocRequest::QueueRestart { task, kind, reply } => respond(reply, self.queue_restart(task, kind).await),
            AllocRequest::Usage { reply } => respond(reply, self.measure_usage(None).await),
            AllocRequest::Handle { task, reply } => respond(reply, self.single_running_task(task.as_deref())),
        }
    }

    async fn on_api_action(&mut self, action: AllocAction, reply: oneshot::Sender<ActionResult>) {
        match action {
            AllocAction::Restart { task, all_tasks } => {
                let result = match (task, all_tasks) {
                    (None, true) => self.restart(RestartScope::All).await,
                    (None, false) => self.restart(RestartScope::Running).await,
                    (Some(task), false) => self.restart(RestartScope::Task(task)).await,
                    (Some(_), true) => Err(HttpError::bad_request("specify either a task or all tasks, not both")),
                };
                respond(reply, result);
            }
            AllocAction::Signal { task, signal } => self.signal(task.as_deref(), signal, reply).await,
            AllocAction::Stats { task } => respond(reply, self.stats(task.as_deref()).await),
            AllocAction::SetCheck { check, health, output } => respond(reply, self.set_check(&check, health, output)),
            // The manager handles this itself for an allocation that has ended.
            AllocAction::CollectGarbage => respond(reply, Err(HttpError::bad_request(NOT_TERMINAL))),
        }
    }

    /// Begins the restart. The response does not wait for the tasks to run again.
    async fn restart(&mut self, scope: RestartScope) -> ActionResult {
        // The state machine would refuse an unknown task, too, but that deserves status 404 and Nomad's words.
        if let RestartScope::Task(task) = &scope
            && task_of(self.machine.alloc(), task).is_none()
        {
            return Err(HttpError::not_found(format!(
                "Could not find task runner for task: {task}; task {task} not found in the allocation"
            )));
        }
        let actions =
            self.machine.request_restart(now(), &scope).map_err(|error| HttpError::bad_request(error.to_string()))?;
        self.perform_all(actions).await;
        Ok(Vec::new())
    }

    async fn queue_restart(&mut self, task: Option<String>, kind: RestartKind) -> Result<bool, HttpError> {
        let alloc = self.machine.alloc();
        let has_volumes = alloc.task_group().is_some_and(|group| !group.volumes.is_empty());
        let waits = alloc.is_gated() || (kind == RestartKind::Reschedule && has_volumes);
        // An allocation without a running task serves nothing, so it has nothing to wait for.
        if !waits || self.running_tasks(task.as_deref()).is_empty() {
            return Ok(false);
        }
        let scope = task.map_or(RestartScope::Running, RestartScope::Task);
        self.machine.queue_restart(now(), &scope, kind).map_err(|error| HttpError::bad_request(error.to_string()))?;
        // A permit that another task of the allocation has obtained covers this restart, too.
        let alloc = Box::new(self.machine.alloc().clone());
        self.apply(Event::Updated(alloc)).await;
        Ok(true)
    }

    /// Sends a signal and then the reply, both in the background, because a supervisor may be slow to answer.
    async fn signal(&mut self, task: Option<&str>, signal: String, reply: oneshot::Sender<ActionResult>) {
        if parse_signal(&signal).is_none() {
            let reason = format!("invalid signal `{signal}`: expected a name such as SIGHUP");
            return respond(reply, Err(HttpError::bad_request(reason)));
        }
        let targets = match self.require_running_tasks(task) {
            Ok(targets) => targets,
            Err(error) => return respond(reply, Err(error)),
        };

        // The history gets its entry first, so that the entry precedes an exit that the signal causes.
        for (task, _) in &targets {
            let message = format!("Task being sent signal {signal}");
            self.apply(Event::Notice { task: task.clone(), kind: "Signaling", message }).await;
        }
        let awake = self.context.volume_holds.pauses().keep_awake(self.machine.alloc().id);
        self.spawn(async move {
            awake.resumed().await;
            let result = signal_all(targets, &signal).await;
            respond(reply, result);
        });
    }

    fn set_check(&mut self, id: &str, health: Health, output: String) -> ActionResult {
        let Some(check) = self.checks.get(id) else {
            return Err(HttpError::not_found(format!("check {id} not found among the allocation's running checks")));
        };
        if !matches!(check.plan.check.kind, CheckKind::Ttl) {
            return Err(HttpError::bad_request(format!("check {id} is not of type ttl, so its status cannot be set")));
        }
        check.set(health, output);
        Ok(Vec::new())
    }

    /// The named task if it runs, or all running tasks if none is named.
    pub(super) fn running_tasks(&self, only: Option<&str>) -> Vec<(String, TaskHandle)> {
        self.handles
            .iter()
            .filter(|(task, _)| only.is_none_or(|only| only == task.as_str()))
            .map(|(task, handle)| (task.clone(), handle.clone()))
            .collect()
    }

    /// Like [`Self::running_tasks`], but it is an error if there are none.
    fn require_running_tasks(&self, only: Option<&str>) -> Result<Vec<(String, TaskHandle)>, HttpError> {
        if let Some(task) = only {
            self.require_task(task)?;
        }
        let running = self.running_tasks(only);
        if running.is_empty() {
            let reason = match only {
                Some(task) => format!("Task not running: task {task} is not running"),
                None => "the allocation has no running tasks".to_owned(),
            };
            return Err(HttpError::bad_request(reason));
        }
        Ok(running)
    }

    fn single_running_task(&self, only: Option<&str>) -> Result<TaskHandle, HttpError> {
        let running = self.require_running_tasks(only)?;
        if let [(_, handle)] = running.as_slice() {
            return Ok(handle.clone());
        }
        let names: Vec<String> = running.into_iter().map(|(task, _)| task).collect();
        Err(HttpError::bad_request(format!("specify one of the tasks: {}", names.join(", "))))
    }

    /// Fails unless the allocation's job has this task.
    pub(super) fn require_task(&self, task: &str) -> Result<(), HttpError> {
        match task_of(self.machine.alloc(), task) {
            Some(_) => Ok(()),
            None => Err(HttpError::not_found(format!("Task not found: task {task} not found in the allocation"))),
        }
    }
}

/// Signals every task, even if that fails for some of them.
async fn signal_all(targets: Vec<(String, TaskHandle)>, signal: &str) -> ActionResult {
    let mut failures = Vec::new();
    for (task, handle) in targets {
        if let Err(error) = handle.signal(signal).await {
            let error = one_line(&error);
            tracing::warn!(task, signal, error, "failed to send the requested signal");
            failures.push(format!("task {task}: {error}"));
        }
    }
    if failures.is_empty() { Ok(Vec::new()) } else { Err(HttpError::internal(failures.join("; "))) }
}

fn respond<T>(reply: oneshot::Sender<T>, response: T) {
    // This fails only if the requester has gone away, which changes nothing.
    let _ = reply.send(response);
}
