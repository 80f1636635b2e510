//! Metrics of tasks and of the machine, with the names and labels that dashboards for Nomad expect.
//! Collected only when requested.

use crate::AgentHandle;
use crate::allocs::{AllocSnapshot, CpuPercent, TaskUsage, Usage};
use crate::node::fingerprint::hostname;
use crate::node::host_stats::{self, CpuUsage, Disk, HostStats};
use futures::{FutureExt, StreamExt, stream};
use http_util::Page;
use model::scheduling::capacity::demand_of;
use model::{AllocId, Allocation, ClientStatus, Node, NodeResources};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

const PREFIX: &str = "nomad_client_";
/// Number of allocations that are queried concurrently.
const USAGE_CONCURRENCY: usize = 32;
/// Time limit for collecting; scrapers usually give up after ten seconds.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The `telemetry` block of a configuration file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Telemetry {
    pub tasks: bool,
    pub node: bool,
    pub host: HostLabel,
}

/// Value of the label `host`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HostLabel {
    #[default]
    Hostname,
    NodeName,
    None,
}

type Labels = Vec<(&'static str, String)>;

pub(crate) async fn prometheus(agent: &AgentHandle) -> String {
    let mut page = Page::new(PREFIX);
    let Telemetry { tasks, node, host } = agent.telemetry;
    if !tasks && !node {
        return page.into_text();
    }
    // What does not answer in time is left out, so that one disk or engine that hangs does not hide
    // everything else.
    let until = Instant::now() + COLLECT_TIMEOUT;
    let own = agent.description.node();
    let known = timeout_at(until, agent.allocs.list()).await.unwrap_or_default();
    let (host, core_mhz) = (host.of(&own), host_stats::core_mhz(&own));
    if tasks {
        show_tasks(&mut page, &host, core_mhz, &known, &usages(&known, until, |id| agent.allocs.usage(id)).await);
    }
    if node {
        let labels = with(&host, labels_of(&own));
        show_host(&mut page, &labels, host_stats::collect(agent.data_dir.root()).await, core_mhz);
        show_allocations(&mut page, &labels, own.resources, &known);
    }
    page.into_text()
}

async fn usages<F: Future<Output = Vec<TaskUsage>>>(
    known: &[AllocSnapshot],
    until: Instant,
    ask: impl Fn(AllocId) -> F,
) -> BTreeMap<AllocId, Vec<TaskUsage>> {
    let living = known.iter().filter(|known| !known.report.client.is_terminal());
    let living: Vec<AllocId> = living.map(|known| known.alloc.id).collect();
    let asked = living.into_iter().map(|id| timeout_at(until, ask(id)).map(move |used| Some((id, used.ok()?))));
    stream::iter(asked).buffer_unordered(USAGE_CONCURRENCY).filter_map(std::future::ready).collect().await
}

impl HostLabel {
    fn of(self, node: &Node) -> Labels {
        match self {
            Self::Hostname => vec![("host", hostname())],
            Self::NodeName => vec![("host", node.name.clone())],
            Self::None => Vec::new(),
        }
    }
}

fn labels_of(node: &Node) -> Labels {
    vec![
        ("node_id", node.id.to_string()),
        ("datacenter", node.datacenter.clone()),
        ("node_class", node.class.clone()),
        ("node_pool", node.pool.clone()),
    ]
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

/// A metric: name, type, help text, value.
type Family<T> = (&'static str, &'static str, &'static str, fn(&T) -> Option<f64>);

const TASK_METRICS: [Family<TaskStats>; 16] = [
    ("allocs_restart", "counter", "Starts of a task after its first.", |task| Some(f64::from(task.restarts))),
    ("allocs_oom_killed", "counter", "Ends of a task for want of memory.", |task| Some(f64::from(task.oom_kills))),
    ("allocs_cpu_allocated", "gauge", "MHz that it was given.", |task| task.used.map(|_| task.cpu_mhz as f64)),
    ("allocs_cpu_total_percent", "gauge", "Of one core.", |task| Some(task.used?.1.total)),
    ("allocs_cpu_user", "gauge", "Percent of one core, outside of the kernel.", |task| Some(task.used?.1.user)),
    ("allocs_cpu_system", "gauge", "Percent of one core, in the kernel.", |task| Some(task.used?.1.system)),
    ("allocs_cpu_total_ticks", "gauge", "MHz.", |task| Some(task.used?.1.total / 100.0 * task.core_mhz)),
    ("allocs_cpu_throttled_time", "gauge", "Nanoseconds that its limit held it back, since its start.", |task| {
        Some(task.used?.0.throttled.as_nanos() as f64)
    }),
    ("allocs_cpu_throttled_periods", "gauge", "How often its limit did, since its start.", |task| {
        Some(task.used?.0.throttled_periods as f64)
    }),
    ("allocs_memory_allocated", "gauge", "Bytes that it was given.", |task| task.used.map(|_| bytes(task.memory_mb))),
    ("allocs_memory_max_allocated", "gauge", "Bytes that it may take while the node has them.", |task| {
        task.used.filter(|_| task.memory_max_mb > 0).map(|_| bytes(task.memory_max_mb))
    }),
    ("allocs_memory_usage", "gauge", "Bytes.", |task| Some(task.used?.0.memory_bytes as f64)),
    ("allocs_memory_max_usage", "gauge", "The most bytes since its start.", |task| {
        Some(task.used?.0.memory_max_bytes as f64)
    }),
    ("allocs_memory_rss", "gauge", "Bytes of its own.", |task| Some(task.used?.0.memory_rss_bytes as f64)),
    ("allocs_memory_cache", "gauge", "Bytes of files.", |task| Some(task.used?.0.memory_cache_bytes as f64)),
    ("allocs_memory_swap", "gauge", "Bytes.", |task| Some(task.used?.0.swap_bytes as f64)),
];

const CPU_METRICS: [Family<(CpuUsage, f64)>; 6] = [
    // The name that older dashboards use.
    ("host_cpu_total", "gauge", "Percent of the time that it worked.", |(share, _)| Some(share.busy())),
    ("host_cpu_total_percent", "gauge", "Percent of the time that it worked.", |(share, _)| Some(share.busy())),
    ("host_cpu_total_ticks", "gauge", "MHz.", |(share, core_mhz)| Some(share.busy() / 100.0 * core_mhz)),
    ("host_cpu_user", "gauge", "Percent, outside of the kernel.", |(share, _)| Some(share.user)),
    ("host_cpu_system", "gauge", "Percent, in the kernel.", |(share, _)| Some(share.system)),
    ("host_cpu_idle", "gauge", "Percent.", |(share, _)| Some(share.idle)),
];

const DISK_METRICS: [Family<Disk>; 5] = [
    ("host_disk_size", "gauge", "Bytes.", |disk| Some(disk.size as f64)),
    ("host_disk_used", "gauge", "Bytes.", |disk| Some(disk.used as f64)),
    ("host_disk_available", "gauge", "Bytes.", |disk| Some(disk.available as f64)),
    ("host_disk_used_percent", "gauge", "Of what is not kept for root.", |disk| Some(disk.used_percent)),
    ("host_disk_inodes_percent", "gauge", "Of the files that there may be.", |disk| Some(disk.inodes_percent)),
];

const HOST_METRICS: [Family<HostStats>; 5] = [
    ("host_memory_total", "gauge", "Bytes.", |host| Some(host.memory.total as f64)),
    ("host_memory_available", "gauge", "Bytes that programs could have.", |host| Some(host.memory.available as f64)),
    ("host_memory_used", "gauge", "Bytes.", |host| Some(host.memory.used() as f64)),
    ("host_memory_free", "gauge", "Bytes that nothing uses, files' cache included.", |host| {
        Some(host.memory.free as f64)
    }),
    ("uptime", "gauge", "Seconds since the machine's start.", |host| Some(host.uptime_seconds as f64)),
];

/// Resources promised to living allocations, and the node's total.
struct NodeCapacity {
    allocated: NodeResources,
    all: NodeResources,
}

const CAPACITY_METRICS: [Family<NodeCapacity>; 6] = [
    ("allocated_cpu", "gauge", "MHz.", |given| Some(given.allocated.cpu_mhz as f64)),
    ("allocated_memory", "gauge", "MB.", |given| Some(given.allocated.memory_mb as f64)),
    ("allocated_disk", "gauge", "MB.", |given| Some(given.allocated.disk_mb as f64)),
    ("unallocated_cpu", "gauge", "MHz.", |given| left(given.all.cpu_mhz, given.allocated.cpu_mhz)),
    ("unallocated_memory", "gauge", "MB.", |given| left(given.all.memory_mb, given.allocated.memory_mb)),
    ("unallocated_disk", "gauge", "MB.", |given| left(given.all.disk_mb, given.allocated.disk_mb)),
];

fn bytes(mb: u64) -> f64 {
    mb.saturating_mul(1 << 20) as f64
}

/// Unallocated resources; negative if more was promised than exists.
fn left(all: u64, allocated: u64) -> Option<f64> {
    Some(all as f64 - allocated as f64)
}

fn show<T>(page: &mut Page, families: &[Family<T>], rows: &[(Labels, T)]) {
    for (name, kind, help, value) in families {
        page.family(name, kind, help);
        for (labels, row) in rows {
            if let Some(value) = value(row) {
                page.line(name, labels, value);
            }
        }
    }
}

fn with(labels: &Labels, more: Labels) -> Labels {
    [labels.clone(), more].concat()
}

fn show_tasks(
    page: &mut Page,
    host: &Labels,
    core_mhz: f64,
    known: &[AllocSnapshot],
    used: &BTreeMap<AllocId, Vec<TaskUsage>>,
) {
    let mut rows = Vec::new();
    for AllocSnapshot { alloc: told, report } in known {
        let tasks = told.task_group().into_iter().flat_map(|group| &group.tasks);
        for (task, state) in tasks.filter_map(|task| Some((task, report.task_states.get(&task.name)?))) {
            let running = used.get(&told.id).into_iter().flatten().find(|used| used.task == task.name);
            let figures = TaskStats {
                restarts: state.restarts,
                oom_kills: state.oom_kills,
                cpu_mhz: told.cpu_mhz_of(task),
                memory_mb: task.resources.memory_mb,
                memory_max_mb: u64::try_from(task.resources.memory_max_signed()).unwrap_or(0),
                core_mhz,
                used: running.map(|used| (used.usage, used.shares)),
            };
            rows.push((with(host, labels_of_task(told, &task.name)), figures));
        }
    }
    show(page, &TASK_METRICS, &rows);
}

fn labels_of_task(alloc: &Allocation, task: &str) -> Labels {
    let job = &alloc.job;
    let mut labels = vec![
        ("alloc_id", alloc.id.to_string()),
        ("job", job.name.clone()),
        ("namespace", job.id.namespace().to_owned()),
        ("task", task.to_owned()),
        ("task_group", alloc.group.clone()),
    ];
    labels.extend(nomad_api::child_job_labels(job));
    labels
}

fn show_host(page: &mut Page, labels: &Labels, host: HostStats, core_mhz: f64) {
    let cpus = host.cpus.iter().map(|(name, share)| (with(labels, vec![("cpu", name.clone())]), (*share, core_mhz)));
    show(page, &CPU_METRICS, &cpus.collect::<Vec<_>>());
    let disks = host.disks.iter().map(|disk| (with(labels, vec![("disk", disk.device.clone())]), disk.clone()));
    show(page, &DISK_METRICS, &disks.collect::<Vec<_>>());
    show(page, &HOST_METRICS, &[(labels.clone(), host)]);
}

fn show_allocations(page: &mut Page, labels: &Labels, all: NodeResources, known: &[AllocSnapshot]) {
    use ClientStatus::{Pending, Running};
    let count = |wanted| known.iter().filter(|known| known.report.client == wanted).count();
    let counts = [("allocations_pending", count(Pending)), ("allocations_running", count(Running))];
    for (name, count) in counts {
        page.family(name, "gauge", "Allocations that the node has.");
        page.line(name, labels, count as f64);
    }
    let living = known.iter().filter(|known| !known.report.client.is_terminal()).map(|known| demand_of(&known.alloc));
    let allocated = living.fold(NodeResources::default(), |sum, one| NodeResources {
        cpu_mhz: sum.cpu_mhz.saturating_add(one.cpu_mhz),
        memory_mb: sum.memory_mb.saturating_add(one.memory_mb),
        disk_mb: sum.disk_mb.saturating_add(one.disk_mb),
    });
    show(page, &CAPACITY_METRICS, &[(labels.clone(), NodeCapacity { allocated, all })]);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::allocs::fixtures::allocation;
    use model::{AllocUpdate, TaskState};
    use std::sync::Arc;

    fn known(client: ClientStatus) -> AllocSnapshot {
        let mut told = allocation(7);
        let job = Arc::make_mut(&mut told.job);
        job.parent = Some(model::JobId::in_default("report"));
        job.id = model::JobId::in_default("report/dispatch-17-ab");
        let state = TaskState { restarts: 2, oom_kills: 1, ..TaskState::default() };
        let report = AllocUpdate {
            alloc_id: told.id,
            client,
            client_description: String::new(),
            task_states: [("server".to_owned(), state)].into(),
            address: None,
            checks: model::ByName::default(),
        };
        AllocSnapshot { alloc: told, report: Arc::new(report) }
    }

    fn lines(show: impl FnOnce(&mut Page)) -> Vec<String> {
        let mut page = Page::new(PREFIX);
        show(&mut page);
        page.into_text().lines().map(str::to_owned).collect()
    }

    fn check(lines: &[String], wanted: &str) {
        assert!(lines.iter().any(|line| line == wanted), "{wanted} is not in\n{}", lines.join("\n"));
    }

    #[test]
    fn tasks_are_told_under_nomads_names_and_those_that_ended_by_their_counters_alone() {
        let [running, over] = [ClientStatus::Running, ClientStatus::Failed].map(known);
        let usage = Usage { throttled: Duration::from_nanos(9), memory_bytes: 4096, ..Usage::default() };
        let shares = CpuPercent { total: 50.0, ..CpuPercent::default() };
        let host = vec![("host", "n1".to_owned())];
        let used = [(running.alloc.id, vec![TaskUsage::of("server", usage, shares)])].into();
        let page = lines(|page| show_tasks(page, &host, 2000.0, std::slice::from_ref(&running), &used));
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
        let page = lines(|page| show_tasks(page, &host, 2000.0, &[over], &BTreeMap::new()));
        let samples = page.iter().filter(|line| !line.starts_with('#')).count();
        assert_eq!(samples, 2, "{page:#?}");
    }

    #[tokio::test(start_paused = true)]
    async fn who_does_not_answer_is_left_out() {
        let (mut stuck, quick) = (known(ClientStatus::Running), known(ClientStatus::Running));
        stuck.alloc.id = AllocId::from_random(8);
        let is_stuck = |id| id == stuck.alloc.id;
        let ask = |id| async move { if is_stuck(id) { std::future::pending().await } else { Vec::new() } };
        let used = usages(&[stuck.clone(), quick.clone()], Instant::now() + COLLECT_TIMEOUT, ask).await;
        assert_eq!(used.into_keys().collect::<Vec<_>>(), [quick.alloc.id]);
    }

    #[test]
    fn what_ended_takes_nothing_of_the_node() {
        let all = NodeResources { cpu_mhz: 10_000, memory_mb: 10_000, disk_mb: 10_000 };
        let known = [ClientStatus::Running, ClientStatus::Complete].map(known);
        let demand = demand_of(&known[0].alloc);
        assert!(demand.memory_mb > 0);
        let page = lines(|page| show_allocations(page, &vec![("node_id", "1".to_owned())], all, &known));
        check(&page, &format!("nomad_client_allocated_memory{{node_id=\"1\"}} {}", demand.memory_mb));
        check(&page, &format!("nomad_client_unallocated_memory{{node_id=\"1\"}} {}", 10_000 - demand.memory_mb));
        check(&page, "nomad_client_allocations_running{node_id=\"1\"} 1");
        check(&page, "nomad_client_allocations_pending{node_id=\"1\"} 0");
    }
}
