//! End-to-end benchmark of scheduling: jobs are submitted over HTTP to three servers in this
//! process, connected by Raft with fsync, until everything is placed and committed. Nodes are only
//! records registered over the servers' RPC; no agents run.
//!
//! The second program of `cargo xtask bench scheduler`. Its parts are large, small, steady, failure, replay and
//! millions.

#[path = "../shared/cluster.rs"]
mod cluster;
mod replay;
#[path = "../../../../control/process/server/tests/support/mod.rs"]
#[expect(dead_code, reason = "the tests use the rest")]
mod support;

use bench_report::{Parts, Report, Row, Series};
use cluster::{Cluster, keep_nodes_ready, propose};
use cluster_state::{Command, EvalTrigger, Evaluation};
use model::{Epoch, EvalId, JobId, Node, NodeId, NodeResources, NodeStatus, Timestamp};
use replay::{Replay, Spent};
use serde_json::{Value, json};
use server::Server;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, oneshot};

const PROPOSED_AT: Timestamp = Timestamp(1_000_000_000);

/// Includes the parts of the scheduler's own benchmark, which gets the same arguments.
const PARTS: [&str; 10] =
    ["rate", "racks", "growth", "quick", "large", "small", "steady", "failure", "replay", "millions"];

fn main() -> Result<(), bench_report::Error> {
    let parts = Parts::from_args(&PARTS)?;
    // As `meshctl server` does.
    malloc::grow_at_once();
    malloc::merge_when_freed();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let mut report = Report::new("scheduler");
    runtime.block_on(async {
        baseline(&mut report);
        if parts.has("large") {
            one_large_job(&mut report).await;
        }
        if parts.has("small") {
            many_small_jobs(&mut report).await;
        }
        if parts.has("steady") {
            sustained(&mut report, 60).await;
        }
        if parts.has("failure") {
            a_node_fails(&mut report).await;
        }
        if parts.has("replay") {
            replayed(&mut report);
        }
        if parts.has("millions") {
            two_million(&mut report).await;
        }
    });
    report.finish()
}

fn ours(value: f64) -> Series {
    Series::one("meshctl", value)
}

/// Tracks evaluations that have ended, through a single event stream. Querying each one would cause
/// most of the load.
#[derive(Default)]
struct Endings {
    known: Mutex<HashMap<String, Ending>>,
}

enum Ending {
    Came,
    Awaited(oneshot::Sender<()>),
}

impl Endings {
    async fn follow(self: Arc<Self>, address: SocketAddr) {
        loop {
            let mut events = support::Events::at(address, "topic=Evaluation").await;
            while let Some(batch) = events.next().await {
                let ended = |event: &&Value| event["Payload"]["Evaluation"]["Status"] == "complete";
                let events = batch["Events"].as_array().into_iter().flatten();
                events.filter(ended).filter_map(|event| event["Key"].as_str()).for_each(|id| self.note(id));
            }
        }
    }

    fn note(&self, id: &str) {
        let mut known = self.known.lock().unwrap();
        if let Some(Ending::Awaited(waiting)) = known.remove(id) {
            let _ = waiting.send(());
        } else {
            known.insert(id.to_owned(), Ending::Came);
        }
    }

    /// Waits for the evaluation to end. Returns false after a timeout.
    async fn wait_for(&self, id: &str) -> bool {
        let (sender, ended) = oneshot::channel();
        {
            let mut known = self.known.lock().unwrap();
            if let Some(Ending::Came) = known.remove(id) {
                return true;
            }
            known.insert(id.to_owned(), Ending::Awaited(sender));
        }
        tokio::time::timeout(Duration::from_millis(500), ended).await.is_ok()
    }
}

/// A cluster of three servers with nodes, and the event stream that reports the ends of its evaluations.
struct Testbed {
    cluster: Cluster,
    endings: Arc<Endings>,
    follower: tokio::task::JoinHandle<()>,
}

impl Testbed {
    async fn with_nodes(count: u32, resources: NodeResources) -> Self {
        let cluster = Cluster::start(3, keep_nodes_ready).await;
        let endings = Arc::new(Endings::default());
        let follower = tokio::spawn(Arc::clone(&endings).follow(cluster.servers[0].http_address().unwrap()));
        let testbed = Self { cluster, endings, follower };
        testbed.register(count, resources).await;
        testbed
    }

    fn leader(&self) -> &Server {
        self.cluster.leader()
    }

    /// Declares a node down, as the leader does when its peers get no answer from it.
    async fn lose(&self, node_id: NodeId) {
        let jobs = support::get(self.leader(), &format!("/v1/node/{node_id}/allocations?stale")).await.json();
        let evals = jobs.as_array().unwrap().iter().map(|alloc| evaluation(alloc["JobID"].as_str().unwrap()));
        let command =
            Command::SetNodeStatus { node_id, epoch: Epoch(1), status: NodeStatus::Down, evals: evals.collect() };
        propose(self.cluster.leader_channel(), PROPOSED_AT, command).await;
    }

    async fn register(&self, count: u32, resources: NodeResources) {
        let channel = self.cluster.leader_channel();
        let numbers: Vec<u32> = (0..count).collect();
        for chunk in numbers.chunks(256) {
            let register = |number: &u32| Command::RegisterNode(Box::new(node(*number, resources)));
            let proposals = chunk.iter().map(|number| propose(channel.clone(), PROPOSED_AT, register(number)));
            futures::future::join_all(proposals).await;
        }
    }

    /// Submits a job, waits until its evaluation has ended, and returns how long that took.
    async fn place(&self, job: &Value) -> Duration {
        let began = Instant::now();
        let mut reply = support::put(self.leader(), "/v1/jobs", job).await;
        while reply.status == 429 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            reply = support::put(self.leader(), "/v1/jobs", job).await;
        }
        let answer = reply.json();
        let id = answer["EvalID"].as_str().unwrap();
        while !self.endings.wait_for(id).await {
            // The event stream may have dropped the event because it was overloaded.
            let reply = support::get(self.leader(), &format!("/v1/evaluation/{id}?stale")).await;
            // A new leader may not know the evaluation yet.
            if reply.status == 404 {
                continue;
            }
            let eval = reply.json();
            match eval["Status"].as_str().unwrap() {
                "pending" => {}
                "complete" | "canceled" => break,
                other => unreachable!("the evaluation is {other}: {eval}"),
            }
        }
        began.elapsed()
    }

    async fn shutdown(self) {
        self.follower.abort();
        self.cluster.shutdown().await;
    }
}

fn node(number: u32, resources: NodeResources) -> Node {
    let id = NodeId::from_random(u128::from(number) + 1);
    let address = std::net::IpAddr::from(std::net::Ipv4Addr::from(0x0a64_0000 + number + 1));
    Node { address, resources, ..support::node(id, &format!("n{number}"), 1) }
}

fn evaluation(job: &str) -> Evaluation {
    let bits = job.bytes().fold(7, |bits: u128, byte| bits.wrapping_mul(31) + u128::from(byte));
    let id = EvalId::from_random(bits);
    let job_id = JobId::in_default(job);
    Evaluation::pending(id, job_id, 50, EvalTrigger::NodeUpdate, Timestamp::from_secs(1))
}

fn job(id: &str, count: u32, cpu: u32, memory: u32) -> Value {
    let resources = json!({ "CPU": cpu, "MemoryMB": memory });
    let task = json!({ "Name": "t", "Driver": "exec", "Config": { "command": "/bin/true" }, "Resources": resources });
    let group = json!({ "Name": "g", "Count": count, "Tasks": [task], "EphemeralDisk": { "SizeMB": 10 } });
    json!({ "Job": { "ID": id, "Type": "service", "TaskGroups": [group] } })
}

/// The speed of the disk: records of the size of a small command, each synced before the next.
fn baseline(report: &mut Report) {
    use std::io::Write as _;
    let mut file = tempfile::tempfile().unwrap();
    let began = Instant::now();
    let mut writes = 0;
    while began.elapsed() < Duration::from_secs(2) {
        file.write_all(&[7; 1024]).unwrap();
        file.sync_data().unwrap();
        writes += 1;
    }
    let disk = Series::one("disk", f64::from(writes) / 2.0);
    report.add(Row::rate("baseline: 1 KiB written and synced, one after the other", "writes/s", disk));
}

async fn one_large_job(report: &mut Report) {
    let room = NodeResources { cpu_mhz: 1_000_000, memory_mb: 1_000_000, disk_mb: 100_000 };
    let cluster = Testbed::with_nodes(4, room).await;
    cluster.place(&job("warm", 10, 1, 10)).await;
    let mut best = Duration::MAX;
    for round in 0..5 {
        best = best.min(cluster.place(&job(&format!("large-{round}"), 2000, 1, 10)).await);
    }
    let name = "one job of 2,000 on 4 nodes, submit to committed (best of 5)";
    report.add(Row::cost(name, "ms", ours(best.as_secs_f64() * 1e3)));
    report.add(Row::rate("one job of 2,000", "placements/s", ours(2000.0 / best.as_secs_f64())).target(20_000.0));
    cluster.shutdown().await;
}

async fn many_small_jobs(report: &mut Report) {
    let room = NodeResources { cpu_mhz: 1_000_000, memory_mb: 1_000_000, disk_mb: 100_000 };
    let cluster = Arc::new(Testbed::with_nodes(4, room).await);
    cluster.place(&job("warm", 10, 1, 10)).await;
    let began = Instant::now();
    let submitters = (0..8).map(|submitter| {
        let cluster = Arc::clone(&cluster);
        tokio::spawn(async move {
            for number in 0..25 {
                cluster.place(&job(&format!("small-{submitter}-{number}"), 10, 1, 10)).await;
            }
        })
    });
    for submitter in submitters.collect::<Vec<_>>() {
        submitter.await.unwrap();
    }
    let took = began.elapsed().as_secs_f64();
    let name = "200 jobs of 10, 8 submitters that wait for each";
    report.add(Row::rate(name, "placements/s", ours(2000.0 / took)).target(5_000.0));
    Arc::into_inner(cluster).unwrap().shutdown().await;
}

/// Maximum number of connections open at once for submitting jobs.
const SUBMITTERS_MAX: usize = 500;

/// A thousand small jobs per second. Each is timed from when it was due, regardless of earlier ones.
async fn sustained(report: &mut Report, secs: u32) {
    let room = NodeResources { cpu_mhz: 10_000_000, memory_mb: 10_000_000, disk_mb: 1_000_000 };
    let cluster = Arc::new(Testbed::with_nodes(100, room).await);
    cluster.place(&job("warm", 10, 1, 10)).await;
    let submitters = Arc::new(Semaphore::new(SUBMITTERS_MAX));
    let began = Instant::now();
    let mut jobs = Vec::new();
    for number in 0..secs * 1000 {
        let due = Duration::from_millis(u64::from(number));
        if let Some(wait) = due.checked_sub(began.elapsed()) {
            tokio::time::sleep(wait).await;
        }
        let cluster = Arc::clone(&cluster);
        let submitters = Arc::clone(&submitters);
        jobs.push(tokio::spawn(async move {
            let _submitter = submitters.acquire().await.unwrap();
            cluster.place(&job(&format!("steady-{number}"), 1, 1, 10)).await;
            began.elapsed().saturating_sub(due)
        }));
    }
    let mut took = Vec::new();
    for job in jobs {
        took.push(job.await.unwrap().as_secs_f64());
    }
    took.sort_by(f64::total_cmp);
    let at = |share: f64| took[((took.len() - 1) as f64 * share) as usize] * 1e3;
    let rate = f64::from(secs * 1000) / began.elapsed().as_secs_f64();
    let name = format!("1,000 jobs a second for {secs} s on 100 nodes");
    report.add(Row::rate(format!("{name}: placed"), "jobs/s", ours(rate)));
    report.add(Row::cost(format!("{name}: due to placed, median"), "ms", ours(at(0.5))));
    report.add(Row::cost(format!("{name}: due to placed, p99"), "ms", ours(at(0.99))).target(1_000.0));
    Arc::into_inner(cluster).unwrap().shutdown().await;
}

/// Ten system jobs on 5,000 nodes, one of which goes down. Ends when every job has been evaluated
/// and nothing is pending.
async fn a_node_fails(report: &mut Report) {
    const NODES: u32 = 5000;
    let room = NodeResources { cpu_mhz: 100_000, memory_mb: 100_000, disk_mb: 100_000 };
    let cluster = Testbed::with_nodes(NODES, room).await;
    let began = Instant::now();
    for number in 0..10 {
        let mut everywhere = job(&format!("agent-{number}"), 1, 10, 10);
        everywhere["Job"]["Type"] = json!("system");
        cluster.place(&everywhere).await;
    }
    let took = ours(began.elapsed().as_secs_f64());
    report.add(Row::cost("10 system jobs on 5,000 nodes, submit to committed", "s", took));
    let failed = NodeId::from_random(1);
    let began = Instant::now();
    cluster.lose(failed).await;
    loop {
        let allocs = support::get(cluster.leader(), &format!("/v1/node/{failed}/allocations?stale")).await.json();
        let lost = allocs.as_array().unwrap().iter().filter(|alloc| alloc["ClientStatus"] == "lost").count();
        let open = support::get(cluster.leader(), "/v1/evaluations?stale&status=pending").await.json();
        if lost == 10 && open.as_array().unwrap().is_empty() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let took = ours(began.elapsed().as_secs_f64());
    report.add(Row::cost("one of these nodes fails: steady again after", "s", took).target(5.0));
    cluster.shutdown().await;
}

/// The cost of the placements themselves, without Raft, HTTP and other servers, and how it grows
/// with their number.
fn replayed(report: &mut Report) {
    const STEP: u32 = 250;
    let room = NodeResources { cpu_mhz: 400_000, memory_mb: 400_000, disk_mb: 100_000 };
    let ready = |number| Node { status: NodeStatus::Ready, ..node(number, room) };
    let mut replay = Replay::on((0..6100).map(ready).collect());
    for step in 0..4 {
        let mut spent = Spent::default();
        (step * STEP..(step + 1) * STEP).for_each(|number| replay.job(number, &mut spent));
        let Spent { planned, read, applied, notified } = spent;
        for (what, span) in [("planned", planned), ("read", read), ("applied", applied), ("notified", notified)] {
            let name = format!("one server alone, from {} placements on: {what}", step * STEP * 2000);
            report.add(Row::cost(name, "us/placement", ours(Spent::each(span, STEP))));
        }
    }
}

async fn two_million(report: &mut Report) {
    let room = NodeResources { cpu_mhz: 400_000, memory_mb: 400_000, disk_mb: 100_000 };
    let cluster = Arc::new(Testbed::with_nodes(6100, room).await);
    let before = resident_mb();
    let began = Instant::now();
    let submitters = (0..8).map(|submitter| {
        let cluster = Arc::clone(&cluster);
        tokio::spawn(async move {
            for number in 0..125 {
                cluster.place(&job(&format!("c2m-{submitter}-{number}"), 2000, 1, 10)).await;
            }
        })
    });
    for submitter in submitters.collect::<Vec<_>>() {
        submitter.await.unwrap();
    }
    let took = began.elapsed().as_secs_f64();
    let memory = (resident_mb() - before) / 3.0;
    report.add(Row::cost("two million on 6,100 nodes, 1,000 jobs of 2,000", "s", ours(took)).target(120.0));
    report.add(Row::cost("two million: memory per server", "MiB", ours(memory)).target(2048.0));
    Arc::into_inner(cluster).unwrap().shutdown().await;
}

/// Memory of this process, which runs three servers and the submitters.
fn resident_mb() -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap_or_default();
    line.split_whitespace().nth(1).and_then(|kib| kib.parse::<f64>().ok()).unwrap_or_default() / 1024.0
}
