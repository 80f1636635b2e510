//! Benchmark of the scheduler alone, without Raft or network: placements per second, and how the
//! time grows with the number of nodes and allocations.
//!
//! Baselines measured in the same run: scoring every node for every task, as a scheduler without an
//! index has to, and copying the whole state. The first program of
//! `cargo xtask bench scheduler`. Its parts are rate, racks and growth, which also draws
//! target/bench/scheduler-growth.svg; `quick` skips the large clusters.

use bench_report::{Parts, Report, Row, Series};
use cluster_state::{EvalTrigger, Evaluation, Plan};
use model::{
    Affinity, Allocation, ClientStatus, DriverStatus, EvalId, ExecConfig, Index, Job, Node, NodeId, NodeResources,
    Operator, Resources, Spread, Task, TaskDriver, TaskGroup, Timestamp,
};
use scheduler::{ClusterState, ClusterView};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::hint::black_box;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

const PLOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../target/bench/scheduler-growth.svg");

/// Includes the parts of the servers' benchmark, which gets the same arguments.
const PARTS: [&str; 10] =
    ["rate", "racks", "growth", "quick", "large", "small", "steady", "failure", "replay", "millions"];

const ALLOCS: [usize; 6] = [1_000, 10_000, 100_000, 500_000, 1_000_000, 2_000_000];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let parts = Parts::from_args(&PARTS)?;
    let is_quick_alone = PARTS.iter().all(|part| parts.names(part) == (*part == "quick"));
    let wants = |part: &str| is_quick_alone || parts.has(part);
    let mut report = Report::new("scheduler");
    if wants("rate") {
        placements_a_second(&mut report);
    }
    if wants("racks") {
        racks(&mut report);
    }
    if wants("growth") {
        let by_nodes = growth_with_nodes(&mut report);
        let by_allocs = growth_with_allocs(&mut report, if parts.names("quick") { &ALLOCS[..3] } else { &ALLOCS });
        std::path::Path::new(PLOT).parent().map_or(Ok(()), std::fs::create_dir_all)?;
        std::fs::write(PLOT, svg(&[("nodes", &by_nodes), ("live allocations", &by_allocs)]))?;
    }
    Ok(report.finish()?)
}

fn ours(value: f64) -> Series {
    Series::one("meshctl", value)
}

fn placements_a_second(report: &mut Report) {
    println!("5,000 nodes of 4 CPU and 32 GiB, 10,000 tasks of 100 MHz and 500 MB, one evaluation");
    let nodes = nodes(5_000);
    let empty = ClusterState::of(Index(1), &nodes, []);
    let plain = service("web", 10_000);
    let per_second = |state: &ClusterState, job: &Job| {
        let (plan, took) = best_of(5, || plan(state, job, &[]));
        assert_eq!(plan.placements.len(), job.groups[0].count as usize);
        plan.placements.len() as f64 / took.as_secs_f64()
    };
    let (scored, took) = timed(|| naive(&nodes, &plain));
    let unindexed = Series::one("every node scored for every task", scored as f64 / took.as_secs_f64());
    let rate =
        |name: &str, state: &ClusterState, job: &Job| Row::rate(name, "placements/s", ours(per_second(state, job)));
    report.add(rate("plain", &empty, &plain).reference(unindexed).target(100_000.0));

    let mut spread = plain.clone();
    spread.spreads.push(Spread { attribute: "${meta.zone}".to_owned(), weight: 100, targets: BTreeMap::new() });
    spread.affinities.push(affinity("${meta.disk}", Operator::Equal, "ssd", 50));
    report.add(rate("zone spread and node affinity", &empty, &spread).target(15_000.0));

    let others: Vec<Arc<Allocation>> = live(&nodes, "db", 2_500, 2);
    let with_others = ClusterState::of(Index(1), &nodes, &others);
    let mut apart = plain.clone();
    apart.affinities.push(affinity("${node.jobs.db}", Operator::IsSet, "", -100));
    report.add(rate("anti-affinity to another job", &with_others, &apart).target(15_000.0));

    let (_, took) = best_of(5, || black_box(empty.clone()));
    report.add(Row::rate("baseline: the state copied", "copies/s", Series::one("clone", 1.0 / took.as_secs_f64())));
}

fn racks(report: &mut Report) {
    println!("10,000 nodes in 500 racks, 500 allocations spread evenly");
    let state = ClusterState::of(Index(1), &nodes(10_000), []);
    let mut job = service("web", 500);
    job.spreads.push(Spread { attribute: "${meta.rack}".to_owned(), weight: 100, targets: BTreeMap::new() });
    let (plan, took) = best_of(5, || plan(&state, &job, &[]));
    let rack = |alloc: &Allocation| state.node(alloc.node_id).and_then(|node| node.meta.get("rack").cloned());
    let racks: std::collections::BTreeSet<_> = plan.placements.iter().map(rack).collect();
    assert_eq!((plan.placements.len(), racks.len()), (500, 500));
    report.add(Row::cost("one evaluation over 500 racks", "ms", ours(took.as_secs_f64() * 1e3)).target(100.0));
}

fn growth_with_nodes(report: &mut Report) -> Points {
    println!("time of one evaluation that places 10, by nodes (median of 200)");
    let mut points = Vec::new();
    for count in [500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000] {
        let nodes = nodes(count);
        let state = ClusterState::of(Index(1), &nodes, &live(&nodes, "db", count * 2, 100));
        let times = times(&state);
        let micros = times[100].as_secs_f64() * 1e6;
        points.push((count as f64, micros));
        report.add(Row::cost(format!("{count} nodes"), "us", ours(micros)));
    }
    plot(&points);
    points
}

fn growth_with_allocs(report: &mut Report, counts: &[usize]) -> Points {
    println!("time of one evaluation that places 10, by live allocations on 6,100 nodes (200 runs)");
    let nodes: Vec<Arc<Node>> = nodes(6_100).iter().map(|node| Arc::new(big(node))).collect();
    let mut points = Vec::new();
    for count in counts {
        let (state, took) = timed(|| ClusterState::of(Index(1), &nodes, &live(&nodes, "fill", *count, 100)));
        let times = times(&state);
        let median = times[100].as_secs_f64() * 1e6;
        let p99 = times[197].as_secs_f64() * 1e6;
        points.push((*count as f64, median));
        let slowest = Row::cost(format!("{count} allocations, p99"), "us", ours(p99));
        report.add(if *count == 1_000_000 { slowest.target(5_000.0) } else { slowest });
        report.add(Row::cost(format!("{count} allocations, median"), "us", ours(median)));
        let built = ours(*count as f64 / took.as_secs_f64());
        report.add(Row::rate(format!("{count} allocations, state built"), "allocations/s", built));
    }
    plot(&points);
    points
}

/// Sorted times of 200 evaluations with different seeds. Each is the best of three runs, to reduce noise.
fn times(state: &ClusterState) -> Vec<Duration> {
    let job = service("web", 10);
    let mut times: Vec<Duration> = (0..200).map(|seed| best_of(3, || plan_with(state, &job, &[], seed)).1).collect();
    times.sort();
    times
}

/// Prints a bar chart with a logarithmic scale.
fn plot(points: &[(f64, f64)]) {
    let top = points.iter().map(|(_, value)| *value).fold(1.0, f64::max);
    for (at, value) in points {
        let width = (value.max(1.0).ln() / top.max(2.0).ln() * 60.0) as usize;
        println!("  {at:>9} |{:<60}| {value:.0} us", "#".repeat(width));
    }
}

/// Pairs of a number (of nodes or allocations) and microseconds.
type Points = Vec<(f64, f64)>;

/// Draws one panel per curve, with a logarithmic horizontal axis. The dashed line shows growth by
/// log n from the first point.
fn svg(curves: &[(&str, &Points)]) -> String {
    let width = 420.0;
    let height = 300.0;
    let edge = 50.0;
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{}\" height=\"{height}\" font-family=\"sans-serif\" \
         font-size=\"11\">\n<rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n",
        width * curves.len() as f64
    );
    for (panel, (name, points)) in curves.iter().enumerate() {
        let (Some(first), Some(last)) = (points.first(), points.last()) else { continue };
        let top = points.iter().map(|(_, micros)| *micros).fold(first.1 * last.0.ln() / first.0.ln(), f64::max) * 1.1;
        let x = |at: f64| {
            let share = (at / first.0).ln() / (last.0 / first.0).ln().max(1e-9);
            panel as f64 * width + edge + share * (width - 1.5 * edge)
        };
        let y = |micros: f64| height - edge - micros / top * (height - 1.5 * edge);
        let line = |points: &mut dyn Iterator<Item = (f64, f64)>| {
            points.map(|(at, micros)| format!("{:.1},{:.1}", x(at), y(micros))).collect::<Vec<_>>().join(" ")
        };
        let expected = line(&mut points.iter().map(|(at, _)| (*at, first.1 * at.ln() / first.0.ln())));
        let _ = writeln!(
            out,
            "<polyline points=\"{}\" fill=\"none\" stroke=\"#07c\" stroke-width=\"2\"/>\n\
             <polyline points=\"{expected}\" fill=\"none\" stroke=\"#999\" stroke-dasharray=\"4\"/>\n\
             <text x=\"{:.0}\" y=\"20\">one evaluation that places 10, by {name} (dashed: log n)</text>",
            line(&mut points.iter().copied()),
            panel as f64 * width + edge
        );
        for (at, micros) in points.iter() {
            let x = x(*at);
            let y = y(*micros);
            let _ = writeln!(
                out,
                "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3\" fill=\"#07c\"/>\n\
                 <text x=\"{x:.1}\" y=\"{:.1}\" text-anchor=\"middle\">{micros:.0} us</text>\n\
                 <text x=\"{x:.1}\" y=\"{:.1}\" text-anchor=\"middle\">{at}</text>",
                y - 8.0,
                height - edge + 18.0
            );
        }
    }
    out + "</svg>\n"
}

/// The baseline without a ranking: scores all nodes for each task and takes the best.
fn naive(nodes: &[Arc<Node>], job: &Job) -> usize {
    let demand = model::alloc::resources::demand(&job.groups[0]);
    let mut used = vec![NodeResources::default(); nodes.len()];
    let free = |used: u64, total: u64| 10f64.powf(1.0 - used as f64 / total as f64);
    // Only a tenth of the tasks, which takes long enough.
    let tasks = job.groups[0].count as usize / 10;
    for _ in 0..tasks {
        let scored = nodes.iter().zip(&used).enumerate().filter_map(|(at, (node, used))| {
            let total = used.plus(demand);
            let score = free(total.cpu_mhz, node.resources.cpu_mhz) + free(total.memory_mb, node.resources.memory_mb);
            total.fits_in(node.resources).then_some((score, at))
        });
        if let Some((_, at)) = scored.min_by(|a, b| a.0.total_cmp(&b.0)) {
            used[at] = used[at].plus(demand);
        }
    }
    black_box(used);
    tasks
}

fn plan(state: &ClusterState, job: &Job, allocs: &[&Allocation]) -> Plan {
    plan_with(state, job, allocs, 7)
}

fn plan_with(state: &ClusterState, job: &Job, allocs: &[&Allocation], seed: u64) -> Plan {
    let view = ClusterView::new(state, &[], allocs.to_vec(), None);
    scheduler::plan(&view, &evaluation(job), Some(job), Timestamp::from_secs(1_700_000_000), seed)
}

fn timed<T>(run: impl FnOnce() -> T) -> (T, Duration) {
    let start = Instant::now();
    let value = run();
    (value, start.elapsed())
}

fn best_of<T>(runs: usize, mut run: impl FnMut() -> T) -> (T, Duration) {
    let mut best = timed(&mut run);
    for _ in 1..runs {
        let next = timed(&mut run);
        if next.1 < best.1 {
            best = next;
        }
    }
    best
}

fn nodes(count: usize) -> Vec<Arc<Node>> {
    (0..count).map(|number| Arc::new(node(number))).collect()
}

fn node(number: usize) -> Node {
    let healthy = DriverStatus { detected: true, healthy: true, description: String::new() };
    let text = |key: &str, value: String| (key.to_owned(), value);
    Node {
        id: NodeId::from_random((number as u128 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835)),
        name: format!("n{number}"),
        address: IpAddr::V4(Ipv4Addr::from(0x0a00_0000 + number as u32)),
        attributes: BTreeMap::from([text("kernel.name", "linux".to_owned()), text("cpu.arch", "amd64".to_owned())]),
        meta: BTreeMap::from([
            text("zone", format!("z{}", number % 3)),
            text("rack", format!("r{}", number % 500)),
            text("disk", if number.is_multiple_of(2) { "ssd" } else { "hdd" }.to_owned()),
        ]),
        resources: NodeResources { cpu_mhz: 4 * 2_400, memory_mb: 32 * 1024, disk_mb: 1_000_000 },
        drivers: BTreeMap::from([("exec".to_owned(), healthy)]),
        version: String::new(),
        ..fixtures::node()
    }
}

/// A node with capacity for the most crowded growth test.
fn big(node: &Node) -> Node {
    let resources = NodeResources { cpu_mhz: 96 * 2_400, memory_mb: 768 * 1024, disk_mb: 10_000_000 };
    Node { resources, ..node.clone() }
}

fn service(name: &str, count: u32) -> Job {
    let config = ExecConfig { command: "/bin/true".to_owned(), ..ExecConfig::default() };
    let resources = Resources { cpu_mhz: 100, memory_mb: 500, ..Resources::default() };
    let task = Task { resources, ..Task::named("main", TaskDriver::Exec(config)) };
    let group = TaskGroup { count, disk_mb: 10, tasks: vec![task], ..TaskGroup::named("main") };
    Job { groups: vec![group], ..Job::named(name) }
}

fn affinity(attribute: &str, operator: Operator, value: &str, weight: i8) -> Affinity {
    Affinity { attribute: attribute.to_owned(), operator, value: value.to_owned(), weight }
}

fn evaluation(job: &Job) -> Evaluation {
    let id = EvalId::from_random(1);
    let job_id = job.id.clone();
    Evaluation::pending(id, job_id, job.priority, EvalTrigger::JobRegister, Timestamp::NEVER)
}

/// `count` running allocations of a job with `memory` MB each, distributed over the nodes in turn.
fn live(nodes: &[Arc<Node>], job: &str, count: usize, memory: u64) -> Vec<Arc<Allocation>> {
    let mut job = service(job, count as u32);
    job.groups[0].tasks[0].resources = Resources { cpu_mhz: memory / 4 + 1, memory_mb: memory, ..Resources::default() };
    let job = Arc::new(job);
    let placed = |number: usize| Arc::new(allocation(&job, &nodes[number % nodes.len()], number as u32));
    (0..count).map(placed).collect()
}

fn allocation(job: &Arc<Job>, node: &Node, number: u32) -> Allocation {
    let id = model::AllocId::from_random(u128::from(number) + 1);
    let eval_id = EvalId::from_random(1);
    Allocation {
        node_name: node.name.clone(),
        slot: number,
        client: ClientStatus::Running,
        created_at_index: Index(1),
        modified_at_index: Index(1),
        ..Allocation::pending(id, eval_id, node.id, Arc::clone(job), "main", Timestamp::NEVER)
    }
}
