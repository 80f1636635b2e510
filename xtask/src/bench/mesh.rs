//! `cargo xtask bench mesh`: requests from an allocation on one node to identical web servers on another.
//!
//! ```text
//!   n1: wrk ─┬─ mesh process ══ mTLS ══ mesh process ── nginx :n2     a service in strict mode
//!            ├─ HAProxy ═══════ mTLS ═══════ HAProxy ── nginx         two sidecars, in the allocations' networks
//!            └───────────────────────────────────────── nginx         a service outside the mesh
//! ```
//!
//! The HAProxies are the cheapest sidecars: TCP mode, one thread, TLS 1.3 with AES-128-GCM. One pair
//! has the default buffers and one has large ones; the faster counts. All processes share the machine's cores.

use super::lab::PACKAGES;
use super::web::{self, WEB_PORT};
use crate::setup;
use anyhow::{Context, Result, ensure};
use bench_report::{Parts, Report, Row, Sample, Series, alternate};
use netns::instances::wait_for_backends;
use netns::mesh::{set_mode, wait_for_status, write_config};
use netns::{Cluster, ClusterOptions, Lab, Machine, Process, app};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

const PARTS: [&str; 5] = ["keep-alive", "large", "close", "outside", "memory"];
const TURNS: usize = 9;
/// The length of a sample.
const SECONDS: u64 = 1;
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
        ("keep-alive", "1 KB requests, kept connections", "kilobyte", KEEP_ALIVE),
        ("large", "1 MB bodies", "large", Load::Kept { connections: 8 }),
    ];
    for (_, name, path, load) in against_pairs.into_iter().filter(|(part, ..)| parts.has(part)) {
        let [mesh, http, plain, pair, large_pair] = bench.rates(path, load)?;
        let row = Row::rate(name, "requests/s", mesh).baseline(pair).baseline(large_pair);
        report.add(row.reference(http).reference(plain).target_ratio(PAIR_TARGET));
    }
    if parts.has("close") {
        let [mesh, http, plain, pair, _] = bench.rates("kilobyte", Load::ConnectionPerRequest)?;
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
        let client = run_callers(&cluster, "client", 1)?.remove(0);
        // With a new connection per request, tens of thousands of ports are in TIME-WAIT.
        client.run(&["sysctl", "-qw", "net.ipv4.ip_local_port_range=1024 65535", "net.ipv4.tcp_tw_reuse=1"])?;
        let mesh = Way("meshctl", run_web_server(&cluster, MESHED[0])?);
        let http = Way("meshctl, as HTTP", run_web_server(&cluster, MESHED[1])?);
        let plain = Way("unencrypted", run_web_server(&cluster, "plain")?);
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
                web::wrk(&self.client, &url, &["-c64", "-H", "Connection: close"], &SECONDS.to_string())
            }
        }
    }

    /// A series for each of [`Self::ways`].
    fn rates(&self, path: &str, load: Load) -> Result<[Series; 5]> {
        let ways = self.ways();
        let samples = alternate(TURNS, &ways, |way| self.sample(*way, path, load))?;
        Ok(std::array::from_fn(|index| Series::new(ways[index].0, &samples[index])))
    }

    /// The service outside the mesh, while others are in it and while none is.
    fn outside(&self) -> Result<[Row; 2]> {
        let samples = alternate(TURNS, &["strict", "off"], |mode| {
            self.set_mode(mode)?;
            let sample = |load| self.sample(self.plain, "kilobyte", load);
            anyhow::Ok([sample(KEEP_ALIVE)?, sample(Load::ConnectionPerRequest)?])
        })?;
        self.set_mode("strict")?;
        let names = ["outside the mesh, kept connections", "outside the mesh, a connection per request"];
        Ok(std::array::from_fn(|load| {
            let series = |name, turns: &[[Sample; 2]]| {
                Series::new(name, &turns.iter().map(|turn| turn[load]).collect::<Vec<_>>())
            };
            let row = Row::rate(names[load], "requests/s", series("beside the mesh", &samples[0]));
            row.baseline(series("without a mesh", &samples[1])).target_ratio(OUTSIDE_TARGET)
        }))
    }

    /// How much a new mesh process grows with each allocation that is in the mesh and has called a service.
    fn memory(&self) -> Result<Row> {
        // This one may reuse memory that the load has left behind.
        netns::sh(&format!("kill -KILL {}", self.mesh_pid()?))?;
        set_mode(&self.cluster, None, "permissive")?;
        wait_for_status(&self.client, self.mesh.1, "/", 200)?;
        let pid = self.mesh_pid()?;
        let before = anonymous_kb(pid)?;
        for caller in run_callers(&self.cluster, "caller", CALLERS)? {
            wait_for_status(&caller, self.mesh.1, "/kilobyte", 200)?;
        }
        let each = (anonymous_kb(pid)? - before) / CALLERS as f64;
        let row = Row::cost("memory per meshed allocation", "KB", Series::one("meshctl", each));
        let sidecar = Series::one("a HAProxy", anonymous_kb(self.sidecars[0].pid())?);
        Ok(row.baseline(sidecar).target(MEMORY_TARGET_KB).note("resident anonymous memory, without the kernel's"))
    }

    /// The first node's mesh process.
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

fn run_job(cluster: &Cluster, name: &str, text: &str) -> Result<()> {
    let file = cluster.lab.dir().join(format!("{name}.nomad.hcl"));
    std::fs::write(&file, text)?;
    cluster.meshctl(&["job", "run", "-detach", &file.to_string_lossy()]).map(drop)
}

fn service(name: &str) -> String {
    format!("service {{\n name = {name:?}\n port = \"http\"\n meta {{ vip_port = \"80\" }}\n}}\n")
}

/// Returns the service's virtual address.
fn run_web_server(cluster: &Cluster, name: &str) -> Result<SocketAddr> {
    run_job(cluster, name, &web::job(name, "", &service(name)))?;
    wait_for_backends(cluster, name, 1)?;
    app::vip(cluster, name)
}

/// Runs idle allocations on the first node, each with a service of its own, and returns their networks.
fn run_callers(cluster: &Cluster, job: &str, count: usize) -> Result<Vec<Machine>> {
    let names: Vec<String> = (0..count).map(|number| format!("{job}-{number}")).collect();
    let group = |name: &String| {
        let service = service(name);
        format!(
            r#"group "{name}" {{
  constraint {{
    attribute = "${{node.unique.name}}"
    value     = "n1"
  }}
  network {{
    mode = "bridge"
    port "http" {{ to = {WEB_PORT} }}
  }}
  ephemeral_disk {{ size = 110 }}
  {service}
  task "idle" {{
    driver = "exec"
    config {{
      command = "/bin/sleep"
      args    = ["3600"]
    }}
    resources {{
      cpu    = 10
      memory = 16
    }}
  }}
}}
"#
        )
    };
    run_job(cluster, job, &format!("job {job:?} {{\n{}}}\n", names.iter().map(group).collect::<String>()))?;
    let network = |name: &String| {
        wait_for_backends(cluster, name, 1)?;
        Ok(app::instances(cluster, name)?.pop().context("the service has no instance")?.network)
    };
    names.iter().map(network).collect()
}

/// Starts sidecars for the service `plain`. The client's listens on this port of localhost.
fn start_pair(cluster: &Cluster, client: &Machine, port: u16, buffer_bytes: usize) -> Result<[Process; 2]> {
    let server = app::instances(cluster, "plain")?.pop().context("the service has no instance")?;
    let pem = cluster.lab.dir().join(format!("sidecar-{port}.pem")).display().to_string();
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    netns::sh(&format!("openssl req -x509 {key} -subj /CN=sidecar -keyout {pem} -out {pem}.crt"))?;
    std::fs::write(&pem, [std::fs::read(format!("{pem}.crt"))?, std::fs::read(&pem)?].concat())?;
    let tls = format!(
        "ssl crt {pem} ca-file {pem}.crt verify required ssl-min-ver TLSv1.3 ciphersuites TLS_AES_128_GCM_SHA256"
    );
    let start = |machine: &Machine, side: &str, bind: String, target: String| {
        let config = format!(
            "global\n  nbthread 1\n  maxconn 4096\n  tune.bufsize {buffer_bytes}\ndefaults\n  mode tcp\n  \
             timeout connect 2s\n  timeout client 30s\n  timeout server 30s\nlisten web\n  bind {bind}\n  \
             server a {target}\n"
        );
        let name = format!("haproxy-{side}-{port}");
        let file = cluster.lab.dir().join(format!("{name}.cfg"));
        std::fs::write(&file, config)?;
        cluster.lab.spawn(machine, &name, &["haproxy", "-db", "-f", &file.to_string_lossy()])
    };
    let inbound = format!("{}:{port} {tls}", server.address.ip());
    Ok([
        start(client, "outbound", format!("127.0.0.1:{port}"), inbound.clone())?,
        start(&server.network, "inbound", inbound, format!("127.0.0.1:{WEB_PORT}"))?,
    ])
}
