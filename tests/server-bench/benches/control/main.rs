//! Benchmark of the control plane against its targets: three servers in this process, connected by Raft
//! with fsync and mTLS. For comparison, the bare disk and a bare mTLS service are measured in the same run.
//!
//! `cargo xtask bench control writes` runs only that part; see [`PARTS`] for the others. What a lost leader or its
//! disk costs takes real processes: `cargo xtask chaos servers` measures that.

mod access;
mod agents;
#[path = "../shared/cluster.rs"]
#[expect(dead_code, reason = "the other benchmarks use the rest")]
mod cluster;
mod echo;
mod floor;
#[path = "../../../../control/process/server/tests/support/mod.rs"]
#[expect(dead_code, reason = "the tests use the rest")]
mod support;
mod traffic_load;
mod waiters;

use agents::Fleet;
use bench_report::{CONTINUE_ENV, Parts, Report, Row, Series};
use catalog::Catalog;
use cluster::Cluster;
use cluster_state::{Command, KvChange};
use model::Timestamp;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::json;
use server::{Mode, Server, ServerConfig, Timing};
use std::io::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};
use tokio::task::JoinSet;
use tonic::transport::Channel;
use waiters::Waiters;

const NAME: &str = "control";
/// Each runs in a process of its own. In the memory that another part has freed, ten thousand queries seem to need none.
const PARTS: [&str; 9] = ["idle", "writes", "access", "agents", "instances", "waiting", "relayed", "traffic", "large"];
/// Agents that run the allocations.
const FLEET: u128 = 20;
/// Rates are measured in rounds that alternate with their baselines, each for this long.
const SAMPLE: Duration = Duration::from_millis(400);
const SAMPLES: usize = 12;
/// The rank of the sample that counts among the samples of a rate, from the best. Not the median: other users of the
/// processor and the disk slow samples down, some to a half, and never speed one up.
const COUNTS: usize = SAMPLES / 4;
const VALUE_BYTES: usize = 256;
/// For ten thousand connections to two servers, each of which takes a third of the files for its clients. Some containers
/// allow no more.
const FILES_WANTED: u64 = 20_000;
/// Connections shared by all writers; HTTP/2 multiplexes calls.
const CHANNELS: usize = 8;

fn main() -> Result<(), bench_report::Error> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let Some((waiters::ROLE, rest)) = arguments.split_first().map(|(role, rest)| (role.as_str(), rest)) {
        waiters::run(rest);
        return Ok(());
    }
    let parts = Parts::from_args(&PARTS)?;
    let parts: Vec<&str> = PARTS.into_iter().filter(|part| parts.has(part)).collect();
    if let [part] = parts[..] {
        return measure(part);
    }
    if std::env::var_os(CONTINUE_ENV).is_none() {
        Report::remove(NAME)?;
    }
    for part in parts {
        let mut program = std::process::Command::new(std::env::current_exe().unwrap());
        let ended = program.arg(part).env(CONTINUE_ENV, "1").status().unwrap();
        assert!(ended.success(), "`{part}` ended with {ended}");
    }
    Ok(())
}

fn measure(part: &str) -> Result<(), bench_report::Error> {
    // Log output of the servers, if RUST_LOG enables it.
    let filter = tracing_subscriber::EnvFilter::from_default_env();
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();
    // Not even root may raise it in some containers. Then fewer queries wait.
    if getrlimit(Resource::RLIMIT_NOFILE).unwrap().0 < FILES_WANTED {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, FILES_WANTED, FILES_WANTED);
    }
    // As `meshctl server` does.
    malloc::grow_at_once();
    malloc::merge_when_freed();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let mut report = Report::new(NAME);
    runtime.block_on(async {
        let mut cluster = Cluster::start(3, set_timing).await;
        match part {
            "idle" => idle(&mut report).await,
            "writes" => writes(&mut report, &cluster).await,
            "access" => access::measure(&mut report).await,
            "agents" => agents(&mut report, &cluster).await,
            "instances" => instances(&mut report, &cluster, "", Row::target).await,
            "waiting" => waiting(&mut report, &cluster).await,
            "relayed" => waiting_through_a_node(&mut report, &cluster).await,
            "traffic" => traffic_load::measure(&mut report, &cluster).await,
            _ => large_state(&mut report, &mut cluster).await,
        }
        cluster.shutdown().await;
    });
    report.finish()
}

/// A single measurement of which less is better.
fn cost(name: impl Into<String>, unit: &str, value: f64) -> Row {
    Row::cost(name, unit, Series::one("meshctl", value))
}

/// The default timing, with a heartbeat every five seconds.
fn set_timing(config: &mut ServerConfig) {
    config.timing = Timing { heartbeat_interval: Duration::from_secs(5), ..Timing::default() };
}

fn config(dir: &Path, name: &str, mode: Mode) -> ServerConfig {
    let mut config = support::config(dir, name, mode);
    set_timing(&mut config);
    config
}

async fn idle(report: &mut Report) {
    let cpu = cpu_seconds();
    let began = Instant::now();
    tokio::time::sleep(Duration::from_secs(5)).await;
    let share = (cpu_seconds() - cpu) / began.elapsed().as_secs_f64();
    report.add(cost("idle: memory of a server", "MiB", resident_kib() / 1024.0 / 3.0).target(60.0));
    report.add(cost("idle: CPU of a server", "% of a core", share * 100.0 / 3.0).target(1.0));
}

async fn writes(report: &mut Report, cluster: &Cluster) {
    let dir = cluster.dir.path().to_owned();
    let synced = tokio::task::spawn_blocking(move || floor::majority_syncs(&dir, VALUE_BYTES)).await.unwrap();
    let credentials = cluster.credentials();
    let echo = echo::start(&credentials).await;
    let channels = |address| -> Vec<Channel> {
        let name = pki::server_name(model::ServerId(1));
        let config = credentials.client_config().unwrap();
        (0..CHANNELS).map(|_| pki::channel(address, &name, config.clone()).unwrap()).collect()
    };
    let echoes = channels(echo);
    let servers = channels(cluster.servers[0].rpc_address());
    let path = cluster.dir.path().join("raw");
    for writers in [1, 64, 256] {
        let mut raw = Vec::new();
        let mut answered = Vec::new();
        let mut written = Vec::new();
        for _ in 0..SAMPLES {
            if writers == 1 {
                let path = path.clone();
                raw.push(tokio::task::spawn_blocking(move || append_and_sync(&path)).await.unwrap());
            }
            answered.push(rate(writers, &echoes, |channel| echo::call(channel, VALUE_BYTES)).await);
            written.push(rate(writers, &servers, |channel| write(channel, VALUE_BYTES)).await);
        }
        let longest =
            |samples: &[Sample]| samples.iter().map(|sample| sample.longest).max().unwrap().as_secs_f64() * 1e3;
        let row =
            Row::rate(format!("committed writes through mTLS, {writers} writers"), "1/s", counted("meshctl", &written));
        let calls = counted("mTLS echo", &answered);
        report.add(if writers == 1 {
            // A call to the leader, one to another server, and a majority's disks.
            let floor = 1.0 / (2.0 / calls.value() + synced.as_secs_f64());
            let row = row.reference(calls).reference(Series::one("two calls and two of three syncs alone", floor));
            row.baseline(counted("one thread, append and fdatasync", &raw)).target_ratio(0.25)
        } else {
            row.baseline(calls).target_ratio(0.5)
        });
        let row = cost(format!("longest write, {writers} writers"), "ms", longest(&written));
        report.add(row.baseline(Series::one("mTLS echo", longest(&answered))));
    }
}

/// What callers achieved that each wait for one call at a time.
#[derive(Clone, Copy, Default)]
struct Sample {
    per_second: f64,
    longest: Duration,
}

/// The rate that counts: see [`COUNTS`].
fn counted(name: &str, samples: &[Sample]) -> Series {
    let mut rates: Vec<f64> = samples.iter().map(|sample| sample.per_second).collect();
    let series = Series::values(name, rates.iter().copied());
    rates.sort_by(|a, b| b.total_cmp(a));
    series.with_statistic("better quartile", rates[COUNTS])
}

async fn write(channel: Channel, value_bytes: usize) {
    static WRITES: AtomicU64 = AtomicU64::new(1);
    let number = WRITES.fetch_add(1, Ordering::Relaxed);
    let key = format!("bench/{}", number % 1000);
    let command = Command::ChangeKv(KvChange::Set { key, value: vec![7; value_bytes], flags: 0, cas: None });
    // No two commands of a server are of the same time.
    cluster::propose(channel, Timestamp(number), command).await;
}

async fn rate<F: Future<Output = ()> + Send>(
    callers: usize,
    channels: &[Channel],
    call: impl Fn(Channel) -> F + Copy + Send + Sync + 'static,
) -> Sample {
    let began = Instant::now();
    let calls = (0..callers).map(|caller| {
        let channel = channels[caller % channels.len()].clone();
        tokio::spawn(async move {
            let mut count = 0_u32;
            let mut longest = Duration::ZERO;
            while began.elapsed() < SAMPLE {
                let request = Instant::now();
                call(channel.clone()).await;
                (count, longest) = (count + 1, longest.max(request.elapsed()));
            }
            (count, longest)
        })
    });
    let mut total = 0;
    let mut longest = Duration::ZERO;
    for call in calls.collect::<Vec<_>>() {
        let (count, took) = call.await.unwrap();
        (total, longest) = (total + count, longest.max(took));
    }
    Sample { per_second: f64::from(total) / began.elapsed().as_secs_f64(), longest }
}

fn append_and_sync(path: &Path) -> Sample {
    let mut file = std::fs::File::create(path).unwrap();
    let began = Instant::now();
    let mut count = 0_u32;
    while began.elapsed() < SAMPLE {
        file.write_all(&[7; VALUE_BYTES]).unwrap();
        file.sync_data().unwrap();
        count += 1;
    }
    Sample { per_second: f64::from(count) / began.elapsed().as_secs_f64(), ..Sample::default() }
}

/// Thousands of agents with sessions at the leader that only send heartbeats, and are then all lost at once.
async fn agents(report: &mut Report, cluster: &Cluster) {
    const AGENTS: u128 = 5000;
    let before = resident_kib();
    let began = Instant::now();
    let sessions = agents::idle_sessions(&cluster.servers[0], AGENTS).await;
    report.add(cost("5,000 agents join and open sessions", "s", began.elapsed().as_secs_f64()));
    tokio::time::sleep(Duration::from_secs(5)).await;
    // Both ends of each session are in this process.
    report.add(cost("5,000 agents: memory of a session", "KiB", (resident_kib() - before) / AGENTS as f64));
    let cpu = cpu_seconds();
    let began = Instant::now();
    tokio::time::sleep(Duration::from_secs(10)).await;
    let share = (cpu_seconds() - cpu) / began.elapsed().as_secs_f64();
    report.add(cost("5,000 agents: CPU of servers and agents, idle", "% of a core", share * 100.0));
    let channel = cluster.leader_channel();
    let mut took = Vec::new();
    for _ in 0..500 {
        let began = Instant::now();
        write(channel.clone(), VALUE_BYTES).await;
        took.push(began.elapsed());
    }
    report.add(cost("5,000 agents: a write, median", "ms", at(&mut took, 0.5)));
    report.add(cost("5,000 agents: a write, p99", "ms", at(&mut took, 0.99)));
    drop(sessions);
    instances(report, cluster, "after their loss: ", |row, _| row).await;
}

/// Ten thousand instances registered by their agents at once, and then single ones, as seen by a
/// client of another server. `phase` precedes the rows' names, and `target` sets their targets, if any apply.
async fn instances(report: &mut Report, cluster: &Cluster, phase: &str, target: fn(Row, f64) -> Row) {
    const AT_ONCE: usize = 10_000;
    let fleet = Fleet::join(&cluster.servers[0], FLEET).await;
    fleet.place(&cluster.servers[0], "many", 5, AT_ONCE / 5).await;
    let began = Instant::now();
    fleet.run_all();
    let committed = fleet.wait_for_instances(1, AT_ONCE).await - began;
    let everywhere = fleet.wait_for_instances(fleet.len(), AT_ONCE).await - began;
    let secs = committed.as_secs_f64();
    report.add(target(cost(format!("{phase}10,000 instances at once, committed"), "s", secs), 2.0));
    let rate = Series::one("meshctl", AT_ONCE as f64 / secs);
    report
        .add(target(Row::rate(format!("{phase}10,000 instances at once, registered"), "instances/s", rate), 25_000.0));
    let spread = everywhere.as_secs_f64() - secs;
    report.add(target(cost(format!("{phase}10,000 instances at once, then known to every agent"), "s", spread), 1.0));

    const SINGLE: usize = 200;
    let allocs = fleet.place(&cluster.servers[0], "single", 1, SINGLE).await;
    let reader = &cluster.servers[2];
    let mut index = index_of(&support::get(reader, "/v1/service/single-0").await);
    let mut took = Vec::new();
    for id in allocs {
        let path = format!("/v1/service/single-0?stale&index={index}&wait=10s");
        let (seen, began) = tokio::join!(
            async {
                let reply = support::get(reader, &path).await;
                (index_of(&reply), Instant::now())
            },
            async {
                // The client has to be waiting already.
                tokio::time::sleep(Duration::from_millis(5)).await;
                let began = Instant::now();
                fleet.run(id);
                began
            }
        );
        index = seen.0;
        took.push(seen.1 - began);
    }
    for (statistic, share, bound) in [("median", 0.5, 3.0), ("p99", 0.99, 10.0)] {
        let name = format!("{phase}registered through one server, read at another, {statistic}");
        report.add(target(cost(name, "ms", at(&mut took, share)), bound));
    }
}

fn index_of(reply: &support::Reply) -> u64 {
    reply.header("X-Nomad-Index").unwrap().parse().unwrap()
}

/// Blocking queries of Consul's clients, which ask the agent of their node.
async fn waiting_through_a_node(report: &mut Report, cluster: &Cluster) {
    const COUNT: usize = 4000;
    let server = &cluster.servers[0];
    let token = support::token(server, model::Role::Agent).await;
    let id = model::NodeId::from_random(u128::MAX);
    let credentials = support::enrol(server.rpc_address(), &token, "asking", Some(id)).await.unwrap();
    let path = "/consul/v1/health/service/unknown?stale&index=1000000000";
    let before = resident_kib();
    let cpu = cpu_seconds();
    let mut queries = JoinSet::new();
    for _ in 0..COUNT / 100 {
        let channel = support::channel(server.rpc_address(), &credentials);
        for _ in 0..100 {
            queries.spawn(support::send_over(channel.clone(), "GET", path, String::new()));
        }
    }
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(queries.try_join_next().is_none(), "a query does not wait");
    // Both ends of each are in this process.
    let each = (resident_kib() - before) / COUNT as f64;
    report.add(cost("4,000 blocking queries through a node, with TLS: memory of each", "KiB", each));
    report.add(cost(
        "4,000 blocking queries through a node: CPU time to begin one",
        "ms",
        (cpu_seconds() - cpu) * 1e3 / COUNT as f64,
    ));
}

/// Blocking queries at two servers, ten per service, and how a single change affects them.
async fn waiting(report: &mut Report, cluster: &Cluster) {
    const CHANGED: usize = 50;
    let fleet = Fleet::join(&cluster.servers[0], FLEET).await;
    let allocs = fleet.place(&cluster.servers[0], "watched", CHANGED, 1).await;
    let servers = &cluster.servers[1..];
    let mut index = 0;
    for server in servers {
        index = index.max(index_of(&support::get(server, "/v1/service/watched-0").await));
    }
    let (files, _) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    // Some of the servers' clients are others.
    let count = ((files as usize / 3 - 100) * servers.len()).min(10_000) / 10 * 10;
    let addresses: Vec<_> = servers.iter().map(|server| server.http_address().unwrap()).collect();
    let before = resident_kib();
    let mut waiters = tokio::task::block_in_place(|| Waiters::start(&addresses, index, count, count / 10));
    tokio::time::sleep(Duration::from_secs(2)).await;
    let each = (resident_kib() - before) / count as f64;
    report.add(cost(format!("{count} blocking queries: memory of each"), "KiB", each).target(16.0));

    let mut took = Vec::new();
    let mut wrong = 0;
    for (service, id) in fleet.services_of(&allocs, "watched-") {
        let began = SystemTime::now();
        fleet.run(id);
        let mut left = 10;
        while left > 0 {
            let (of, at) = tokio::task::block_in_place(|| waiters.next_answer()).unwrap();
            if of == service {
                took.push(at.duration_since(began).unwrap());
                left -= 1;
            } else {
                wrong += 1;
            }
        }
    }
    wrong += tokio::task::block_in_place(|| waiters.end()).len();
    report
        .add(cost("blocking queries: one change reaches its ten readers, p99", "ms", at(&mut took, 0.99)).target(20.0));
    report.add(cost("blocking queries: answered without a change", "queries", wrong as f64).target(0.0));
}

/// A hundred thousand allocations with an instance each: the time a server takes to start with
/// them, and of writes while a snapshot is taken.
async fn large_state(report: &mut Report, cluster: &mut Cluster) {
    const ALL: usize = 100_000;
    let fleet = Fleet::join(&cluster.servers[0], FLEET).await;
    // A job has at most 50,000 allocations.
    for name in ["large", "larger", "largest"] {
        fleet.place(&cluster.servers[0], name, 50, ALL.div_ceil(150)).await;
    }
    fleet.run_all();
    fleet.wait_for_instances(1, ALL).await;

    let channel = cluster.leader_channel();
    let mut took = Vec::new();
    // A large state is written out again after as many bytes of commands as its own size.
    for _ in 0..9000 {
        let began = Instant::now();
        write(channel.clone(), 16 << 10).await;
        took.push(began.elapsed());
    }
    report.add(cost("100,000 instances: a write while a snapshot is taken, median", "ms", at(&mut took, 0.5)));
    report.add(cost("100,000 instances: a write while a snapshot is taken, p99.9", "ms", at(&mut took, 0.999)));

    let stopped = cluster.servers.pop().unwrap();
    stopped.shutdown().await;
    let pause = snapshot_pause(&cluster.dir.path().join("s3/raft"));
    report.add(cost("100,000 instances: commands wait while a snapshot begins", "ms", pause).target(10.0));
    let began = Instant::now();
    let server = Server::start(config(cluster.dir.path(), "s3", Mode::Resume), http_api::new).await;
    // The server was started on an arbitrary port, which the cluster remembers.
    let server = match server {
        Ok(server) => server,
        Err(_) => {
            let record = std::fs::read_to_string(cluster.dir.path().join("s3/server.json")).unwrap();
            let record: serde_json::Value = serde_json::from_str(&record).unwrap();
            let mut config = config(cluster.dir.path(), "s3", Mode::Resume);
            config.rpc_bind = record["rpc_advertise"].as_str().unwrap().parse().unwrap();
            Server::start(config, http_api::new).await.unwrap()
        }
    };
    let summary = support::get(&server, "/v1/service/large-0").await;
    assert!(summary.json().as_array().is_some_and(|instances| !instances.is_empty()), "{}", json!(summary.body));
    report.add(cost("100,000 instances: a server starts and serves", "s", began.elapsed().as_secs_f64()).target(3.0));
    cluster.servers.push(server);
}

/// How many milliseconds the thread that applies commands takes to begin a snapshot of the state in this directory:
/// it copies the state, which shares everything with the original, and starts a thread that writes it out.
fn snapshot_pause(directory: &Path) -> f64 {
    let files = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let newest = files.filter(|path| path.to_string_lossy().contains("snapshot-")).max().unwrap();
    let state = std::fs::read(newest).unwrap();
    let (_checksum, state) = state.split_at(4);
    let catalog = Catalog::from_image(wire::snapshot::decode(state).unwrap());
    let began = Instant::now();
    let frozen = catalog.clone();
    let written_out = std::thread::spawn(move || drop(frozen));
    let took = began.elapsed();
    written_out.join().unwrap();
    took.as_secs_f64() * 1e3
}

/// A percentile in milliseconds.
fn at(took: &mut [Duration], share: f64) -> f64 {
    took.sort_unstable();
    took[((took.len() - 1) as f64 * share) as usize].as_secs_f64() * 1e3
}

/// Memory of this process, which runs three servers and their clients.
fn resident_kib() -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

fn cpu_seconds() -> f64 {
    bench_report::cpu_time(std::process::id()).unwrap().as_secs_f64()
}
