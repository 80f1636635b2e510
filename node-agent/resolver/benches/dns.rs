//! `cargo xtask bench dns`: compares the resolver's process with Knot, which serves the same records.
//!
//! ```text
//!   dnsperf on core 1 ──loopback──> the server under test, alone on core 0
//! ```
//!
//! The zone has 200 services with three instances each, and the queries name them in turn. Knot's zone file is written
//! from the resolver's answers, and both must give the same answers before anything is measured.

use anyhow::{Context, Result, ensure};
use bench_report::{Parts, ROUNDS, Report, Row, Sample, Series, alternate, cpu_time, on_core, pin_thread};
use daemon::{DaemonClient, DaemonDir};
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use model::{ExternalService, Health, Index, Instance, InstanceNetwork, RoutedService, RoutingSnapshot};
use resolver::{DAEMON, Recursion, Settings, snapshot_frame};
use std::collections::BTreeSet;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::process::{Child, ExitCode, Stdio};
use std::time::{Duration, Instant};

/// `kernel` is measured by xtask, which runs this program with the same arguments.
const PARTS: [&str; 5] = ["a", "srv", "sockets", "latency", "kernel"];
const SERVICES: u8 = 200;
const INSTANCES: u8 = 3;
const SERVER_CORE: usize = 0;
const LOAD_CORE: usize = 1;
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

fn main() -> Result<ExitCode> {
    // The resolver is this program, which starts itself.
    if let Some(code) = DAEMON.hidden_main(std::env::args_os()) {
        return Ok(code);
    }
    let (parts, dir) = (Parts::from_args(&PARTS)?, tempfile::tempdir()?);
    // Both servers inherit the core.
    pin_thread(SERVER_CORE)?;
    let daemon = Daemon::new(dir.path());
    let ours = daemon.start()?;
    let (_knot, knots) = Knot::start(dir.path(), &ours)?;
    pin_thread(LOAD_CORE)?;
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
    Ok(ExitCode::SUCCESS)
}

fn names() -> impl Iterator<Item = String> {
    (0..SERVICES).map(|number| format!("web{number}.service.cluster."))
}

fn routing() -> RoutingSnapshot {
    let instance = |service: u8, number: u8| {
        let registered = ExternalService {
            service: format!("web{service}"),
            address: [10, 64, service, 2 + number].into(),
            port: 8080,
            ..fixtures::external_service()
        };
        Instance { network: InstanceNetwork::Bridge, ..registered.instance(Health::Passing, Index(1)) }
    };
    let service = |number: u8| {
        RoutedService::new(format!("web{number}"), [10, 43, 0, number], (0..INSTANCES).map(|one| instance(number, one)))
    };
    RoutingSnapshot { services: RoutedService::by_name((0..SERVICES).map(service)), ..RoutingSnapshot::default() }
}

fn free_address() -> Result<SocketAddr> {
    Ok(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?)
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
        let (deadline, mut lines, mut buffer) = (Instant::now() + START_TIMEOUT, BTreeSet::new(), [0; 512]);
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
        let (cpu, output) = (cpu_time(self.pid)? - before, String::from_utf8_lossy(&output.stdout));
        let figure = |label: &str| {
            let word = output.lines().find_map(|line| line.split_once(label)?.1.split_whitespace().next());
            word.and_then(|word| word.parse::<f64>().ok()).with_context(|| format!("no `{label}` in {output}"))
        };
        let answered = figure("NOERROR")?;
        ensure!(answered == figure("Queries completed:")?, "some queries have failed: {output}");
        Ok(Sample::new(figure(label)? * factor).with_cpu(cpu, answered as u64))
    }
}

/// Dropping this ends the resolver.
struct Daemon(DaemonDir);

impl Daemon {
    fn new(dir: &Path) -> Self {
        let node = format!("bench{}", std::process::id());
        Self(DaemonDir { directory: dir.join("resolver"), node, program: Some("/proc/self/exe".into()) })
    }

    fn start(&self) -> Result<Server> {
        let address = free_address()?;
        let settings = Settings {
            domain: "cluster".to_owned(),
            datacenter: "dc1".to_owned(),
            server: address.ip(),
            addresses: [address].into(),
            allocs: BTreeSet::new(),
            consul: Vec::new(),
            recursion: Recursion::default(),
            has_ingress: true,
        };
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
            let mut connection = DaemonClient::new(DAEMON, self.0.clone()).connect().await?;
            ensure!(connection.call(&settings).await?.is_empty(), "the resolver failed to listen on {address}");
            connection.send(&snapshot_frame(&routing())).await?;
            let control = tokio::net::UnixStream::connect(self.0.directory.join("socket")).await?;
            let pid = control.peer_cred()?.pid().context("the resolver has no process id")?;
            Ok(Server { address, pid: pid.try_into()? })
        })
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if let Err(error) = DAEMON.remove(&self.0.directory, Some(&self.0.node)) {
            eprintln!("failed to stop the resolver: {error}");
        }
    }
}

/// Dropping this ends Knot.
struct Knot(Child);

impl Knot {
    fn start(dir: &Path, like: &Server) -> Result<(Self, Server)> {
        let (address, records, shown) = (free_address()?, like.records()?, dir.display());
        let apex = "@ 0 SOA ns hostmaster 1 3600 600 86400 0\n@ 0 NS ns\nns 0 A 127.0.0.1\n";
        fs::write(dir.join("zone"), apex.to_owned() + &String::from_iter(records.iter().cloned()))?;
        let config = format!(
            "server:\n  rundir: {shown}\n  listen: 127.0.0.1@{}\n  udp-workers: 1\n  tcp-workers: 1\n  background-workers: 1\n\
             database:\n  storage: {shown}\nlog:\n  - target: stderr\n    any: error\n\
             zone:\n  - domain: cluster\n    storage: {shown}\n    file: zone\n",
            address.port()
        );
        fs::write(dir.join("knot.conf"), config)?;
        let mut command = on_core(SERVER_CORE, "knotd");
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
