//! Measures the resource usage of an allocation's running tasks, for the API and the metrics.

use super::requests::ActionResult;
use super::{Runner, task_of};
use crate::usage::{CpuPercent, Usage, network_stats};
use agent_core::node::host_stats;
use agent_core::util::clock::now;
use drivers::Phase;
use http_util::HttpError;
use model::{Resources, Timestamp};
use serde_json::{Map, Value, json};
use usertext::one_line;

/// The resource usage of one running task.
#[derive(Clone, Debug)]
pub struct TaskUsage {
    pub task: String,
    pub pid: i32,
    pub at: Timestamp,
    pub usage: Usage,
    pub shares: CpuPercent,
}

impl Runner {
    /// The resource usage of the named task, or of all tasks, as Nomad's `AllocResourceUsage`.
    pub(super) async fn stats(&mut self, only: Option<&str>) -> ActionResult {
        if let Some(task) = only {
            self.require_task(task)?;
        }
        let measured = self.measure_usage(only).await;
        let core_mhz = host_stats::core_mhz(&self.context.node());

        let mut total = Usage::default();
        let mut total_cpu = CpuPercent::default();
        let mut tasks = Map::new();
        for TaskUsage { task, at, usage, shares, .. } in &measured {
            total.add(usage);
            total_cpu.add(shares);
            let limits = task_of(self.machine.alloc(), task).map(|task| resource_limits_json(task.resources));
            let task_json = json!({
                "ResourceUsage": usage.to_json(shares, core_mhz),
                "Timestamp": at.0,
                // Nomad lists the usage of each process here. It is not collected.
                "Pids": {},
                "Processes": usage.pids,
                "Allowed": limits,
            });
            tasks.insert(task.clone(), task_json);
        }

        // Nomad has no network statistics. All tasks share the namespace, so any of their processes can tell them. In
        // the host's network, traffic cannot be attributed to an allocation.
        let network =
            if self.has_own_network() { measured.iter().find_map(|task| network_stats(task.pid)) } else { None };

        let body = json!({
            "ResourceUsage": total.to_json(&total_cpu, core_mhz),
            "Tasks": Value::Object(tasks),
            "NetworkStats": network,
            "Timestamp": now().0,
        });
        serde_json::to_vec(&body).map_err(|error| HttpError::internal(error.to_string()))
    }

    /// Measures the named task, or all running tasks. A task that is just starting or ending is left out.
    pub(super) async fn measure_usage(&mut self, only: Option<&str>) -> Vec<TaskUsage> {
        let mut measured = Vec::new();
        for (task, handle) in self.running_tasks(only) {
            let state = match handle.status().await {
                Ok(state) => state,
                Err(error) => {
                    tracing::debug!(task, error = one_line(&error), "failed to read the task's resource usage");
                    continue;
                }
            };
            let Phase::Running { pid, started_at_ns } = state.phase else { continue };

            // The kernel counts CPU time, so a percentage needs the previous sample, which the meter keeps.
            let usage = Usage::of_task(&state);
            let at = now();
            let meter = self.cpu_meters.entry(task.clone()).or_default();
            let shares = meter.sample(at.0, started_at_ns, &usage);
            measured.push(TaskUsage { task, pid, at, usage, shares });
        }
        measured
    }
}

fn resource_limits_json(resources: Resources) -> Value {
    json!({
        "CpuMhz": resources.cpu_mhz,
        "MemoryMB": resources.memory_mb,
        "MemoryMaxMB": resources.memory_ceiling_mb(),
    })
}
