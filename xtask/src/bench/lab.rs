//! `cargo xtask bench lab`: compares ways between one client and identically configured web servers, measured
//! in alternating rounds within one run.
//!
//! ```text
//!   client ── router ─┬─ n1 ══ tunnel ══ n2: allocation    ours, with native XDP
//!                     ├─ n3 ══ tunnel ══ n4: allocation    ours, in TC mode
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
//! bound. The server of these two sends with checksum and segmentation offload, as an allocation does.
//!
//! The part `local` has one machine with a container on each way: a node that prefers its own instance, DNAT as Docker does
//! it, and plain routing.
//!
//! Naming parts makes a quick run: it compares only the ways with equally many wires, in fewer rounds.
//!
//! Small datagrams are XDP frames that the far end of a machine's link sends again and again ([`netns::traffic::xdp_loop`]). So
//! they cost little more than the machine in question: the entry node, nftables or a router in its place, or a machine
//! that sends them straight back.

use super::web::{self, LARGE_BYTES, WEB_CONFIG, WEB_PORT};
use crate::progress::step;
use crate::setup;
use crate::setup::Package;
use anyhow::{Context, Result};
use bench_report::{Parts, Report, Row, Sample, Series, alternate, quantile};
use netns::http::Connection;
use netns::traffic::xdp_loop::{self, Forwarded};
use netns::{Cluster, ClusterOptions, Lab, Machine, Process, enter, wait_for};
use serde_json::Value;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub const PACKAGES: [Package; 2] = [
    Package::new("wrk", "wrk", "the load of the HTTP benchmarks"),
    Package::new("haproxy", "haproxy", "a baseline: the balancer in user space"),
];

const BALANCER: &str = "10.77.0.31";
const BACKEND: &str = "10.77.0.32";
const DISTANT: &str = "10.77.0.35";
const HOP: &str = "10.77.0.33";
const MIRROR: &str = "10.77.0.36";
const FAR: &str = "10.77.0.34";
const INNER: &str = "10.79.0.2";
const DOCKER_HOST: &str = "10.77.0.37";
const ROUTING_HOST: &str = "10.77.0.38";
const DNS_PORT: u16 = 53;
const FLOOD_PORT: u16 = 7009;
const FLOOD: Duration = Duration::from_millis(500);
/// Where the datagrams say that they come from.
const CLIENT: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 78, 0, 2), 20_000);
const TIMEOUT: Duration = Duration::from_secs(30);
/// How often each way is measured, in alternating rounds.
const ROUNDS: usize = 48;
/// The same in a quick run.
const QUICK_ROUNDS: usize = 32;
/// How often datagrams and connects of sockets are measured. The best result counts.
const REPEATS: usize = 10;
/// The place of the sample that counts among a way's samples, from the best. Not the median: other users of the
/// processor slow samples down, some to a half, and never speed one up.
const COUNTS: f64 = 0.25;
/// Pause between requests when measuring latency, one request at a time.
const PAUSE: Duration = Duration::from_millis(1);
const REQUESTS: usize = 300;
const CONNECTS: u32 = 200_000;

const PARTS: [&str; 8] = ["keep-alive", "local", "close", "large", "upload", "latency", "connect", "datagrams"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Route {
    Ours,
    OursTc,
    /// Ours, to an instance of its own whose port is declared as HTTP.
    OursHttp,
    Nftables,
    /// nftables over as many wires as ours.
    LongNftables,
    /// The same, to a server that computes checksums and segments in software.
    LongNftablesWithoutOffload,
    Haproxy,
    Routing,
    /// Plain routing over as many wires as ours.
    LongRouting,
    /// Ours, with an instance on each node, which that node prefers.
    OursLocal,
    LocalNftables,
    LocalRouting,
}

/// Ours comes first.
const ROUTES: [Route; 8] = [
    Route::Ours,
    Route::OursTc,
    Route::OursHttp,
    Route::Nftables,
    Route::LongNftables,
    Route::Haproxy,
    Route::Routing,
    Route::LongRouting,
];
const EQUAL_ROUTES: [Route; 4] = [Route::Ours, Route::OursTc, Route::LongNftables, Route::LongRouting];
const LOCAL_ROUTES: [Route; 3] = [Route::OursLocal, Route::LocalNftables, Route::LocalRouting];
const LARGE_ROUTES: [Route; 5] =
    [Route::Ours, Route::OursTc, Route::LongNftables, Route::LongNftablesWithoutOffload, Route::LongRouting];

impl Route {
    fn name(self) -> &'static str {
        match self {
            Route::Ours | Route::OursLocal => "meshctl",
            Route::OursTc => "meshctl in TC mode",
            Route::LocalNftables => "nftables",
            Route::LocalRouting => "routing",
            Route::OursHttp => "meshctl, declared as HTTP",
            Route::Nftables => "nftables, shorter path",
            Route::LongNftables => "nftables, equal path",
            Route::LongNftablesWithoutOffload => "nftables, equal path, no offload",
            Route::Haproxy => "HAProxy, shorter path",
            Route::Routing => "routing, shorter path",
            Route::LongRouting => "routing, equal path",
        }
    }
}

/// What wrk sends.
struct Load {
    part: &'static str,
    name: &'static str,
    path: &'static str,
    arguments: &'static [&'static str],
    /// Seconds of a sample. Many short ones, because disturbances by other users of the processor last for seconds.
    seconds: &'static str,
    targets: Targets,
    /// The ratio to nftables on an equal path that TC mode must reach.
    tc_target: Option<f64>,
}

/// The ratios to other ways that ours must reach.
type Targets = &'static [(Route, f64)];

const RATES: Targets = &[
    (Route::LongNftables, 1.1),
    (Route::LongRouting, 0.9),
    (Route::Nftables, 1.1),
    (Route::Routing, 0.9),
    (Route::Haproxy, 1.3),
];
const KEEP_ALIVE: Load = Load {
    part: "keep-alive",
    name: "requests over keep-alive connections",
    path: "",
    arguments: &["-c64"],
    seconds: "0.3",
    targets: RATES,
    tc_target: Some(1.0),
};
const LOCAL: Load = Load {
    part: "local",
    name: "requests to a container on the entry node",
    targets: &[(Route::LocalNftables, 1.15), (Route::LocalRouting, 0.97)],
    ..KEEP_ALIVE
};
const CLOSE: Load = Load {
    part: "close",
    name: "requests with a connection each",
    arguments: &["-c64", "-H", "Connection: close"],
    tc_target: None,
    ..KEEP_ALIVE
};
const LARGE: Load = Load {
    part: "large",
    name: "1 MB bodies",
    path: "large",
    arguments: &["-c8"],
    seconds: "0.5",
    targets: &[(Route::LongNftables, 1.0)],
    tc_target: Some(0.95),
};
const UPLOAD: Load = Load {
    part: "upload",
    name: "1 MB uploads",
    path: "upload",
    arguments: &["-c8", "-s", concat!(env!("CARGO_MANIFEST_DIR"), "/src/bench/upload.lua")],
    ..LARGE
};
/// Percentiles of the latency, and how many times that of nftables ours may be.
const LATENCIES: [(&str, f64, Targets); 2] = [
    ("latency, p50", 0.5, &[(Route::LongNftables, 1.1), (Route::Nftables, 1.1)]),
    ("latency, p99", 0.99, &[(Route::LongNftables, 1.25), (Route::Nftables, 1.25)]),
];

pub fn run(selected: &[String]) -> Result<()> {
    let parts = Parts::new(selected, &PARTS)?;
    let (routes, rounds) = if selected.is_empty() { (&ROUTES[..], ROUNDS) } else { (&EQUAL_ROUTES[..], QUICK_ROUNDS) };
    setup::ensure_installed(&PACKAGES)?;
    Lab::reap_dead()?;
    let mut bench = timed("set up the ways", || Bench::set_up(routes))?;
    let mut report = Report::new("lab");
    // Samples of large bodies are longer, so there are fewer.
    for (load, routes, rounds) in [
        (KEEP_ALIVE, routes, rounds),
        (CLOSE, routes, rounds),
        (LARGE, &LARGE_ROUTES, rounds / 2),
        (UPLOAD, &EQUAL_ROUTES, rounds / 2),
    ] {
        if parts.has(load.part) {
            let samples = timed(load.name, || alternate(rounds, routes, |route| bench.rate(*route, &load)))?;
            let ways = ways(routes, samples, 1.0 - COUNTS);
            add_rows(&mut report, |name, ours| Row::rate(name, "requests/s", ours), load.name, &ways, load.targets);
            if let Some(row) = tc_row(&load, &ways) {
                report.add(row);
            }
        }
    }
    if parts.has("latency") {
        let times = timed("latency", || alternate(rounds, routes, |route| bench.latencies(*route)))?;
        for (name, share, targets) in LATENCIES {
            let percentile = |times: &Vec<f64>| Sample::new(quantile(times.iter().copied(), share));
            let ways = ways(routes, times.iter().map(|rounds| rounds.iter().map(percentile).collect()), COUNTS);
            add_rows(&mut report, |name, ours| Row::cost(name, "us", ours), name, &ways, targets);
        }
    }
    if parts.has("connect") {
        report.add(connect_row(bench.connects()?));
    }
    if parts.has("datagrams") {
        report.add(frames_row(&timed("small datagrams", || bench.frames())?));
    }
    // This comes last, because it gives the entry node an allocation.
    if parts.has(LOCAL.part) {
        bench.add_local_ways()?;
        let samples = timed(LOCAL.name, || alternate(rounds, &LOCAL_ROUTES, |route| bench.rate(*route, &LOCAL)))?;
        let ways = ways(&LOCAL_ROUTES, samples, 1.0 - COUNTS);
        add_rows(&mut report, |name, ours| Row::rate(name, "requests/s", ours), LOCAL.name, &ways, LOCAL.targets);
    }
    bench.cluster.lab.passed();
    drop(bench);
    Ok(report.finish()?)
}

fn timed<T>(title: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let mut outcome = None;
    step(title, || work().map(|value| outcome = Some(value)).map(|()| String::new()))?;
    outcome.with_context(|| format!("no result of the step `{title}`"))
}

struct Bench {
    cluster: Cluster,
    balancers: [Machine; 2],
    /// What forwards small datagrams in place of the entry node: see [`Bench::frames`].
    mirror: Machine,
    hop: Machine,
    /// The server's machine at the end of the long ways.
    inner: Machine,
    /// The network namespace of the allocation that serves.
    namespace: PathBuf,
    servers: Vec<Process>,
}

impl Bench {
    fn set_up(routes: &[Route]) -> Result<Bench> {
        let mut cluster = Cluster::create("bench", ClusterOptions { servers: 1, nodes: 4 })?;
        for node in &mut cluster.nodes[2..] {
            node.settings = r#"uplink_mode = "tc""#;
        }
        cluster.stop_captures();
        // With a new connection per request, tens of thousands of ports are in TIME-WAIT.
        cluster.client.run(&["sysctl", "-qw", "net.ipv4.ip_local_port_range=1024 65535"])?;
        let balancer = cluster.add_machine("bal", BALANCER)?;
        let backend = cluster.add_machine("back", BACKEND)?;
        let web = cluster.lab.dir().join("nginx.conf");
        let large = cluster.lab.dir().join("large");
        std::fs::write(&large, vec![0; LARGE_BYTES])?;
        std::fs::write(&web, WEB_CONFIG.replace("LARGE_FILE", &large.to_string_lossy()))?;
        let (hop, inner) = far_away(&cluster)?;
        let mirror = cluster.add_machine("mirror", MIRROR)?;
        xdp_loop::mount(&mirror, "eth0")?;
        let distant = cluster.add_machine("dist", DISTANT)?;
        distant.sh(&format!("ip route add 10.79.0.0/24 via {FAR}"))?;
        let nginx = ["nginx", "-e", "stderr", "-c", &web.to_string_lossy()];
        let servers = vec![
            cluster.lab.spawn(&backend, "web", &nginx)?,
            cluster.lab.spawn(&inner, "web-far", &nginx)?,
            haproxy(&cluster, &balancer)?,
        ];
        translate(&balancer, BALANCER, BACKEND)?;
        translate(&distant, DISTANT, INNER)?;
        cluster.start_servers()?;
        cluster.start_agents()?;
        let namespace = run_job(&cluster, routes)?;
        let bench = Bench { cluster, balancers: [balancer, distant], mirror, hop, inner, namespace, servers };
        for &route in routes {
            wait_for(route.name(), TIMEOUT, || Ok(bench.request(route).is_ok().then_some(())))?;
        }
        Ok(bench)
    }

    fn add_local_ways(&mut self) -> Result<()> {
        let cluster = &self.cluster;
        let config = cluster.lab.dir().join("nginx.conf").display().to_string();
        for (name, address, subnet) in [("dnat", DOCKER_HOST, "10.79.1"), ("plain", ROUTING_HOST, "10.79.2")] {
            let host = cluster.add_machine(name, address)?;
            let inner = add_container(cluster, &host, &format!("in-{name}"), subnet)?;
            self.servers.push(cluster.lab.spawn(&inner, name, &["nginx", "-e", "stderr", "-c", &config])?);
            host.sh("sysctl -qw net.ipv4.ip_forward=1")?;
            if address == DOCKER_HOST {
                translate(&host, address, &format!("{subnet}.2"))?;
                // Replies pass this machine anyway, so Docker leaves the client's address as it is.
                host.sh("nft flush chain ip nat post")?;
            } else {
                cluster.router.sh(&format!("ip route add {subnet}.0/24 via {address}"))?;
            }
        }

        let preferred = service("local", "http", "urlprefix-:82 proto=tcp")
            .replace(" tags", " meta = { \"mesh.node\" = \"prefer\" }\n tags");
        for node in &cluster.nodes[..2] {
            let job = web::job(&format!("local-{}", node.name), "", &preferred);
            let file = cluster.lab.dir().join("local.nomad.hcl");
            std::fs::write(&file, job.replace("\"n2\"", &format!("{:?}", node.name)))?;
            cluster.meshctl(&["job", "run", &file.to_string_lossy()])?;
        }
        for route in LOCAL_ROUTES {
            wait_for(route.name(), TIMEOUT, || self.request(route).map(Some))?;
        }
        Ok(())
    }

    fn target(&self, route: Route) -> Result<SocketAddr> {
        let (address, port) = match route {
            Route::Ours => (self.cluster.nodes[0].address.as_str(), 80),
            Route::OursTc => (self.cluster.nodes[2].address.as_str(), 83),
            Route::OursHttp => (self.cluster.nodes[0].address.as_str(), 81),
            Route::OursLocal => (self.cluster.nodes[0].address.as_str(), 82),
            Route::LocalNftables => (DOCKER_HOST, 80),
            Route::LocalRouting => ("10.79.2.2", WEB_PORT),
            Route::Nftables => (BALANCER, 80),
            Route::LongNftables | Route::LongNftablesWithoutOffload => (DISTANT, 80),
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

    /// The latencies of single requests, in microseconds.
    fn latencies(&self, route: Route) -> Result<Vec<f64>> {
        let target = self.target(route)?;
        let client = self.cluster.client.enter(move || latencies(target))?;
        client.join().ok().flatten().context("the client's thread panicked")?
    }

    fn rate(&self, route: Route, load: &Load) -> Result<Sample> {
        let url = format!("http://{}/{}", self.target(route)?, load.path);
        let run_wrk = || web::wrk(&self.cluster.client, &url, load.arguments, load.seconds);
        if route != Route::LongNftablesWithoutOffload {
            return run_wrk();
        }
        self.inner.sh("ethtool -K eth0 tx off")?;
        let sample = run_wrk();
        self.inner.sh("ethtool -K eth0 tx on").and(sample)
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
    let hop = cluster.add_machine("hop", HOP)?;
    let far = cluster.add_machine("far", FAR)?;
    let inner = add_container(cluster, &far, "inner", "10.79.0")?;
    for machine in [&hop, &far] {
        let quiet = "net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.eth0.send_redirects=0";
        machine.sh(&format!("sysctl -qw net.ipv4.ip_forward=1 {quiet}"))?;
    }
    cluster.router.sh(&format!("ip route add 10.79.0.0/24 via {HOP}"))?;
    hop.sh(&format!("ip route add 10.79.0.0/24 via {FAR}"))?;
    far.sh(&format!("ip route add 10.78.0.0/24 via {HOP}"))?;
    Ok((hop, inner))
}

/// A namespace behind a veth of `host`. `subnet` is three bytes of an address: the host's ends in 1, and its own in 2.
pub(super) fn add_container(cluster: &Cluster, host: &Machine, name: &str, subnet: &str) -> Result<Machine> {
    let inner = cluster.lab.machine(name)?;
    netns::sh(&format!(
        "ip link add inner netns {} type veth peer name eth0 netns {}",
        host.namespace(),
        inner.namespace()
    ))?;
    for (machine, interface, number) in [(host, "inner", 1), (&inner, "eth0", 2)] {
        machine.sh(&format!("ethtool -K {interface} tx off gro on"))?;
        machine.sh(&format!("ip addr add {subnet}.{number}/24 dev {interface}"))?;
        machine.sh(&format!("ip link set {interface} up"))?;
    }
    inner.sh("ethtool -K eth0 tx on")?;
    inner.sh(&format!("ip route add default via {subnet}.1"))?;
    Ok(inner)
}

pub(super) fn translate(balancer: &Machine, address: &str, backend: &str) -> Result<()> {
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

/// Runs web servers for ports 80 and 83 of every node, and for port 81 if that is among the routes. The first also has services
/// for UDP; returns its network namespace.
fn run_job(cluster: &Cluster, routes: &[Route]) -> Result<PathBuf> {
    let services = [
        service("flood", "flood", &format!("urlprefix-:{FLOOD_PORT} proto=udp")),
        service("web", "http", "urlprefix-:80 proto=tcp"),
        service("names", "names", "proto=udp"),
    ];
    let declared = service("declared", "http", "urlprefix-:81 proto=tcp app_protocol=http");
    let declared = routes.contains(&Route::OursHttp).then_some(("declared", "n2", declared));
    let in_tc_mode = ("tc", "n4", service("tc", "http", "urlprefix-:83 proto=tcp"));
    let ports = format!("port \"names\" {{ to = {DNS_PORT} }}\nport \"flood\" {{ to = {FLOOD_PORT} }}");
    for (name, node, services) in [("bench", "n2", services.concat()), in_tc_mode].into_iter().chain(declared) {
        let file = cluster.lab.dir().join(format!("{name}.nomad.hcl"));
        std::fs::write(&file, web::job(name, &ports, &services).replace("\"n2\"", &format!("{node:?}")))?;
        cluster.meshctl(&["job", "run", &file.to_string_lossy()])?;
    }
    let allocations: Value =
        serde_json::from_str(&cluster.meshctl(&["operator", "api", "/v1/job/bench/allocations"])?)?;
    let text = |key: &str| allocations[0][key].as_str().with_context(|| format!("no {key} in {allocations}"));
    Ok(Path::new("/run/netns").join(format!("meshctl-{}-{}", &text("NodeID")?[..8], &text("ID")?[..8])))
}

/// Latencies in microseconds at a thousand requests per second.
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

/// Each way's samples, of which the one at the quantile `counts` does.
fn ways(routes: &[Route], samples: impl IntoIterator<Item = Vec<Sample>>, counts: f64) -> Vec<(Route, Series)> {
    let series = |(route, samples): (&Route, Vec<Sample>)| {
        let value = quantile(samples.iter().map(|sample| sample.value), counts);
        (*route, Series::new(route.name(), &samples).with_statistic("better quartile", value))
    };
    routes.iter().zip(samples).map(series).collect()
}

/// Adds a row for each target whose way was measured. The first one also shows the ways without a target.
fn add_rows(
    report: &mut Report,
    row: impl Fn(String, Series) -> Row,
    name: &str,
    ways: &[(Route, Series)],
    targets: Targets,
) {
    let Some(((_, ours), others)) = ways.split_first() else { return };
    let mut references = others.iter().filter(|(route, _)| targets.iter().all(|(judged, _)| judged != route));
    for (route, ratio) in targets {
        if let Some((_, baseline)) = others.iter().find(|(measured, _)| measured == route) {
            let row = row(format!("{name}, against {}", route.name()), ours.clone());
            let row = row.baseline(baseline.clone()).target_ratio(*ratio);
            report.add(references.by_ref().fold(row, |row, (_, series)| row.reference(series.clone())));
        }
    }
}

fn tc_row(load: &Load, ways: &[(Route, Series)]) -> Option<Row> {
    let series = |wanted| ways.iter().find(|(route, _)| *route == wanted).map(|(_, series)| series.clone());
    let name = format!("{} in TC mode, against {}", load.name, Route::LongNftables.name());
    let row = Row::rate(name, "requests/s", series(Route::OursTc)?);
    Some(row.baseline(series(Route::LongNftables)?).target_ratio(load.tc_target?))
}

/// What passes datagrams on in [`Bench::frames`]. The last one only sends them back.
const FORWARDERS: [&str; 4] = ["meshctl", "nftables", "routing", "nobody"];
const FRAMES_TARGET: f64 = 1.3;
/// How many nanoseconds longer than to an instance a socket may take to connect to a virtual address.
const CONNECT_MORE_MAX: f64 = 500.0;

fn frames_row(frames: &[Forwarded; FORWARDERS.len()]) -> Row {
    let [ours, nftables, routing, nobody] = std::array::from_fn(|n| {
        let Forwarded { per_second, cost } = frames[n];
        Series::new(FORWARDERS[n], &[Sample { value: per_second, cpu_us: Some(cost / 1e3) }])
    });
    let row = Row::rate("datagrams of 64 bytes, as XDP frames", "1/s", ours).baseline(nftables);
    let row = row.reference(routing).reference(nobody).target_ratio(FRAMES_TARGET);
    row.note("CPU times include two wires, which is all that `nobody` costs")
}

fn connect_row([instance, vip]: [f64; 2]) -> Row {
    let row =
        Row::cost("connecting a socket to a VIP, beyond an instance", "ns", Series::one("meshctl", vip - instance));
    row.reference(Series::one("to an instance", instance)).target(CONNECT_MORE_MAX)
}
