//! The part `election` of `bench control`: thousands of agents start their instances, and then the leader is killed.

use super::fleet::{self, BASELINE, Fleet, leader_pid, number, peak_megabytes};
use anyhow::{Context, Result};
use bench_report::{Report, Row, Series};
use serde_json::Value;

pub const PART: &str = "election";
/// The numbers of nodes, each with 20 instances.
const SIZES: &str = "200,2000,5000";
/// At this size, the start of the instances is compared with the baseline.
const COMPARED_SIZE: usize = 2000;
/// The baseline would lose its sessions if all agents started their instances at once, as ours do.
const BASELINE_BATCH: &str = "40";

/// `FLEET_SIZES` replaces the sizes.
pub fn run() -> Result<Report> {
    let fleet = Fleet::build()?;
    let sizes = std::env::var("FLEET_SIZES").unwrap_or_else(|_| SIZES.to_owned());
    let mut report = Report::new("control");
    for nodes in sizes.split(',') {
        let nodes = nodes.parse().context("invalid FLEET_SIZES")?;
        let baseline = if nodes == COMPARED_SIZE { start_of_baseline(&fleet)? } else { None };
        measure(&fleet, nodes, baseline, &mut report)?;
    }
    Ok(report)
}

fn start_of_baseline(fleet: &Fleet) -> Result<Option<Value>> {
    let Some(binary) = fleet::baseline_binary(BASELINE)? else { return Ok(None) };
    eprintln!("{COMPARED_SIZE} nodes with {BASELINE}");
    let mut cluster = fleet::start_cluster(Some(&binary))?;
    let start = fleet.run(&cluster, &cluster.nodes[0].machine, COMPARED_SIZE, &["start", BASELINE_BATCH])?;
    cluster.lab.passed();
    Ok(Some(start))
}

fn measure(fleet: &Fleet, nodes: usize, baseline: Option<Value>, report: &mut Report) -> Result<()> {
    eprintln!("{nodes} nodes");
    let mut cluster = fleet::start_cluster(None)?;
    let leader = cluster.leader()?;
    let pid = leader_pid(&cluster)?.to_string();
    let result = fleet.run(&cluster, &cluster.nodes[0].machine, nodes, &["election", &pid])?;
    cluster.servers[leader].process = None;
    eprintln!("  {} sessions were opened after the election", number(&result, "sessions")?);

    let row = |what: &str, unit: &str, value: f64| {
        Row::cost(format!("{nodes} nodes: {what}"), unit, Series::one("meshctl", value))
    };
    let mut bytes = row("sent while all instances start", "MB", number(&result["start"], "bytes")? / 1e6);
    let mut time = row("until all agents have them", "s", number(&result["start"], "seconds")?);
    if let Some(old) = baseline {
        bytes = bytes.baseline(Series::one(BASELINE, number(&old, "bytes")? / 1e6)).target_ratio(0.25);
        time = time.baseline(Series::one(BASELINE, number(&old, "seconds")?));
    }
    report.add(bytes);
    report.add(time);
    report.add(row("sessions lost before the kill", "sessions", number(&result, "lost_sessions")?).target(0.0));
    report.add(row("nodes suspect before the kill", "nodes", number(&result, "start_suspects")?).target(0.0));
    report.add(row("sent after the election", "MB", number(&result, "bytes")? / 1e6));
    let time = row("from the kill, until the last agent has a failed check", "s", number(&result, "seconds")?);
    report.add(if nodes <= COMPARED_SIZE { time.target(10.0) } else { time });
    report.add(row("healthy nodes suspect after the kill", "nodes", number(&result, "suspects")?).target(0.0));
    report.add(row("peak memory of the new leader", "MB", peak_megabytes(leader_pid(&cluster)?)?));
    let agent = cluster.nodes[0].agent.as_ref().context("no agent")?;
    report.add(row("peak memory of an agent", "MB", peak_megabytes(agent.pid())?));
    cluster.lab.passed();
    Ok(())
}
