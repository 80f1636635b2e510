//! Measures DNS queries of an allocation for a service with two instances: answered by the kernel, by the process that
//! answers everything else, and by Knot in its place. All cross the same virtual wire and share the machine's cores
//! with the client, dnsperf.
//!
//! Writes target/bench/dns.json.

use anyhow::{Context, Result};
use netns::{Lab, Machine, artifacts, wait_for};
use serde_json::{Value, json};
use std::fs;
use std::time::Duration;

/// The least that the kernel's answers must reach of Knot's rate.
const TARGET_RATIO: f64 = 1.5;
const ROUNDS: usize = 5;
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

pub fn run() -> Result<()> {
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
    let (binary, pins) = (artifacts::binary(), lab.pin_root().to_string_lossy().into_owned());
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
    report(&rows)
}

/// The network of an allocation, from which its node's name servers are asked.
struct Client<'a> {
    machine: &'a Machine,
    namespace: String,
    server: String,
    queries: String,
}

struct Row {
    who: &'static str,
    rate: f64,
    latency_us: f64,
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

    /// Medians of several rounds, in each of which everybody has a turn.
    fn measure(&self) -> Result<Vec<Row>> {
        let mut rounds = Vec::new();
        for _ in 0..ROUNDS {
            let turn = |(_, how): &(_, &str)| {
                let rate = self.load(how, "-l 2 -c 20 -q 100", "Queries per second:")?;
                Ok((rate, self.load(how, "-l 1 -c 1 -q 1", "Average Latency (s):")? * 1e6))
            };
            rounds.push(RESOLVERS.iter().map(turn).collect::<Result<Vec<(f64, f64)>>>()?);
        }
        let median = |route: usize, figure: fn(&(f64, f64)) -> f64| {
            let mut values: Vec<f64> = rounds.iter().map(|round| figure(&round[route])).collect();
            values.sort_by(f64::total_cmp);
            values[ROUNDS / 2]
        };
        let row = |(route, (who, _)): (usize, &(&'static str, _))| Row {
            who,
            rate: median(route, |(rate, _)| *rate),
            latency_us: median(route, |(_, latency)| *latency),
        };
        Ok(RESOLVERS.iter().enumerate().map(row).collect())
    }

    /// Runs dnsperf, and returns the figure behind `label`.
    fn load(&self, route: &str, load: &str, label: &str) -> Result<f64> {
        let output = self.run(&format!("dnsperf -s {} -d {} {route} {load}", self.server, self.queries))?;
        let figure = output.lines().find_map(|line| line.trim().strip_prefix(label)?.split_whitespace().next());
        Ok(figure.with_context(|| format!("no `{label}` in {output}"))?.parse()?)
    }
}

fn report(rows: &[Row]) -> Result<()> {
    let knots = rows.last().map_or(f64::NAN, |row| row.rate);
    println!("{:<24} {:>12} {:>14} {:>12}", "who answers", "queries/s", "latency, us", "of Knot's");
    for row in rows {
        println!("{:<24} {:>12.0} {:>14.1} {:>12.2}", row.who, row.rate, row.latency_us, row.rate / knots);
    }
    let holds = rows.first().is_some_and(|row| row.rate >= TARGET_RATIO * knots);
    println!("the kernel's rate, target >= {TARGET_RATIO} of Knot's: {}", if holds { "holds" } else { "missed" });
    let file = crate::build::root().join("target/bench/dns.json");
    let row = |row: &Row| json!({ "who": row.who, "rate": row.rate, "latency_us": row.latency_us });
    let rows: Vec<Value> = rows.iter().map(row).collect();
    fs::create_dir_all(file.parent().context("a directory")?)?;
    fs::write(&file, serde_json::to_vec_pretty(&json!({ "rows": rows, "bar": TARGET_RATIO, "holds": holds }))?)?;
    println!("written to {}", file.display());
    Ok(())
}
