//! `cargo xtask bench lab`: compares ways between one client and identically configured web servers, measured
//! in turns within one run.
//!
//! ```text
//!   client ── router ─┬─ n1 ══ tunnel ══ n2: allocation    ours
//!                     ├─ balancer ────── backend           nftables (DNAT, masquerade), HAProxy (TCP mode, one thread)
//!                     ├─ distant ─────── far: namespace    nftables over as many wires as ours
//!                     ├─ hop ─────────── far: namespace    plain routing over as many wires as ours
//!                     └───────────────── backend           plain routing, nobody in between
//! ```
//!
//! Client, balancers and servers share this machine's CPUs, so the way with the lowest CPU time per packet
//! reaches the highest rate. However, every virtual wire costs CPU time as well, which real wires do not: our
//! packets cross five, those through a balancer four, and directly routed ones two. So there are two more
//! ways with as many wires as ours: one through nftables, and one without a balancer, which is the upper
//! bound.
//!
//! Small datagrams are XDP frames that the far end of a machine's link sends again and again ([`netns::traffic::xdp_loop`]). So
//! they cost little more than the machine in question: the entry node, nftables or a router in its place, or a machine
//! that sends them straight back.

use crate::progress::step;
use crate::setup::Package;
use crate::{build, setup};
use anyhow::{Context, Result};
use netns::http::Connection;
use netns::traffic::xdp_loop::{self, Forwarded};
use netns::{Cluster, ClusterOptions, Lab, Machine, Process, enter, wait_for};
use serde_json::{Value, json};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub const PACKAGES: [Package; 2] = [
    Package::new("wrk", "wrk", "the load of the HTTP benchmarks"),
    Package::new("haproxy", "haproxy", "a baseline: the balancer in user space"),
];

/// The configuration of the web server at the end of every way. nginx deletes its pid file when it ends, so that file
/// must be one of its own.
const WEB_CONFIG: &str = r#"
daemon off;
master_process off;
pid /tmp/meshctl-lab-nginx.pid;
error_log stderr;
events { worker_connections 4096; }
http {
  client_body_temp_path /tmp;
  proxy_temp_path /tmp;
  fastcgi_temp_path /tmp;
  uwsgi_temp_path /tmp;
  scgi_temp_path /tmp;
  access_log off;
  keepalive_requests 1000000;
  server {
    listen 8080 backlog=4096;
    location / { return 200 "ok"; }
  }
}
"#;
const BALANCER: &str = "10.77.0.31";
const BACKEND: &str = "10.77.0.32";
const DISTANT: &str = "10.77.0.35";
const HOP: &str = "10.77.0.33";
const MIRROR: &str = "10.77.0.36";
const FAR: &str = "10.77.0.34";
const INNER: &str = "10.79.0.2";
const WEB_PORT: u16 = 8080;
const DNS_PORT: u16 = 53;
const FLOOD_PORT: u16 = 7009;
const FLOOD: Duration = Duration::from_millis(500);
/// Where the datagrams say that they come from.
const CLIENT: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 78, 0, 2), 20_000);
const TIMEOUT: Duration = Duration::from_secs(30);
/// How often each way is measured, in turns.
const ROUNDS: usize = 48;
/// How often datagrams and connects of sockets are measured. The best result counts.
const REPEATS: usize = 10;
/// The place of the sample that counts among a way's samples, from the best. Not the median: other users of the
/// processor slow samples down, some to a half, and never speed one up.
const COUNTS: f64 = 0.25;
/// Seconds of a sample. Many short ones, because such disturbances last for seconds.
const SAMPLE: &str = "0.3";
const CONNECTIONS: u32 = 64;
/// Pause between requests when measuring latency, one request at a time.
const PAUSE: Duration = Duration::from_millis(1);
const REQUESTS: usize = 300;
const CONNECTS: u32 = 200_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Route {
    Ours,
    /// Ours, to an instance of its own whose port is declared as HTTP.
    OursHttp,
    Nftables,
    /// nftables over as many wires as ours.
    LongNftables,
    Haproxy,
    Routing,
    /// Plain routing over as many wires as ours.
    LongRouting,
}

const ROUTES: [Route; 7] = [
    Route::Ours,
    Route::OursHttp,
    Route::Nftables,
    Route::LongNftables,
    Route::Haproxy,
    Route::Routing,
    Route::LongRouting,
];

impl Route {
    fn name(self) -> &'static str {
        match self {
            Route::Ours => "meshctl",
            Route::OursHttp => "as HTTP",
            Route::Nftables => "nftables",
            Route::LongNftables => "nft far",
            Route::Haproxy => "HAProxy",
            Route::Routing => "routing",
            Route::LongRouting => "rout. far",
        }
    }
}

/// A measurement, and the ratio to the other ways that ours must reach.
struct Measure {
    name: &'static str,
    unit: &'static str,
    /// For latencies, lower is better.
    is_latency: bool,
    bars: &'static [(Route, f64)],
}

const RATES: &[(Route, f64)] = &[
    (Route::Nftables, 1.1),
    (Route::LongNftables, 1.1),
    (Route::Routing, 0.9),
    (Route::LongRouting, 0.9),
    (Route::Haproxy, 1.3),
];
const MEASURES: [Measure; 4] = [
    Measure { name: "requests over kept connections", unit: "1/s", is_latency: false, bars: RATES },
    Measure { name: "requests with a connection each", unit: "1/s", is_latency: false, bars: RATES },
    Measure {
        name: "latency, p50",
        unit: "us",
        is_latency: true,
        bars: &[(Route::Nftables, 1.1), (Route::LongNftables, 1.1)],
    },
    Measure {
        name: "latency, p99",
        unit: "us",
        is_latency: true,
        bars: &[(Route::Nftables, 1.25), (Route::LongNftables, 1.25)],
    },
];

pub fn run() -> Result<()> {
    setup::ensure_installed(&PACKAGES)?;
    Lab::reap_dead()?;
    let mut bench = None;
    step("set up the ways", || Bench::set_up().map(|laid| bench = Some(laid)).map(|()| String::new()))?;
    let mut bench = bench.context("the lab was not set up")?;
    let samples = bench.rounds()?;
    let connect = bench.connects()?;
    let mut frames = None;
    step("small datagrams", || bench.frames().map(|all| frames = Some(all)).map(|()| String::new()))?;
    bench.cluster.lab.passed();
    report(&samples, &connect, &frames.unwrap_or_default())
}

struct Bench {
    cluster: Cluster,
    balancers: [Machine; 2],
    /// What forwards small datagrams in place of the entry node: see [`Bench::frames`].
    mirror: Machine,
    hop: Machine,
    /// The network namespace of the allocation that serves.
    namespace: PathBuf,
    _servers: Vec<Process>,
}

impl Bench {
    fn set_up() -> Result<Bench> {
        let mut cluster = Cluster::create("bench", ClusterOptions { servers: 1, nodes: 2 })?;
        cluster.stop_captures();
        // With a new connection per request, tens of thousands of ports are in TIME-WAIT.
        cluster.client.run(&["sysctl", "-qw", "net.ipv4.ip_local_port_range=1024 65535"])?;
        let (balancer, backend) = (cluster.add_machine("bal", BALANCER)?, cluster.add_machine("back", BACKEND)?);
        let web = cluster.lab.dir().join("nginx.conf");
        std::fs::write(&web, WEB_CONFIG)?;
        let (hop, inner) = far_away(&cluster)?;
        let mirror = cluster.add_machine("mirror", MIRROR)?;
        xdp_loop::mount(&mirror, "eth0")?;
        let distant = cluster.add_machine("dist", DISTANT)?;
        distant.sh(&format!("ip route add 10.79.0.0/24 via {FAR}"))?;
        let nginx = ["nginx", "-e", "stderr", "-c", &web.to_string_lossy()];
        let _servers = vec![
            cluster.lab.spawn(&backend, "web", &nginx)?,
            cluster.lab.spawn(&inner, "web-far", &nginx)?,
            haproxy(&cluster, &balancer)?,
        ];
        translate(&balancer, BALANCER, BACKEND)?;
        translate(&distant, DISTANT, INNER)?;
        cluster.start_servers()?;
        cluster.start_agents()?;
        let namespace = run_job(&cluster)?;
        let bench = Bench { cluster, balancers: [balancer, distant], mirror, hop, namespace, _servers };
        for route in ROUTES {
            wait_for(route.name(), TIMEOUT, || Ok(bench.request(route).is_ok().then_some(())))?;
        }
        Ok(bench)
    }

    fn target(&self, route: Route) -> Result<SocketAddr> {
        let (address, port) = match route {
            Route::Ours => (self.cluster.nodes[0].address.as_str(), 80),
            Route::OursHttp => (self.cluster.nodes[0].address.as_str(), 81),
            Route::Nftables => (BALANCER, 80),
            Route::LongNftables => (DISTANT, 80),
            Route::Haproxy => (BALANCER, 81),
            Route::Routing => (BACKEND, WEB_PORT),
            Route::LongRouting => (INNER, WEB_PORT),
        };
        Ok(SocketAddr::new(address.parse()?, port))
    }

    fn request(&self, route: Route) -> Result<()> {
        let target = self.target(route)?;
        let request = self.cluster.client.enter(move || Connection::open(target, Duration::from_secs(1))?.get("/"))?;
        let answer = request.join().ok().flatten().context("the client's thread panicked")??;
        anyhow::ensure!(answer.status == 200, "status {}", answer.status);
        Ok(())
    }

    /// The samples by measurement and way.
    fn rounds(&self) -> Result<Vec<Vec<Vec<f64>>>> {
        let mut samples = vec![vec![Vec::new(); ROUTES.len()]; MEASURES.len()];
        for round in 0..ROUNDS {
            step(&format!("round {} of {ROUNDS}", round + 1), || {
                for turn in 0..ROUTES.len() {
                    // The order changes each round, so that no way always comes first after a pause.
                    let route = (turn + round) % ROUTES.len();
                    for (measure, sample) in self.measure(ROUTES[route])?.into_iter().enumerate() {
                        samples[measure][route].push(sample);
                    }
                }
                Ok(String::new())
            })?;
        }
        Ok(samples)
    }

    fn measure(&self, route: Route) -> Result<[f64; MEASURES.len()]> {
        let target = self.target(route)?;
        let kept = self.requests_per_second(target, &[])?;
        let fresh = self.requests_per_second(target, &["-H", "Connection: close"])?;
        let latencies = self.cluster.client.enter(move || latencies(target))?;
        let latencies = latencies.join().ok().flatten().context("the client's thread panicked")??;
        Ok([kept, fresh, percentile(&latencies, 0.5), percentile(&latencies, 0.99)])
    }

    fn requests_per_second(&self, target: SocketAddr, more: &[&str]) -> Result<f64> {
        let (connections, url) = (format!("-c{CONNECTIONS}"), format!("http://{target}/"));
        // wrk itself counts in whole seconds. It reports when interrupted.
        let load = ["timeout", "--preserve-status", "--signal=INT", SAMPLE, "wrk", "-t1", "-d9s", &connections];
        let output = self.cluster.client.run(&[&load[..], more, &[&url]].concat())?;
        let rate = output.lines().find_map(|line| line.strip_prefix("Requests/sec:"));
        rate.and_then(|rate| rate.trim().parse().ok()).with_context(|| format!("unexpected output of wrk: {output}"))
    }

    /// How many small datagrams each of [`FORWARDERS`] passes on. The best of several runs counts: other load on the
    /// machine can only lower a result.
    fn frames(&self) -> Result<[Forwarded; FORWARDERS.len()]> {
        let node = &self.cluster.nodes[0];
        let places = [
            (&node.machine, node.address.as_str()),
            (&self.balancers[0], BALANCER),
            (&self.hop, INNER),
            (&self.mirror, MIRROR),
        ];
        let mut best = [Forwarded::default(); FORWARDERS.len()];
        for _ in 0..REPEATS {
            for ((machine, address), best) in places.into_iter().zip(&mut best) {
                let target = SocketAddrV4::new(address.parse()?, FLOOD_PORT);
                let forwarded = xdp_loop::turn(machine, &self.cluster.router, CLIENT, target, FLOOD)?;
                if forwarded.per_second > best.per_second {
                    *best = forwarded;
                }
            }
        }
        Ok(best)
    }

    /// The time in nanoseconds to connect a UDP socket to the instance itself, and to the service's virtual
    /// address.
    fn connects(&self) -> Result<[f64; 2]> {
        let output = self.cluster.meshctl_on(&self.cluster.nodes[1].machine, &["route", "--json", "names"])?;
        let output: Value = serde_json::from_str(&output)?;
        let service = &output["services"][0];
        let address = |of: &Value, key: &str| -> Result<SocketAddr> {
            let address: IpAddr = of[key].as_str().with_context(|| format!("no {key} in {output}"))?.parse()?;
            Ok(SocketAddr::new(address, DNS_PORT))
        };
        let targets = [address(&service["backends"][0], "address")?, address(service, "vip")?];
        let timed = enter(&self.namespace, move || {
            let mut best = [f64::MAX; 2];
            for _ in 0..REPEATS {
                for (best, target) in best.iter_mut().zip(targets) {
                    *best = best.min(connect_time(target)?);
                }
            }
            Ok::<_, std::io::Error>(best)
        })?;
        Ok(timed.join().ok().flatten().context("the client's thread panicked")??)
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        // HAProxy's worker is a separate child process.
        self.balancers.iter().for_each(|balancer| drop(balancer.sh("nft flush ruleset")));
    }
}

fn haproxy(cluster: &Cluster, balancer: &Machine) -> Result<Process> {
    let config = format!(
        "global\n  nbthread 1\n  maxconn 4096\ndefaults\n  mode tcp\n  timeout connect 2s\n  timeout client 30s\n  \
         timeout server 30s\nlisten web\n  bind {BALANCER}:81\n  server a {BACKEND}:{WEB_PORT}\n"
    );
    let file = cluster.lab.dir().join("haproxy.cfg");
    std::fs::write(&file, config)?;
    cluster.lab.spawn(balancer, "haproxy", &["haproxy", "-db", "-f", &file.to_string_lossy()])
}

/// A web server on a machine behind two others, just as an allocation is behind two nodes: the first of them, and the
/// server's.
fn far_away(cluster: &Cluster) -> Result<(Machine, Machine)> {
    let (hop, far) = (cluster.add_machine("hop", HOP)?, cluster.add_machine("far", FAR)?);
    let inner = cluster.lab.machine("inner")?;
    let (host, inside) = (far.namespace(), inner.namespace());
    netns::sh(&format!("ip link add inner netns {host} type veth peer name eth0 netns {inside}"))?;
    for (machine, interface, address) in [(&far, "inner", "10.79.0.1"), (&inner, "eth0", INNER)] {
        machine.sh(&format!("ethtool -K {interface} tx off gro on"))?;
        machine.sh(&format!("ip addr add {address}/24 dev {interface}"))?;
        machine.sh(&format!("ip link set {interface} up"))?;
    }
    for machine in [&hop, &far] {
        let quiet = "net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.eth0.send_redirects=0";
        machine.sh(&format!("sysctl -qw net.ipv4.ip_forward=1 {quiet}"))?;
    }
    inner.sh("ip route add default via 10.79.0.1")?;
    cluster.router.sh(&format!("ip route add 10.79.0.0/24 via {HOP}"))?;
    hop.sh(&format!("ip route add 10.79.0.0/24 via {FAR}"))?;
    far.sh(&format!("ip route add 10.78.0.0/24 via {HOP}"))?;
    Ok((hop, inner))
}

fn translate(balancer: &Machine, address: &str, backend: &str) -> Result<()> {
    let quiet = "net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.eth0.send_redirects=0";
    balancer.sh(&format!("sysctl -qw net.ipv4.ip_forward=1 {quiet}"))?;
    for rule in [
        "add table ip nat".to_owned(),
        "add chain ip nat pre { type nat hook prerouting priority -100 ; }".to_owned(),
        "add chain ip nat post { type nat hook postrouting priority 100 ; }".to_owned(),
        format!("add rule ip nat pre ip daddr {address} tcp dport 80 dnat to {backend}:{WEB_PORT}"),
        format!("add rule ip nat pre ip daddr {address} udp dport {FLOOD_PORT} dnat to {backend}:{FLOOD_PORT}"),
        format!("add rule ip nat post ip daddr {backend} masquerade"),
    ] {
        balancer.sh(&format!("nft {rule}"))?;
    }
    Ok(())
}

fn service(name: &str, port: &str, tag: &str) -> String {
    format!("service {{\n name = \"{name}\"\n port = \"{port}\"\n tags = [\"{tag}\"]\n}}\n")
}

/// A job with the web server on the second node.
fn job(name: &str, services: &str) -> String {
    format!(
        r#"
job "{name}" {{
  group "web" {{
    constraint {{
      attribute = "${{node.unique.name}}"
      value     = "n2"
    }}
    network {{
      mode = "bridge"
      port "http" {{ to = {WEB_PORT} }}
      port "names" {{ to = {DNS_PORT} }}
      port "flood" {{ to = {FLOOD_PORT} }}
    }}
{services}
    task "nginx" {{
      driver = "exec"
      config {{
        command = "/usr/sbin/nginx"
        args    = ["-e", "stderr", "-c", "/local/nginx.conf"]
      }}
      template {{
        destination = "local/nginx.conf"
        data        = <<CONF{WEB_CONFIG}CONF
      }}
      # As much weight as the other ways' servers, which run outside any cgroup.
      resources {{
        cpu    = 1024
        memory = 64
      }}
    }}
  }}
}}
"#
    )
}

/// Runs web servers for ports 80 and 81 of every node. The first also has services for UDP; returns its network
/// namespace.
fn run_job(cluster: &Cluster) -> Result<PathBuf> {
    let services = [
        service("flood", "flood", &format!("urlprefix-:{FLOOD_PORT} proto=udp")),
        service("web", "http", "urlprefix-:80 proto=tcp"),
        service("names", "names", "proto=udp"),
    ];
    let declared = service("declared", "http", "urlprefix-:81 proto=tcp app_protocol=http");
    for (name, services) in [("bench", services.concat()), ("declared", declared)] {
        let file = cluster.lab.dir().join(format!("{name}.nomad.hcl"));
        std::fs::write(&file, job(name, &services))?;
        cluster.meshctl(&["job", "run", &file.to_string_lossy()])?;
    }
    let allocations: Value =
        serde_json::from_str(&cluster.meshctl(&["operator", "api", "/v1/job/bench/allocations"])?)?;
    let text = |key: &str| allocations[0][key].as_str().with_context(|| format!("no {key} in {allocations}"));
    Ok(Path::new("/run/netns").join(format!("meshctl-{}-{}", &text("NodeID")?[..8], &text("ID")?[..8])))
}

/// Latencies in microseconds at a thousand requests per second, sorted.
fn latencies(target: SocketAddr) -> Result<Vec<f64>> {
    let mut connection = Connection::open(target, Duration::from_secs(1))?;
    let mut times = Vec::with_capacity(REQUESTS);
    let mut next = Instant::now();
    while times.len() < REQUESTS {
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
        next += PAUSE;
        let request = Instant::now();
        // nginx closes a connection after a thousand requests.
        if connection.get("/").is_err() {
            connection = Connection::open(target, Duration::from_secs(1))?;
            continue;
        }
        times.push(request.elapsed().as_secs_f64() * 1e6);
    }
    times.sort_by(f64::total_cmp);
    Ok(times)
}

fn connect_time(target: SocketAddr) -> std::io::Result<f64> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    let started = Instant::now();
    for _ in 0..CONNECTS {
        socket.connect(target)?;
    }
    Ok(started.elapsed().as_nanos() as f64 / f64::from(CONNECTS))
}

fn percentile(ascending: &[f64], share: f64) -> f64 {
    let last = ascending.len().saturating_sub(1);
    ascending.get((last as f64 * share).round() as usize).copied().unwrap_or_default()
}

/// The sample that counts for a way: the better quartile.
fn quartile(samples: &[f64], is_latency: bool) -> f64 {
    let mut samples = samples.to_vec();
    samples.sort_by(f64::total_cmp);
    percentile(&samples, if is_latency { COUNTS } else { 1.0 - COUNTS })
}

/// What passes datagrams on in [`Bench::frames`]. The last one only sends them back.
const FORWARDERS: [&str; 4] = ["meshctl", "nftables", "routing", "nobody"];
const FRAMES_TARGET: f64 = 1.3;
/// How many nanoseconds longer than to an instance a socket may take to connect to a virtual address.
const CONNECT_MORE_MAX: f64 = 500.0;

/// The cost of a forwarder is the difference to nobody in its place, who still costs two wires.
fn report_frames(frames: &[Forwarded; FORWARDERS.len()]) -> Value {
    let [ours, nftables, .., nobody] = frames;
    print!("datagrams of 64 bytes as XDP frames, 1/s (CPU time each, without wires)");
    for (name, one) in FORWARDERS.iter().zip(frames) {
        print!("   {name} {:.0} ({:.0} ns)", one.per_second, one.cost - nobody.cost);
    }
    let ratio = ours.per_second / nftables.per_second;
    let holds = ratio >= FRAMES_TARGET;
    println!("   ours to nftables {ratio:.2} ({FRAMES_TARGET}{})", if holds { "" } else { ": missed" });
    let ways = FORWARDERS.iter().zip(frames);
    let ways = ways.map(|(name, one)| json!({ "way": name, "per_second": one.per_second, "cpu_ns": one.cost }));
    let bars = [json!({ "baseline": "nftables", "ratio": ratio, "bar": FRAMES_TARGET, "holds": holds })];
    json!({ "name": "datagrams of 64 bytes", "ways": ways.collect::<Vec<_>>(), "bars": bars })
}

fn report(samples: &[Vec<Vec<f64>>], connect: &[f64; 2], frames: &[Forwarded; FORWARDERS.len()]) -> Result<()> {
    print!("{:<34}", "better quartile of the rounds");
    ROUTES.iter().for_each(|route| print!(" {:>9}", route.name()));
    println!("   ours to theirs (target)");
    let mut rows = Vec::new();
    for (measure, samples) in MEASURES.iter().zip(samples) {
        let ways: Vec<f64> = samples.iter().map(|samples| quartile(samples, measure.is_latency)).collect();
        print!("{:<34}", format!("{}, {}", measure.name, measure.unit));
        ways.iter().for_each(|value| print!(" {value:>9.0}"));
        let mut ratios = Vec::new();
        for (route, value) in ROUTES.iter().zip(&ways).skip(1) {
            let (name, ratio) = (route.name(), ways[0] / value);
            let Some((_, bar)) = measure.bars.iter().find(|(baseline, _)| baseline == route) else {
                print!("   {name} {ratio:.2}");
                ratios.push(json!({ "baseline": name, "ratio": ratio }));
                continue;
            };
            let holds = if measure.is_latency { ratio <= *bar } else { ratio >= *bar };
            print!("   {name} {ratio:.2} ({bar}{})", if holds { "" } else { ": missed" });
            ratios.push(json!({ "baseline": name, "ratio": ratio, "bar": bar, "holds": holds }));
        }
        println!();
        let by_way: serde_json::Map<String, Value> =
            ROUTES.iter().zip(&ways).map(|(route, value)| (route.name().to_owned(), json!(value))).collect();
        rows.push(json!({ "name": measure.name, "unit": measure.unit, "quartiles": by_way, "ratios": ratios }));
    }
    let [direct, vip] = connect;
    let (more, holds) = (vip - direct, vip - direct <= CONNECT_MORE_MAX);
    println!(
        "connect of a socket: {direct:.0} ns to an instance, {more:+.0} ns to its service's VIP (target +{CONNECT_MORE_MAX}{})",
        if holds { "" } else { ": missed" }
    );
    rows.push(json!({ "name": "connect", "unit": "ns", "instance": direct, "vip": vip, "holds": holds }));
    rows.push(report_frames(frames));
    let directory = build::root().join("target/bench");
    std::fs::create_dir_all(&directory)?;
    std::fs::write(directory.join("lab.json"), serde_json::to_vec_pretty(&rows)?)?;
    println!("written: target/bench/lab.json");
    Ok(())
}
