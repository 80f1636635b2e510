//! `cargo xtask bench dns`: compares the DNS process of a node, started from the shipped binary, with Knot, which serves the same records.
//!
//! ```text
//!   dnsperf on core 1 ──loopback──> the server under test, alone on core 0
//! ```
//!
//! The zone has 200 services with three instances each, and the queries name them in turn. Knot's zone file is written
//! from the resolver's answers, and both must give the same answers before anything is measured.

use anyhow::{Context, Result, ensure};
use bench_report::node::{AGENT_CORE, Node, SERVER_CORE, enter_network, shipped_binary};
use bench_report::{Parts, ROUNDS, Report, Row, Sample, Series, alternate, cpu_time, on_core, pin_thread};
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use serde_json::json;
use std::collections::BTreeSet;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

/// `kernel` is measured by xtask, which runs this program with the same arguments.
const PARTS: [&str; 5] = ["a", "srv", "sockets", "latency", "kernel"];
const SERVICES: u8 = 200;
const INSTANCES: u8 = 3;
const LOAD_CORE: usize = SERVER_CORE;
const DNS_PORT: u16 = 8600;
const KNOT_PORT: u16 = 8653;
/// Arguments of dnsperf: seconds, sockets, and queries in flight.
const THROUGHPUT: [&str; 6] = ["-l", "2", "-c", "20", "-q", "200"];
/// With a socket for each query in flight, no two responses can be sent as one packet.
const MANY_SOCKETS: [&str; 6] = ["-l", "2", "-c", "200", "-q", "200"];
const ONE_AT_A_TIME: [&str; 6] = ["-l", "1", "-c", "1", "-q", "1"];
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// A label in dnsperf's output, and the factor for the number after it.
type Figure = (&'static str, f64);
const RATE: Figure = ("Queries per second:", 1.0);
const LATENCY_US: Figure = ("Average Latency (s):", 1e6);

fn main() -> Result<()> {
    let parts = Parts::from_args(&PARTS)?;
    let dir = tempfile::tempdir()?;
    enter_network().context("failed to create a network namespace; run this as root")?;
    pin_thread(LOAD_CORE)?;
    let node = start_node(dir.path())?;
    let ours =
        Server { address: (Ipv4Addr::LOCALHOST, DNS_PORT).into(), pid: node.daemon_pid(resolver::DAEMON.command)? };
    let (_knot, knots) = Knot::start(dir.path(), &ours)?;
    let servers = [ours, knots];
    let rounds = |kind: RecordType, load: &[&str], figure: Figure| -> Result<[Series; 2]> {
        let file = dir.path().join("queries");
        fs::write(&file, names().map(|name| format!("{name} {kind}\n")).collect::<String>())?;
        let samples = alternate(ROUNDS, &servers, |server| server.load(&file, load, figure))?;
        Ok([Series::new("meshctl", &samples[0]), Series::new("Knot", &samples[1])])
    };
    let measure = |name: &str, kind: RecordType, load: &[&str]| {
        rounds(kind, load, RATE).map(|[ours, knots]| Row::rate(name, "queries/s", ours).baseline(knots))
    };
    let mut report = Report::new("dns");
    if parts.has("a") {
        report.add(measure("A, three instances", RecordType::A, &THROUGHPUT)?.target_ratio(1.1));
    }
    if parts.has("srv") {
        report.add(measure("SRV, three instances", RecordType::SRV, &THROUGHPUT)?.target_ratio(1.0));
    }
    if parts.has("sockets") {
        report.add(measure("A, from 200 sockets instead of 20", RecordType::A, &MANY_SOCKETS)?);
    }
    if parts.has("latency") {
        let [ours, knots] = rounds(RecordType::A, &ONE_AT_A_TIME, LATENCY_US)?;
        report.add(Row::cost("A, latency of one query at a time", "us", ours).baseline(knots));
    }
    report.finish()?;
    Ok(())
}

fn names() -> impl Iterator<Item = String> {
    (0..SERVICES).map(|number| format!("web{number}.service.cluster."))
}

fn start_node(dir: &Path) -> Result<Node> {
    let mut node = Node::start(&shipped_binary(), &dir.join("node"), "")?;
    for service in 0..SERVICES {
        for number in 0..INSTANCES {
            node.register(&json!({
                "ID": format!("web{service}-{number}"),
                "Name": format!("web{service}"),
                "Address": Ipv4Addr::new(10, 98, service, 2 + number),
                "Port": 8080,
            }))?;
        }
    }
    Ok(node)
}

struct Server {
    address: SocketAddr,
    pid: u32,
}

impl Server {
    /// The answers and additional records for all A and SRV queries, as lines of a zone file. Waits for the server to
    /// start.
    fn records(&self) -> Result<BTreeSet<String>> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        socket.set_read_timeout(Some(Duration::from_millis(200)))?;
        let deadline = Instant::now() + START_TIMEOUT;
        let mut lines = BTreeSet::new();
        let mut buffer = [0; 512];
        for (name, kind) in names().flat_map(|name| [(name.clone(), RecordType::A), (name, RecordType::SRV)]) {
            let mut request = Message::query();
            request.add_query(Query::query(Name::from_ascii(&name)?, kind));
            let response = loop {
                ensure!(Instant::now() < deadline, "timed out waiting for {} to answer {name} {kind}", self.address);
                socket.send_to(&request.to_vec()?, self.address)?;
                let Ok(length) = socket.recv(&mut buffer) else { continue };
                let response = Message::from_vec(&buffer[..length])?;
                if response.queries == request.queries && response.answers.len() == usize::from(INSTANCES) {
                    break response;
                }
            };
            lines.extend(response.answers.iter().chain(&response.additionals).map(|record| format!("{record}\n")));
        }
        Ok(lines)
    }

    fn load(&self, queries: &Path, load: &[&str], (label, factor): Figure) -> Result<Sample> {
        let before = cpu_time(self.pid)?;
        let mut dnsperf = on_core(LOAD_CORE, "dnsperf");
        dnsperf.args(["-s", "127.0.0.1", "-p", &self.address.port().to_string(), "-t", "1", "-d"]).arg(queries);
        let output = dnsperf.args(load).output().context("failed to run dnsperf")?;
        let cpu = cpu_time(self.pid)? - before;
        let output = String::from_utf8_lossy(&output.stdout);
        let figure = |label: &str| {
            let word = output.lines().find_map(|line| line.split_once(label)?.1.split_whitespace().next());
            word.and_then(|word| word.parse::<f64>().ok()).with_context(|| format!("no `{label}` in {output}"))
        };
        let answered = figure("NOERROR")?;
        ensure!(answered == figure("Queries completed:")?, "some queries have failed: {output}");
        Ok(Sample::new(figure(label)? * factor).with_cpu(cpu, answered as u64))
    }
}

/// Dropping this ends Knot.
struct Knot(Child);

impl Knot {
    fn start(dir: &Path, like: &Server) -> Result<(Self, Server)> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, KNOT_PORT));
        let records = like.records()?;
        let shown = dir.display();
        let apex = "@ 0 SOA ns hostmaster 1 3600 600 86400 0\n@ 0 NS ns\nns 0 A 127.0.0.1\n";
        fs::write(dir.join("zone"), apex.to_owned() + &String::from_iter(records.iter().cloned()))?;
        let config = format!(
            "server:\n  rundir: {shown}\n  listen: 127.0.0.1@{}\n  udp-workers: 1\n  tcp-workers: 1\n  background-workers: 1\n\
             database:\n  storage: {shown}\nlog:\n  - target: stderr\n    any: error\n\
             zone:\n  - domain: cluster\n    storage: {shown}\n    file: zone\n",
            address.port()
        );
        fs::write(dir.join("knot.conf"), config)?;
        let mut command = on_core(AGENT_CORE, "knotd");
        let child = command.arg("-c").arg(dir.join("knot.conf")).stdout(Stdio::null()).spawn();
        let knot = Self(child.context("failed to start knotd")?);
        let server = Server { address, pid: knot.0.id() };
        ensure!(server.records()? == records, "Knot and the resolver give different answers");
        Ok((knot, server))
    }
}

impl Drop for Knot {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
