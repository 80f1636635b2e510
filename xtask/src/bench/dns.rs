//! Measures DNS against Knot. All parts but one are node-agent/daemons/resolver/benches/dns.rs, where each
//! server has a core of its own.
//!
//! The part `kernel` is here: queries of an allocation for a service with two instances, answered by the kernel, by the
//! process that answers everything else, and by Knot in its place. All cross the same virtual wire and share the
//! machine's cores with the client, dnsperf.

use crate::setup::{Package, ensure_installed};
use anyhow::{Context, Result};
use bench_report::{Parts, ROUNDS, Report, Row, Series, alternate};
use netns::{Lab, Machine, artifacts, wait_for};
use serde_json::Value;
use std::fs;
use std::time::Duration;

const PARTS: [&str; 5] = ["a", "srv", "sockets", "latency", "kernel"];
/// The least that the kernel's answers must reach of Knot's rate.
const TARGET_RATIO: f64 = 1.5;
const TIMEOUT: Duration = Duration::from_secs(60);
const NAME: &str = "web.service.cluster";
const KNOT_PORT: u16 = 5300;

/// Who answers, and the flags of dnsperf that lead there.
const RESOLVERS: [(&str, &str); 3] = [
    ("the kernel", "-p 53"),
    // The kernel leaves queries with options, such as this cookie, to the process.
    ("the resolver's process", "-p 53 -E 10:0102030405060708"),
    ("Knot", "-p 5300"),
];

pub fn run(words: &[String]) -> Result<()> {
    let parts = Parts::new(words, &PARTS)?;
    ensure_installed(&[
        Package::new("knot", "knotd", "a baseline for DNS"),
        Package::new("dnsperf", "dnsperf", "the load of the DNS benchmark"),
    ])?;
    if parts.has("kernel") {
        let mut report = Report::new("dns");
        measure_in_lab()?.into_iter().for_each(|row| report.add(row));
        report.finish()?;
    }
    if PARTS.iter().any(|part| *part != "kernel" && parts.has(part)) {
        super::run_programs("dns", "release", &["resolver"], words)?;
    }
    Ok(())
}

fn measure_in_lab() -> Result<[Row; 2]> {
    Lab::reap_dead()?;
    let mut lab = Lab::new("bdns")?;
    let machine = lab.machine("m")?;
    // The kernel answers on nodes with an uplink.
    let far = lab.machine("far")?;
    machine.sh(&format!("ip link add eth0 type veth peer name eth0 netns {}", far.namespace()))?;
    machine.sh("ip address add 10.99.0.2/24 dev eth0")?;
    far.sh("ip link set eth0 up")?;
    machine.sh("ip link set eth0 up")?;
    let directory = lab.dir().to_string_lossy().into_owned();
    let binary = artifacts::binary();
    let pins = lab.pin_root().to_string_lossy().into_owned();
    let words = [&*binary, "dev", "--uplink", "eth0", "--data-dir", &format!("{directory}/dev"), "--pin-root", &pins];
    let dev = lab.spawn(&machine, "dev", &words)?;
    let client = Client::start(&machine, &binary, &directory)?;
    fs::write(format!("{directory}/knot.conf"), client.knot_config(&directory))?;
    fs::write(format!("{directory}/zone"), client.knot_zone()?)?;
    let knot = lab.spawn(&machine, "knot", &["knotd", "-c", &format!("{directory}/knot.conf")])?;
    wait_for("Knot", TIMEOUT, || Ok((client.query(KNOT_PORT).unwrap_or_default().lines().count() == 2).then_some(())))?;
    let rows = client.measure()?;
    knot.stop()?;
    dev.stop()?;
    lab.passed();
    Ok(rows)
}

/// The network of an allocation, from which its node's name servers are asked.
struct Client<'a> {
    machine: &'a Machine,
    namespace: String,
    server: String,
    queries: String,
}

impl<'a> Client<'a> {
    fn start(machine: &'a Machine, binary: &str, directory: &str) -> Result<Self> {
        let meshctl = |words: &[&str]| machine.run(&[&[binary], words].concat());
        wait_for("the node", TIMEOUT, || Ok(meshctl(&["node", "status"])?.contains("ready").then_some(())))?;
        meshctl(&["job", "run", &artifacts::repository_file("examples/web.nomad.hcl")])?;
        wait_for("two instances", TIMEOUT, || {
            Ok((meshctl(&["route"])?.matches(" active ").count() == 2).then_some(()))
        })?;
        let allocs: Value = serde_json::from_str(&meshctl(&["operator", "api", "/v1/job/web/allocations"])?)?;
        let id = |key: &str| allocs[0][key].as_str().and_then(|id| id.get(..8)).context("no allocation");
        let namespace = format!("/run/netns/meshctl-{}-{}", id("NodeID")?, id("ID")?);
        let route = machine.sh(&format!("nsenter --net={namespace} ip route show default"))?;
        let server = route.split(' ').nth(2).context("no default route")?.to_owned();
        let queries = format!("{directory}/queries");
        fs::write(&queries, format!("{NAME} A\n"))?;
        Ok(Self { machine, namespace, server, queries })
    }

    fn run(&self, line: &str) -> Result<String> {
        self.machine.sh(&format!("nsenter --net={} {line}", self.namespace))
    }

    fn query(&self, port: u16) -> Result<String> {
        self.run(&format!("dig +short +tries=1 +time=1 -p {port} @{} {NAME}", self.server))
    }

    fn knot_config(&self, directory: &str) -> String {
        format!(
            "server:\n  rundir: {directory}\n  listen: {}@{KNOT_PORT}\ndatabase:\n  storage: {directory}\n\
             log:\n  - target: stderr\n    any: warning\nzone:\n  - domain: cluster\n    storage: {directory}\n    file: zone\n",
            self.server
        )
    }

    /// A zone with the same answer.
    fn knot_zone(&self) -> Result<String> {
        let records: String = self.query(53)?.lines().map(|address| format!("web.service 0 A {address}\n")).collect();
        Ok(format!("@ 0 SOA ns hostmaster 1 3600 600 86400 0\n@ 0 NS ns\nns 0 A {}\n{records}", self.server))
    }

    fn measure(&self) -> Result<[Row; 2]> {
        let round = |(_, how): &(&str, &str)| -> Result<[f64; 2]> {
            let rate = self.load(how, "-l 2 -c 20 -q 100", "Queries per second:")?;
            Ok([rate, self.load(how, "-l 1 -c 1 -q 1", "Average Latency (s):")? * 1e6])
        };
        let samples = alternate(ROUNDS, &RESOLVERS, round)?;
        let series = |who: usize, figure: usize| {
            Series::values(RESOLVERS[who].0, samples[who].iter().map(|sample| sample[figure]))
        };
        let compared = |row: Row, figure| row.baseline(series(2, figure)).reference(series(1, figure));
        Ok([
            compared(Row::rate("A from an allocation", "queries/s", series(0, 0)), 0).target_ratio(TARGET_RATIO),
            compared(Row::cost("A from an allocation, latency", "us", series(0, 1)), 1),
        ])
    }

    /// Runs dnsperf, and returns the figure behind `label`.
    fn load(&self, route: &str, load: &str, label: &str) -> Result<f64> {
        let output = self.run(&format!("dnsperf -s {} -d {} {route} {load}", self.server, self.queries))?;
        let figure = output.lines().find_map(|line| line.trim().strip_prefix(label)?.split_whitespace().next());
        Ok(figure.with_context(|| format!("no `{label}` in {output}"))?.parse()?)
    }
}
