//! Samples the CPU and memory usage of the node and of its allocations.

use super::workloads::{RunId, RunningTask};
use agent_core::node::host_stats::{self, NodeMeter};
use drivers::Process;
use model::{AllocId, Node, Timestamp};
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use traffic::{Report, Usage};

#[derive(Debug, Default)]
pub struct UsageMeter {
    node: NodeMeter,
    /// The time of each task's last sample, and its CPU time then.
    tasks: BTreeMap<RunId, (Timestamp, Duration)>,
}

/// What a task has used: CPU time since its start, and memory now.
type TaskSample = (RunId, Duration, u64);

impl UsageMeter {
    /// Reads files, and so blocks. The report has nothing but the usage.
    pub fn sample(&mut self, node: &Node, tasks: &[Arc<RunningTask>], now: Timestamp) -> Report {
        let mut report = Report::default();
        report.alloc_usage = self.sample_tasks(node, tasks, now);
        let (busy, memory_bytes) = self.node.sample();
        report.node_usage = Some(Usage { cpu_mhz: (busy * node.resources.cpu_mhz as f64) as u64, memory_bytes });
        report
    }

    /// The usage of the tasks' allocations. Reads files, and so blocks.
    pub fn sample_tasks(&mut self, node: &Node, tasks: &[Arc<RunningTask>], now: Timestamp) -> Vec<(AllocId, Usage)> {
        let processes = LazyCell::new(Process::all);
        let read = |task: &Arc<RunningTask>| {
            let (cpu, memory_bytes) = agent_allocs::Usage::cpu_and_memory(&task.state, || &processes[..]);
            (task.id.clone(), cpu, memory_bytes)
        };
        self.by_alloc(tasks.iter().map(read), host_stats::core_mhz(node), now)
    }

    /// A task's first sample has its mean since its start, which may be long ago if it was adopted.
    fn by_alloc(
        &mut self,
        samples: impl Iterator<Item = TaskSample>,
        core_mhz: f64,
        now: Timestamp,
    ) -> Vec<(AllocId, Usage)> {
        let before = std::mem::take(&mut self.tasks);
        let mut sums = BTreeMap::<AllocId, Usage>::new();
        for (id, cpu, memory_bytes) in samples {
            let (since, cpu_before) = before.get(&id).copied().unwrap_or((id.2, Duration::ZERO));
            let cores = cpu.saturating_sub(cpu_before).div_duration_f64(now.since(since).max(Duration::from_secs(1)));
            sums.entry(id.0).or_default().add(&Usage { cpu_mhz: (cores * core_mhz).round() as u64, memory_bytes });
            self.tasks.insert(id, (now, cpu));
        }
        sums.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_are_summed_and_adopted_or_restarted_ones_make_no_spike() {
        let mut meter = UsageMeter::default();
        let alloc = AllocId::from_random(1);
        let at = |seconds: u64| Timestamp(seconds * 1_000_000_000);
        let mut sample = |now, tasks: &[(&str, u64, u64)]| {
            let sample = |&(name, started, cpu): &(&str, u64, u64)| {
                ((alloc, name.to_owned(), at(started)), Duration::from_secs(cpu), 100)
            };
            let [(_, usage)] = meter.by_alloc(tasks.iter().map(sample), 1000.0, at(now))[..] else { panic!() };
            (usage.cpu_mhz, usage.memory_bytes)
        };
        assert_eq!(sample(1000, &[("app", 0, 500), ("log", 0, 100)]), (600, 200), "adopted");
        assert_eq!(sample(1010, &[("app", 0, 520), ("log", 0, 100)]), (2000, 200));
        assert_eq!(sample(1020, &[("app", 1015, 1)]), (200, 100), "restarted");
    }
}
