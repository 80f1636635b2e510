//! Metrics of tasks and of the machine, with the names and labels that dashboards for Nomad expect. Collected only at
//! scrape time.

use crate::ApiState;
use agent_allocs::{AllocSnapshot, CpuPercent, TaskUsage, Usage};
use agent_core::config::{HostLabel, Telemetry};
use agent_core::node::host_stats::{self, CpuUsage, Disk, HostStats};
use agent_core::util::system::hostname;
use futures::{FutureExt, StreamExt, stream};
use metrics::{Family, Labels};
use model::alloc::resources::demand_of;
use model::{AllocId, Allocation, ClientStatus, Node, NodeResources};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

const PREFIX: &str = "nomad.client.";
/// Number of allocations that are queried concurrently.
const USAGE_CONCURRENCY: usize = 32;
/// Time limit for collecting; scrapers usually give up after ten seconds.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(2);

type UsageByAlloc = BTreeMap<AllocId, Vec<TaskUsage>>;

pub(super) async fn collect(agent: &ApiState) -> Vec<Family> {
    let Telemetry { tasks: has_tasks, node: has_node, host, .. } = agent.telemetry;
    let mut families = Vec::new();
    if !has_tasks && !has_node {
        return families;
    }
    // What does not respond in time is omitted, so that one stalled disk or engine does not hide everything else.
    let deadline = Instant::now() + COLLECT_TIMEOUT;
    let node = agent.description.node();
    let allocs = timeout_at(deadline, agent.allocs.list()).await.unwrap_or_default();
    let host = host_label(host, &node);
    let core_mhz = host_stats::core_mhz(&node);
    if has_tasks {
        let usage = collect_usage(&allocs, deadline, |id| agent.allocs.usage(id)).await;
        families.extend(of_tasks(&host, core_mhz, &allocs, &usage));
    }
    if has_node {
        let labels = node_labels(&host, &node);
        families.extend(of_host(&labels, host_stats::collect(agent.data_dir.root()).await, core_mhz));
        families.extend(of_allocations(&labels, node.resources, &allocs));
    }
    families
}

async fn collect_usage<F: Future<Output = Vec<TaskUsage>>>(
    allocs: &[AllocSnapshot],
    deadline: Instant,
    query: impl Fn(AllocId) -> F,
) -> UsageByAlloc {
    let ids: Vec<AllocId> = non_terminal(allocs).map(|alloc| alloc.id).collect();
    let pending = ids.into_iter().map(|id| timeout_at(deadline, query(id)).map(move |usage| Some((id, usage.ok()?))));
    stream::iter(pending).buffer_unordered(USAGE_CONCURRENCY).filter_map(std::future::ready).collect().await
}

fn non_terminal(allocs: &[AllocSnapshot]) -> impl Iterator<Item = &Allocation> {
    allocs.iter().filter(|snapshot| !snapshot.report.client.is_terminal()).map(|snapshot| &snapshot.alloc)
}

fn host_label(setting: HostLabel, node: &Node) -> Labels {
    match setting {
        HostLabel::Hostname => vec![("host", hostname())],
        HostLabel::NodeName => vec![("host", node.name.clone())],
        HostLabel::None => Vec::new(),
    }
}

fn node_labels(host: &Labels, node: &Node) -> Labels {
    let own = [
        ("node_id", node.id.to_string()),
        ("datacenter", node.datacenter.clone()),
        ("node_class", node.class.clone()),
        ("node_pool", node.pool.clone()),
    ];
    with(host, own)
}

fn task_labels(host: &Labels, alloc: &Allocation, task: &str) -> Labels {
    let job = &alloc.job;
    let own = [
        ("alloc_id", alloc.id.to_string()),
        ("job", job.name.clone()),
        ("namespace", job.id.namespace().to_owned()),
        ("task", task.to_owned()),
        ("task_group", alloc.group.clone()),
    ];
    with(host, own.into_iter().chain(nomad_api::child_job_labels(job)))
}

fn with(labels: &Labels, more: impl IntoIterator<Item = (&'static str, String)>) -> Labels {
    labels.iter().cloned().chain(more).collect()
}

/// Metrics of a current or recent task; resource usage only while it runs.
#[derive(Clone, Copy, Debug, Default)]
struct TaskStats {
    restarts: u32,
    oom_kills: u32,
    cpu_mhz: u64,
    memory_mb: u64,
    memory_max_mb: u64,
    core_mhz: f64,
    used: Option<(Usage, CpuPercent)>,
}

/// A metric's name after [`PREFIX`], its type, its help text, and its value for a `T`.
type Metric<T> = (&'static str, fn(String, &'static str) -> Family, &'static str, fn(&T) -> Option<f64>);

const TASK_METRICS: [Metric<TaskStats>; 16] = [
    ("allocs.restart", Family::counter, "Restarts of the task.", |task| Some(f64::from(task.restarts))),
    ("allocs.oom_killed", Family::counter, "Times that the task was killed for lack of memory.", |task| {
        Some(f64::from(task.oom_kills))
    }),
    ("allocs.cpu.allocated", Family::gauge, "CPU allocated to the task, in MHz.", |task| {
        task.used.map(|_| task.cpu_mhz as f64)
    }),
    ("allocs.cpu.total_percent", Family::gauge, "CPU usage, in percent of one core.", |task| Some(task.used?.1.total)),
    ("allocs.cpu.user", Family::gauge, "CPU usage in user mode, in percent of one core.", |task| {
        Some(task.used?.1.user)
    }),
    ("allocs.cpu.system", Family::gauge, "CPU usage in kernel mode, in percent of one core.", |task| {
        Some(task.used?.1.system)
    }),
    ("allocs.cpu.total_ticks", Family::gauge, "CPU usage, in MHz.", |task| {
        Some(task.used?.1.total / 100.0 * task.core_mhz)
    }),
    (
        "allocs.cpu.throttled_time",
        Family::gauge,
        "Nanoseconds for which the task was throttled since it started.",
        |task| Some(task.used?.0.throttled.as_nanos() as f64),
    ),
    (
        "allocs.cpu.throttled_periods",
        Family::gauge,
        "Periods in which the task was throttled since it started.",
        |task| Some(task.used?.0.throttled_periods as f64),
    ),
    ("allocs.memory.allocated", Family::gauge, "Memory allocated to the task, in bytes.", |task| {
        task.used.map(|_| bytes(task.memory_mb))
    }),
    ("allocs.memory.max_allocated", Family::gauge, "The task's `memory_max`, in bytes.", |task| {
        task.used.filter(|_| task.memory_max_mb > 0).map(|_| bytes(task.memory_max_mb))
    }),
    ("allocs.memory.usage", Family::gauge, "Memory usage, in bytes.", |task| Some(task.used?.0.memory_bytes as f64)),
    ("allocs.memory.max_usage", Family::gauge, "Peak memory usage since the task started, in bytes.", |task| {
        Some(task.used?.0.memory_max_bytes as f64)
    }),
    ("allocs.memory.rss", Family::gauge, "Anonymous memory, in bytes.", |task| {
        Some(task.used?.0.memory_rss_bytes as f64)
    }),
    ("allocs.memory.cache", Family::gauge, "Page cache, in bytes.", |task| {
        Some(task.used?.0.memory_cache_bytes as f64)
    }),
    ("allocs.memory.swap", Family::gauge, "Swap usage, in bytes.", |task| Some(task.used?.0.swap_bytes as f64)),
];

const CPU_METRICS: [Metric<(CpuUsage, f64)>; 6] = [
    // The name that older dashboards use.
    ("host.cpu.total", Family::gauge, "Busy time of the CPU, in percent.", |(cpu, _)| Some(cpu.busy())),
    ("host.cpu.total_percent", Family::gauge, "Busy time of the CPU, in percent.", |(cpu, _)| Some(cpu.busy())),
    ("host.cpu.total_ticks", Family::gauge, "Usage of the CPU, in MHz.", |(cpu, core_mhz)| {
        Some(cpu.busy() / 100.0 * core_mhz)
    }),
    ("host.cpu.user", Family::gauge, "Time in user mode, in percent.", |(cpu, _)| Some(cpu.user)),
    ("host.cpu.system", Family::gauge, "Time in kernel mode, in percent.", |(cpu, _)| Some(cpu.system)),
    ("host.cpu.idle", Family::gauge, "Idle time, in percent.", |(cpu, _)| Some(cpu.idle)),
];

const DISK_METRICS: [Metric<Disk>; 5] = [
    ("host.disk.size", Family::gauge, "Size of the file system, in bytes.", |disk| Some(disk.size as f64)),
    ("host.disk.used", Family::gauge, "Used space, in bytes.", |disk| Some(disk.used as f64)),
    ("host.disk.available", Family::gauge, "Available space, in bytes.", |disk| Some(disk.available as f64)),
    ("host.disk.used_percent", Family::gauge, "Used space, in percent of what is not reserved for root.", |disk| {
        Some(disk.used_percent)
    }),
    ("host.disk.inodes_percent", Family::gauge, "Used inodes, in percent.", |disk| Some(disk.inodes_percent)),
];

const HOST_METRICS: [Metric<HostStats>; 5] = [
    ("host.memory.total", Family::gauge, "Total memory, in bytes.", |host| Some(host.memory.total as f64)),
    ("host.memory.available", Family::gauge, "Memory available to programs, in bytes.", |host| {
        Some(host.memory.available as f64)
    }),
    ("host.memory.used", Family::gauge, "Used memory, in bytes.", |host| Some(host.memory.used() as f64)),
    ("host.memory.free", Family::gauge, "Memory that not even the page cache uses, in bytes.", |host| {
        Some(host.memory.free as f64)
    }),
    ("uptime", Family::gauge, "Seconds since the machine booted.", |host| Some(host.uptime_seconds as f64)),
];

/// Resources allocated to non-terminal allocations, and the node's total.
struct NodeCapacity {
    allocated: NodeResources,
    total: NodeResources,
}

const CAPACITY_METRICS: [Metric<NodeCapacity>; 6] = [
    ("allocated.cpu", Family::gauge, "CPU allocated to allocations, in MHz.", |node| {
        Some(node.allocated.cpu_mhz as f64)
    }),
    ("allocated.memory", Family::gauge, "Memory allocated to allocations, in MB.", |node| {
        Some(node.allocated.memory_mb as f64)
    }),
    ("allocated.disk", Family::gauge, "Disk allocated to allocations, in MB.", |node| {
        Some(node.allocated.disk_mb as f64)
    }),
    ("unallocated.cpu", Family::gauge, "Unallocated CPU, in MHz.", |node| {
        unallocated(node.total.cpu_mhz, node.allocated.cpu_mhz)
    }),
    ("unallocated.memory", Family::gauge, "Unallocated memory, in MB.", |node| {
        unallocated(node.total.memory_mb, node.allocated.memory_mb)
    }),
    ("unallocated.disk", Family::gauge, "Unallocated disk, in MB.", |node| {
        unallocated(node.total.disk_mb, node.allocated.disk_mb)
    }),
];

fn bytes(mb: u64) -> f64 {
    mb.saturating_mul(1 << 20) as f64
}

/// Unallocated resources; negative if the node is oversubscribed.
fn unallocated(total: u64, allocated: u64) -> Option<f64> {
    Some(total as f64 - allocated as f64)
}

fn families<T>(table: &[Metric<T>], rows: &[(Labels, T)]) -> Vec<Family> {
    let family = |(name, kind, help, value): &Metric<T>| {
        let series = rows.iter().filter_map(|(labels, row)| Some((labels.clone(), value(row)?)));
        kind(format!("{PREFIX}{name}"), help).series(series)
    };
    table.iter().map(family).collect()
}

fn of_tasks(host: &Labels, core_mhz: f64, allocs: &[AllocSnapshot], usage: &UsageByAlloc) -> Vec<Family> {
    let mut rows = Vec::new();
    for AllocSnapshot { alloc, report } in allocs {
        let tasks = alloc.task_group().into_iter().flat_map(|group| &group.tasks);
        for (task, state) in tasks.filter_map(|task| Some((task, report.task_states.get(&task.name)?))) {
            let running = usage.get(&alloc.id).into_iter().flatten().find(|used| used.task == task.name);
            let stats = TaskStats {
                restarts: state.restarts,
                oom_kills: state.oom_kills,
                cpu_mhz: alloc.cpu_mhz_of(task),
                memory_mb: task.resources.memory_mb,
                memory_max_mb: u64::try_from(task.resources.memory_max_signed()).unwrap_or(0),
                core_mhz,
                used: running.map(|used| (used.usage, used.shares)),
            };
            rows.push((task_labels(host, alloc, &task.name), stats));
        }
    }
    families(&TASK_METRICS, &rows)
}

fn of_host(labels: &Labels, host: HostStats, core_mhz: f64) -> Vec<Family> {
    let cpus = host.cpus.iter().map(|(name, cpu)| (with(labels, [("cpu", name.clone())]), (*cpu, core_mhz)));
    let disks = host.disks.iter().map(|disk| (with(labels, [("disk", disk.device.clone())]), disk.clone()));
    let cpus: Vec<_> = cpus.collect();
    let disks: Vec<_> = disks.collect();
    let host = [(labels.clone(), host)];
    [families(&CPU_METRICS, &cpus), families(&DISK_METRICS, &disks), families(&HOST_METRICS, &host)].concat()
}

fn of_allocations(labels: &Labels, total: NodeResources, allocs: &[AllocSnapshot]) -> Vec<Family> {
    let count = |status: ClientStatus, help| {
        let count = allocs.iter().filter(|snapshot| snapshot.report.client == status).count();
        Family::gauge(format!("{PREFIX}allocations.{}", status.as_str()), help).series([(labels.clone(), count as f64)])
    };
    let counts = vec![
        count(ClientStatus::Pending, "Pending allocations on the node."),
        count(ClientStatus::Running, "Running allocations on the node."),
    ];
    let demands = non_terminal(allocs).map(demand_of);
    let allocated = demands.fold(NodeResources::default(), |sum, demand| NodeResources {
        cpu_mhz: sum.cpu_mhz.saturating_add(demand.cpu_mhz),
        memory_mb: sum.memory_mb.saturating_add(demand.memory_mb),
        disk_mb: sum.disk_mb.saturating_add(demand.disk_mb),
    });
    [counts, families(&CAPACITY_METRICS, &[(labels.clone(), NodeCapacity { allocated, total })])].concat()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use agent_core::fixtures::allocation;
    use model::{AllocUpdate, TaskState};
    use std::sync::Arc;

    fn server_usage(usage: Usage, shares: CpuPercent) -> TaskUsage {
        TaskUsage { task: "server".to_owned(), pid: 1, at: model::Timestamp(0), usage, shares }
    }

    fn snapshot(client: ClientStatus) -> AllocSnapshot {
        let mut alloc = allocation(7);
        let job = Arc::make_mut(&mut alloc.job);
        job.parent = Some(model::JobId::in_default("report"));
        job.id = model::JobId::in_default("report/dispatch-17-ab");
        let state = TaskState { restarts: 2, oom_kills: 1, ..TaskState::default() };
        let report = AllocUpdate {
            alloc_id: alloc.id,
            client,
            task_states: [("server".to_owned(), state)].into(),
            ..fixtures::alloc_update()
        };
        AllocSnapshot { alloc, report: Arc::new(report) }
    }

    fn lines(families: Vec<Family>) -> Vec<String> {
        metrics::encode(families).lines().map(str::to_owned).collect()
    }

    /// The families of tasks and those of the node, with every label that they can have.
    pub fn all_families() -> (Vec<Family>, Vec<Family>) {
        let node = agent_core::fixtures::node();
        let host = host_label(HostLabel::NodeName, &node);
        let mut allocs = [ClientStatus::Running; 2].map(snapshot);
        Arc::make_mut(&mut allocs[1].alloc.job).id = model::JobId::in_default("report/periodic-17");
        for snapshot in &mut allocs {
            Arc::make_mut(&mut snapshot.alloc.job).groups[0].tasks[0].resources.memory_max_mb = 1 << 20;
        }
        let usage = [(allocs[0].alloc.id, vec![server_usage(Usage::default(), CpuPercent::default())])];
        let cpus = [("cpu0".to_owned(), CpuUsage::default())].into();
        let stats =
            HostStats { uptime_seconds: 0, cpus, memory: Default::default(), disks: vec![Disk::default()], data: None };
        let labels = node_labels(&host, &node);
        let of_node = [of_host(&labels, stats, 1.0), of_allocations(&labels, node.resources, &allocs)].concat();
        (of_tasks(&host, 1.0, &allocs, &usage.into()), of_node)
    }

    fn check(lines: &[String], wanted: &str) {
        assert!(lines.iter().any(|line| line == wanted), "{wanted} is not in\n{}", lines.join("\n"));
    }

    #[test]
    fn running_tasks_have_nomads_metrics_and_stopped_ones_only_counters() {
        let [running, over] = [ClientStatus::Running, ClientStatus::Failed].map(snapshot);
        let usage = Usage { throttled: Duration::from_nanos(9), memory_bytes: 4096, ..Usage::default() };
        let shares = CpuPercent { total: 50.0, ..CpuPercent::default() };
        let host = vec![("host", "n1".to_owned())];
        let used = [(running.alloc.id, vec![server_usage(usage, shares)])].into();
        let page = lines(of_tasks(&host, 2000.0, std::slice::from_ref(&running), &used));
        let labels = format!(
            "{{host=\"n1\",alloc_id=\"{}\",job=\"{}\",namespace=\"default\",task=\"server\",task_group=\"{}\",\
             parent_id=\"report\",dispatch_id=\"17-ab\"}}",
            running.alloc.id, running.alloc.job.name, running.alloc.group
        );
        for (name, value) in [
            ("restart", 2),
            ("oom_killed", 1),
            ("cpu_total_ticks", 1000),
            ("cpu_throttled_time", 9),
            ("memory_usage", 4096),
        ] {
            check(&page, &format!("nomad_client_allocs_{name}{labels} {value}"));
        }
        let page = lines(of_tasks(&host, 2000.0, &[over], &BTreeMap::new()));
        let samples = page.iter().filter(|line| !line.starts_with('#')).count();
        assert_eq!(samples, 2, "{page:#?}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_allocation_that_does_not_respond_is_omitted() {
        let mut stuck = snapshot(ClientStatus::Running);
        let quick = snapshot(ClientStatus::Running);
        stuck.alloc.id = AllocId::from_random(8);
        let is_stuck = |id| id == stuck.alloc.id;
        let query = |id| async move { if is_stuck(id) { std::future::pending().await } else { Vec::new() } };
        let used = collect_usage(&[stuck.clone(), quick.clone()], Instant::now() + COLLECT_TIMEOUT, query).await;
        assert_eq!(used.into_keys().collect::<Vec<_>>(), [quick.alloc.id]);
    }

    #[test]
    fn terminal_allocations_hold_no_resources() {
        let all = NodeResources { cpu_mhz: 10_000, memory_mb: 10_000, disk_mb: 10_000 };
        let allocs = [ClientStatus::Running, ClientStatus::Complete].map(snapshot);
        let demand = demand_of(&allocs[0].alloc);
        assert!(demand.memory_mb > 0);
        let page = lines(of_allocations(&vec![("node_id", "1".to_owned())], all, &allocs));
        check(&page, &format!("nomad_client_allocated_memory{{node_id=\"1\"}} {}", demand.memory_mb));
        check(&page, &format!("nomad_client_unallocated_memory{{node_id=\"1\"}} {}", 10_000 - demand.memory_mb));
        check(&page, "nomad_client_allocations_running{node_id=\"1\"} 1");
        check(&page, "nomad_client_allocations_pending{node_id=\"1\"} 0");
    }
}
