//! API requests to a running allocation: restarts, signals, resource usage, and the status of its
//! ttl checks.

use super::{Runner, task_of};
use crate::state_machine::{Event, RestartScope};
use crate::usage::{CpuPercent, Usage, network_stats};
use agent_core::node::host_stats;
use agent_core::util::clock::now;
use drivers::{Phase, TaskHandle, parse_signal};
use http_util::HttpError;
use model::{CheckKind, Health, Resources, Timestamp};
use serde_json::{Map, Value, json};
use tokio::sync::oneshot;
use usertext::one_line;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AllocAction {
    /// Restarts the named task, or all running tasks. `all_tasks` restarts the allocation from its prestart
    /// tasks on.
    Restart { task: Option<String>, all_tasks: bool },
    /// Sends a signal to the named task, or to all running tasks.
    Signal { task: Option<String>, signal: String },
    /// Resource usage of the tasks, answered as Nomad's JSON.
    Stats { task: Option<String> },
    /// Removes the directory of an allocation that has ended, without waiting for garbage collection.
    CollectGarbage,
    /// Sets the status of a ttl check, which the task reports itself. `check` is the check's id.
    SetCheck { check: String, health: Health, output: String },
}

/// Body of the HTTP response; often empty.
pub type ActionResult = Result<Vec<u8>, HttpError>;

/// A request to the runner of one allocation, with the channel for its reply.
pub enum AllocRequest {
    Action {
        action: AllocAction,
        reply: oneshot::Sender<ActionResult>,
    },
    Usage {
        reply: oneshot::Sender<Vec<TaskUsage>>,
    },
    /// Handle of the named task, or of the only one that runs, to execute a program in it.
    Handle {
        task: Option<String>,
        reply: oneshot::Sender<Result<TaskHandle, HttpError>>,
    },
}

/// Resource usage of one running task.
#[derive(Clone, Debug)]
pub struct TaskUsage {
    pub task: String,
    pub pid: i32,
    pub at: Timestamp,
    pub usage: Usage,
    pub shares: CpuPercent,
}

impl Runner {
    pub(super) async fn on_request(&mut self, request: AllocRequest) {
        // The requester may have gone away; a failed send is fine.
        match request {
            AllocRequest::Usage { reply } => drop(reply.send(self.usages(None).await)),
            AllocRequest::Handle { task, reply } => drop(reply.send(self.single_handle(task.as_deref()))),
            AllocRequest::Action { action, reply } => match action {
                AllocAction::Restart { task, all_tasks } => drop(reply.send(self.restart(task, all_tasks).await)),
                AllocAction::Signal { task, signal } => self.signal(task.as_deref(), &signal, reply).await,
                AllocAction::Stats { task } => drop(reply.send(self.stats(task.as_deref()).await)),
                AllocAction::SetCheck { check, health, output } => {
                    drop(reply.send(self.set_check(&check, health, output)));
                }
                AllocAction::CollectGarbage => {
                    let reason = "No such allocation on client, or allocation not eligible for GC: the allocation is not terminal; stop it first";
                    drop(reply.send(Err(HttpError::bad_request(reason))));
                }
            },
        }
    }

    async fn restart(&mut self, task: Option<String>, all_tasks: bool) -> ActionResult {
        let scope = match (task, all_tasks) {
            (None, true) => RestartScope::All,
            (None, false) => RestartScope::Running,
            (Some(task), false) => RestartScope::Task(task),
            (Some(_), true) => {
                return Err(HttpError::bad_request("specify either a task or all tasks, not both"));
            }
        };
        if let RestartScope::Task(name) = &scope {
            let unknown =
                format!("Could not find task runner for task: {name}; task {name} not found in the allocation");
            self.require_task(name).map_err(|error| HttpError::new(error.status(), unknown))?;
        }
        let actions =
            self.machine.request_restart(now(), &scope).map_err(|error| HttpError::bad_request(error.to_string()))?;
        self.perform_all(actions).await;
        Ok(Vec::new())
    }

    async fn signal(&mut self, task: Option<&str>, signal: &str, reply: oneshot::Sender<ActionResult>) {
        let targets = match self.signal_targets(task, signal) {
            Ok(targets) => targets,
            Err(error) => return drop(reply.send(Err(error))),
        };
        for (task, _) in &targets {
            let message = format!("Task being sent signal {signal}");
            self.apply(Event::Notice { task: task.clone(), kind: "Signaling", message }).await;
        }
        let signal = signal.to_owned();
        self.spawn(async move {
            let mut failures = Vec::new();
            for (task, handle) in targets {
                if let Err(error) = handle.signal(&signal).await {
                    failures.push(format!("task {task}: {}", one_line(&error)));
                }
            }
            let result =
                if failures.is_empty() { Ok(Vec::new()) } else { Err(HttpError::internal(failures.join("; "))) };
            let _ = reply.send(result);
        });
    }

    fn signal_targets(&self, task: Option<&str>, signal: &str) -> Result<Vec<(String, TaskHandle)>, HttpError> {
        if parse_signal(signal).is_none() {
            let reason = format!("invalid signal `{signal}`: expected a name such as SIGHUP");
            return Err(HttpError::bad_request(reason));
        }
        self.handles_of(task)
    }

    /// Handles of the running tasks, or of the named one.
    fn handles_of(&self, task: Option<&str>) -> Result<Vec<(String, TaskHandle)>, HttpError> {
        if let Some(task) = task {
            self.require_task(task)?;
        }
        let selected = self.handles.iter().filter(|(name, _)| task.is_none_or(|task| task == name.as_str()));
        let found: Vec<_> = selected.map(|(name, handle)| (name.clone(), handle.clone())).collect();
        match (found.is_empty(), task) {
            (false, _) => Ok(found),
            (true, Some(task)) => Err(HttpError::bad_request(format!("Task not running: task {task} is not running"))),
            (true, None) => Err(HttpError::bad_request("the allocation has no running tasks")),
        }
    }

    fn single_handle(&self, task: Option<&str>) -> Result<TaskHandle, HttpError> {
        let mut found = self.handles_of(task)?;
        match found.len() {
            1 => Ok(found.remove(0).1),
            _ => {
                let names: Vec<String> = found.into_iter().map(|(name, _)| name).collect();
                Err(HttpError::bad_request(format!("specify one of the tasks: {}", names.join(", "))))
            }
        }
    }

    fn require_task(&self, task: &str) -> Result<(), HttpError> {
        let unknown = || HttpError::not_found(format!("Task not found: task {task} not found in the allocation"));
        task_of(self.machine.alloc(), task).map(drop).ok_or_else(unknown)
    }

    /// Resource usage as Nomad's `AllocResourceUsage`.
    async fn stats(&mut self, task: Option<&str>) -> ActionResult {
        if let Some(task) = task {
            self.require_task(task)?;
        }
        let used = self.usages(task).await;
        let core_mhz = host_stats::core_mhz(&self.context.node());
        let (mut total, mut total_cpu, mut tasks) = (Usage::default(), CpuPercent::default(), Map::new());
        for TaskUsage { task, at, usage, shares, .. } in &used {
            total.add(usage);
            total_cpu.add(shares);
            let resources = task_of(self.machine.alloc(), task).map(|task| task.resources);
            tasks.insert(
                task.clone(),
                json!({
                    "ResourceUsage": usage.to_json(shares, core_mhz),
                    "Timestamp": at.0,
                    // Nomad lists the usage of each process here, by pid; we do not collect it.
                    "Pids": {},
                    "Processes": usage.pids,
                    "Allowed": resources.map(resource_limits_json),
                }),
            );
        }
        let body = json!({
            "ResourceUsage": total.to_json(&total_cpu, core_mhz),
            "Tasks": Value::Object(tasks),
            // Not part of Nomad's answer. Left out in host network mode, where traffic cannot be attributed to an
            // allocation.
            "NetworkStats": used.iter().filter(|_| self.has_own_network()).find_map(|used| network_stats(used.pid)),
            "Timestamp": now().0,
        });
        serde_json::to_vec(&body).map_err(|error| HttpError::internal(error.to_string()))
    }

    /// Usage of all running tasks, or of the named one.
    async fn usages(&mut self, task: Option<&str>) -> Vec<TaskUsage> {
        let selected = self.handles.iter().filter(|(name, _)| task.is_none_or(|task| task == name.as_str()));
        let selected: Vec<(String, TaskHandle)> =
            selected.map(|(name, handle)| (name.clone(), handle.clone())).collect();
        let mut used = Vec::new();
        for (task, handle) in selected {
            // A task that is just ending has no usage to report.
            let Ok(state) = handle.status().await else { continue };
            let Phase::Running { pid, started_at_ns } = state.phase else { continue };
            let (usage, at) = (Usage::of_task(&state), now());
            let shares = self.meters.entry(task.clone()).or_default().sample(at.0, started_at_ns, &usage);
            used.push(TaskUsage { task, pid, at, usage, shares });
        }
        used
    }

    fn set_check(&mut self, id: &str, health: Health, output: String) -> ActionResult {
        let Some(check) = self.checks.get(id) else {
            return Err(HttpError::not_found(format!("check {id} not found among the allocation's running checks")));
        };
        match check.plan.check.kind {
            CheckKind::Ttl => {
                check.set(health, output);
                Ok(Vec::new())
            }
            _ => Err(HttpError::bad_request(format!("check {id} is not of type ttl, so its status cannot be set"))),
        }
    }
}

fn resource_limits_json(resources: Resources) -> Value {
    json!({ "CpuMhz": resources.cpu_mhz, "MemoryMB": resources.memory_mb, "MemoryMaxMB": resources.memory_ceiling_mb() })
}
