//! `cargo xtask bench mesh`: requests from an allocation on one node to identical web servers on another.
//!
//! ```text
//!   n1: wrk ─┬─ mesh proxy ══ mTLS ══ mesh proxy ── nginx :n2     a service in strict mode
//!            ├─ HAProxy ═══════ mTLS ═══════ HAProxy ── nginx         two sidecars, in the allocations' networks
//!            └───────────────────────────────────────── nginx         a service outside the mesh
//! ```
//!
//! The HAProxies are the cheapest sidecars: TCP mode, one thread, TLS 1.3 with AES-128-GCM. One pair
//! has the default buffers and one has large ones; the faster counts. All processes share the machine's cores.

use super::haproxy::Pair;
use super::jobs::{run_callers, run_web_server};
use super::lab::PACKAGES;
use super::web::{self, WEB_PORT};
use crate::setup;
use anyhow::{Context, Result, ensure};
use bench_report::{Parts, Report, Row, Sample, Series, alternate};
use netns::mesh::{set_mode, wait_for_status, write_config};
use netns::{Cluster, ClusterOptions, Lab, Machine, Process, app};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

const PARTS: [&str; 5] = ["keep-alive", "large", "close", "outside", "memory"];
const ROUNDS: usize = 9;
/// The length of a sample.
const SECONDS: u64 = 1;
/// The same for sidecars that get a connection per request. Their first 64 handshakes alone can take over a second.
const HANDSHAKE_SECONDS: u64 = 5;
const KEEP_ALIVE: Load = Load::Kept { connections: 64 };

const PAIR_TARGET: f64 = 1.2;
const CLOSE_TARGET: f64 = 0.3;
/// A smaller difference is noise.
const OUTSIDE_TARGET: f64 = 0.97;
const MEMORY_TARGET_KB: f64 = 200.0;
/// The allocations over which memory is averaged. Each is a service of its own.
const CALLERS: usize = 40;

/// The services in strict mode. The second is declared as HTTP.
const MESHED: [&str; 2] = ["meshed", "meshed-http"];

#[derive(Clone, Copy)]
enum Load {
    Kept { connections: u32 },
    ConnectionPerRequest,
}

/// A name, and the address that the client dials.
#[derive(Clone, Copy)]
struct Way(&'static str, SocketAddr);

struct Bench {
    client: Machine,
    mesh: Way,
    http: Way,
    plain: Way,
    pairs: [Way; 2],
    sidecars: Vec<Process>,
    cluster: Cluster,
}

pub fn run(selected: &[String]) -> Result<()> {
    let parts = Parts::new(selected, &PARTS)?;
    setup::ensure_installed(&PACKAGES)?;
    Lab::reap_dead()?;
    let mut bench = Bench::set_up()?;
    let mut report = Report::new("mesh");
    let against_pairs = [
        ("keep-alive", "1 KB requests, keep-alive connections", "kilobyte", KEEP_ALIVE),
        ("large", "1 MB bodies", "large", Load::Kept { connections: 8 }),
    ];
    for (_, name, path, load) in against_pairs.into_iter().filter(|(part, ..)| parts.has(part)) {
        let [mesh, http, plain, pair, large_pair] = bench.rates(bench.ways(), path, load)?;
        let row = Row::rate(name, "requests/s", mesh).baseline(pair).baseline(large_pair);
        report.add(row.reference(http).reference(plain).target_ratio(PAIR_TARGET));
    }
    if parts.has("close") {
        let ways = [bench.mesh, bench.http, bench.plain, bench.pairs[0]];
        let [mesh, http, plain, pair] = bench.rates(ways, "kilobyte", Load::ConnectionPerRequest)?;
        let row = Row::rate("a connection per request", "requests/s", mesh).baseline(plain);
        report.add(row.reference(http).reference(pair).target_ratio(CLOSE_TARGET));
    }
    if parts.has("outside") {
        bench.outside()?.into_iter().for_each(|row| report.add(row));
    }
    if parts.has("memory") {
        report.add(bench.memory()?);
    }
    bench.cluster.lab.passed();
    drop(bench);
    Ok(report.finish()?)
}

impl Bench {
    fn set_up() -> Result<Bench> {
        let mut cluster = Cluster::create("mesh", ClusterOptions { servers: 1, nodes: 2 })?;
        cluster.stop_captures();
        cluster.start_servers()?;
        cluster.start_agents()?;
        let client = run_callers(&cluster, "client", "n1", 1)?.remove(0);
        // With a new connection per request, tens of thousands of ports are in TIME-WAIT.
        client.run(&["sysctl", "-qw", "net.ipv4.ip_local_port_range=1024 65535", "net.ipv4.tcp_tw_reuse=1"])?;
        let mesh = Way("meshctl", run_web_server(&cluster, MESHED[0], "n2")?);
        let http = Way("meshctl, as HTTP", run_web_server(&cluster, MESHED[1], "n2")?);
        let plain = Way("unencrypted", run_web_server(&cluster, "plain", "n2")?);
        write_config(&cluster, r#"{"Kind": "service-defaults", "Name": "meshed-http", "Protocol": "http"}"#)?;
        let sidecars = [start_pair(&cluster, &client, 901, 16 << 10)?, start_pair(&cluster, &client, 902, 256 << 10)?];
        let pairs = [("HAProxy pair", 901), ("HAProxy pair, large buffers", 902)]
            .map(|(name, port)| Way(name, (Ipv4Addr::LOCALHOST, port).into()));
        let sidecars = sidecars.into_iter().flatten().collect();
        let bench = Bench { client, mesh, http, plain, pairs, sidecars, cluster };
        bench.set_mode("strict")?;
        bench.ways().iter().try_for_each(|way| wait_for_status(&bench.client, way.1, "/", 200))?;
        Ok(bench)
    }

    fn ways(&self) -> [Way; 5] {
        [self.mesh, self.http, self.plain, self.pairs[0], self.pairs[1]]
    }

    fn set_mode(&self, mode: &str) -> Result<()> {
        MESHED.into_iter().try_for_each(|service| set_mode(&self.cluster, Some(service), mode).map(drop))
    }

    fn sample(&self, Way(_, address): Way, path: &str, load: Load) -> Result<Sample> {
        let url = format!("http://{address}/{path}");
        match load {
            Load::Kept { connections } => {
                web::wrk_when_connected(&self.client, &url, connections, Duration::from_secs(SECONDS))
            }
            Load::ConnectionPerRequest => {
                let is_pair = self.pairs.iter().any(|pair| pair.1 == address);
                let seconds = if is_pair { HANDSHAKE_SECONDS } else { SECONDS };
                web::wrk(&self.client, &url, &["-c64", "-H", "Connection: close"], &seconds.to_string())
            }
        }
    }

    fn rates<const N: usize>(&self, ways: [Way; N], path: &str, load: Load) -> Result<[Series; N]> {
        let samples = alternate(ROUNDS, &ways, |way| self.sample(*way, path, load))?;
        Ok(std::array::from_fn(|index| Series::new(ways[index].0, &samples[index])))
    }

    /// The service outside the mesh, while others are in it and while none is.
    fn outside(&self) -> Result<[Row; 2]> {
        let samples = alternate(ROUNDS, &["strict", "off"], |mode| {
            self.set_mode(mode)?;
            let sample = |load| self.sample(self.plain, "kilobyte", load);
            anyhow::Ok([sample(KEEP_ALIVE)?, sample(Load::ConnectionPerRequest)?])
        })?;
        self.set_mode("strict")?;
        let names = ["outside the mesh, keep-alive connections", "outside the mesh, a connection per request"];
        Ok(std::array::from_fn(|load| {
            let series = |name, rounds: &[[Sample; 2]]| {
                Series::new(name, &rounds.iter().map(|round| round[load]).collect::<Vec<_>>())
            };
            let row = Row::rate(names[load], "requests/s", series("beside the mesh", &samples[0]));
            row.baseline(series("without a mesh", &samples[1])).target_ratio(OUTSIDE_TARGET)
        }))
    }

    /// How much a new mesh proxy grows with each allocation that is in the mesh and has called a service.
    fn memory(&self) -> Result<Row> {
        // This one may reuse memory that the load has left behind.
        netns::sh(&format!("kill -KILL {}", self.mesh_pid()?))?;
        set_mode(&self.cluster, None, "permissive")?;
        wait_for_status(&self.client, self.mesh.1, "/", 200)?;
        let pid = self.mesh_pid()?;
        let before = anonymous_kb(pid)?;
        for caller in run_callers(&self.cluster, "caller", "n1", CALLERS)? {
            wait_for_status(&caller, self.mesh.1, "/kilobyte", 200)?;
        }
        let each = (anonymous_kb(pid)? - before) / CALLERS as f64;
        let row = Row::cost("memory per meshed allocation", "KB", Series::one("meshctl", each));
        let sidecar = Series::one("a HAProxy", anonymous_kb(self.sidecars[0].pid())?);
        Ok(row.baseline(sidecar).target(MEMORY_TARGET_KB).note("resident anonymous memory, without the kernel's"))
    }

    /// The first node's mesh proxy.
    fn mesh_pid(&self) -> Result<u32> {
        let directory = self.cluster.agent_dir(0).join("connect");
        let pids = netns::pids_with_argument(&directory.to_string_lossy())?;
        ensure!(pids.len() == 1, "expected one mesh process, found {pids:?}");
        Ok(pids[0])
    }
}

fn anonymous_kb(pid: u32) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kb = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB")?.parse().ok());
    kb.with_context(|| format!("process {pid} has no RssAnon"))
}

/// Starts sidecars for the service `plain`. The client's listens on this port of localhost.
fn start_pair(cluster: &Cluster, client: &Machine, port: u16, buffer_bytes: usize) -> Result<[Process; 2]> {
    let server = app::instances(cluster, "plain")?.pop().context("the service has no instance")?;
    let pair = Pair { client, server: &server.network, server_address: server.address.ip(), port, buffer_bytes };
    pair.start(&cluster.lab, (Ipv4Addr::LOCALHOST, WEB_PORT).into())
}
