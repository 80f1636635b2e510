//! The part `election` of `bench control`: three real servers lose their leader, with the thousands of simulated agents of
//! `tests/fleet` and one real agent. The baseline is the last release that could not resume sessions.

use crate::build::{self, arch::Arch};
use crate::upgrade::old_binary;
use anyhow::{Context, Result, ensure};
use bench_report::{Report, Row, Series};
use netns::{Cluster, ClusterOptions, Lab, artifacts};
use std::process::Stdio;

pub const PART: &str = "election";
pub const BASELINE: &str = "0.3.0";
/// The numbers of nodes, each with 20 instances. The last and a tenth of it are compared with the baseline.
const SIZES: &str = "10,100,200,1000,2000";
/// The baseline would lose its sessions if all agents started their instances at once, as ours do.
const BASELINE_BATCH: usize = 40;
/// The simulated nodes' addresses.
const FLEET_RANGE: &str = "10.200.0.0/16";

struct Measured {
    /// Otherwise the measurement was cut off, and its bytes and seconds are lower bounds.
    is_complete: bool,
    start_megabytes: f64,
    start_seconds: f64,
    start_suspects: f64,
    lost_sessions: f64,
    megabytes: f64,
    seconds: f64,
    suspects: f64,
    server_megabytes: f64,
    agent_megabytes: f64,
}

/// `FLEET_SIZES` replaces the sizes.
pub fn run() -> Result<Report> {
    super::with_optimised_binary()?;
    let fleet = build::beside_release(Arch::HOST, "fleet")?.display().to_string();
    let baseline = baseline_binary()?;
    let sizes = std::env::var("FLEET_SIZES").unwrap_or_else(|_| SIZES.to_owned());
    let sizes: Vec<usize> =
        sizes.split(',').map(str::parse).collect::<Result<_, _>>().context("invalid FLEET_SIZES")?;
    Lab::reap_dead()?;

    let mut report = Report::new("control");
    for nodes in &sizes {
        let ours = measure(&fleet, None, *nodes)?;
        ensure!(ours.is_complete, "the failed check did not reach all of {nodes} nodes; try smaller FLEET_SIZES");
        let is_compared = sizes.last().is_some_and(|last| [*last, last / 10].contains(nodes));
        let old = baseline
            .as_ref()
            .filter(|_| is_compared)
            .map(|binary| measure(&fleet, Some(binary.clone()), *nodes))
            .transpose()?;
        let row = |what: &str, unit: &str, value: fn(&Measured) -> f64| {
            let row = Row::cost(format!("{nodes} nodes: {what}"), unit, Series::one("meshctl", value(&ours)));
            match &old {
                Some(old) if old.is_complete => row.baseline(Series::one(BASELINE, value(old))),
                Some(old) => row.baseline(Series::one(format!("{BASELINE}, cut off"), value(old))),
                None => row,
            }
        };
        report.add(row("sent while all instances start", "MB", |measured| measured.start_megabytes));
        report.add(row("until all agents have them", "s", |measured| measured.start_seconds));
        report.add(row("sessions lost before the kill", "sessions", |measured| measured.lost_sessions).target(0.0));
        report.add(row("nodes suspect before the kill", "nodes", |measured| measured.start_suspects).target(0.0));
        let bytes = row("sent after an election", "MB", |measured| measured.megabytes);
        let time = || row("from the kill, until the last agent has a failed check", "s", |measured| measured.seconds);
        let suspects = row("healthy nodes marked suspect", "nodes", |measured| measured.suspects).target(0.0);
        if Some(nodes) == sizes.last() && old.is_some() {
            report.add(bytes.target_ratio(0.02));
            report.add(time().target_ratio(0.1));
        } else if is_compared {
            report.add(bytes);
        }
        if is_compared {
            report.add(time().target(10.0));
            report.add(suspects);
        }
        report.add(row("peak memory of the new leader", "MB", |measured| measured.server_megabytes));
        report.add(row("peak memory of an agent", "MB", |measured| measured.agent_megabytes));
    }
    Ok(report)
}

/// Builds the release [`BASELINE`], unless `BASELINE_BINARY` names its binary. If that variable is empty, there is none.
pub fn baseline_binary() -> Result<Option<String>> {
    match std::env::var("BASELINE_BINARY") {
        Ok(path) => Ok(Some(path).filter(|path| !path.is_empty())),
        Err(_) => old_binary::optimised(BASELINE).map(Some),
    }
}

fn measure(fleet: &str, binary: Option<String>, nodes: usize) -> Result<Measured> {
    eprintln!("{nodes} nodes, {}", binary.clone().unwrap_or_else(artifacts::binary));
    let mut cluster = Cluster::create("belection", ClusterOptions { servers: 3, nodes: 1 })?;
    cluster.stop_captures();
    let batch = if binary.is_some() { BASELINE_BATCH } else { nodes }.to_string();
    cluster.binary = binary;
    cluster.server_flags = ["--node-api", "everything"].map(str::to_owned).into();
    // The real agent probes its peers, and takes a refused connection for an answer.
    cluster.client.sh(&format!("ip route add local {FLEET_RANGE} dev lo"))?;
    cluster.router.sh(&format!("ip route add {FLEET_RANGE} via 10.78.0.2"))?;
    cluster.start_servers()?;
    cluster.start_agents()?;

    let join_token = cluster.meshctl(&["token", "create", "--role", "agent", "--uses", &nodes.to_string()])?;
    let api_token = cluster.servers[0].management_token()?;
    let addresses: Vec<String> = cluster.servers.iter().map(|server| format!("{}:4647", server.address)).collect();
    let old_leader = cluster.leader()?;
    let leader = cluster.servers[old_leader].process.take().context("the leader does not run")?;
    let words = [
        fleet,
        &nodes.to_string(),
        &addresses.join(","),
        join_token.trim(),
        &api_token,
        &leader.pid().to_string(),
        &batch,
    ];
    let output = cluster.nodes[0].machine.command(&words).stderr(Stdio::inherit()).output()?;
    let result: serde_json::Value =
        serde_json::from_slice(&output.stdout).context("the simulated agents have failed")?;
    let number = |name: &str| result[name].as_f64().with_context(|| format!("the result has no {name}"));
    eprintln!("  {} sessions were opened after the election", number("sessions")?);

    let new_leader = cluster.servers[cluster.leader()?].process.as_ref().context("no server leads")?;
    let measured = Measured {
        is_complete: result["complete"] == true,
        start_megabytes: number("start_bytes")? / 1e6,
        start_seconds: number("start_seconds")?,
        start_suspects: number("start_suspects")?,
        lost_sessions: number("lost_sessions")?,
        megabytes: number("bytes")? / 1e6,
        seconds: number("seconds")?,
        suspects: number("suspects")?,
        server_megabytes: peak_megabytes(new_leader.pid())?,
        agent_megabytes: peak_megabytes(cluster.nodes[0].agent.as_ref().context("no agent")?.pid())?,
    };
    cluster.lab.passed();
    Ok(measured)
}

fn peak_megabytes(pid: u32) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kilobytes = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
    Ok(kilobytes.context("the process has no peak memory")?.parse::<f64>()? * 1024.0 / 1e6)
}
