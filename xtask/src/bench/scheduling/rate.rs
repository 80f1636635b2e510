//! Jobs placed each second by three servers: at their peak, and while three times as many are offered.

use crate::bench::fleet::{self, BASELINE, Fleet, leader_pid, number, peak_megabytes};
use anyhow::Result;
use bench_report::{Report, Row, Series, alternate};
use serde_json::Value;

const NODES: usize = 500;
const ROUNDS: usize = 3;
const OVERLOAD: f64 = 3.0;

pub fn measure(report: &mut Report) -> Result<()> {
    let fleet = Fleet::build()?;
    let mut binaries = vec![None];
    binaries.extend(fleet::baseline_binary(BASELINE)?.map(Some));
    let peaks = alternate(ROUNDS, &binaries, |binary| submit(&fleet, binary.as_deref(), &["jobs"]))?;
    let peak = series("meshctl", &peaks[0], "placed_per_second")?;
    let mut row = Row::rate("jobs placed, from 64 clients", "jobs/s", peak.clone());
    if let Some(old) = peaks.get(1) {
        row = row.baseline(series(BASELINE, old, "placed_per_second")?).target_ratio(1.5);
    }
    report.add(row);

    let offered = format!("{:.0}", peak.value() * OVERLOAD);
    let overloads = (0..ROUNDS).map(|_| submit(&fleet, None, &["jobs", &offered])).collect::<Result<Vec<_>>>()?;
    let placed = series("meshctl", &overloads, "placed_per_second")?;
    let row = Row::rate("jobs placed while three times as many are offered", "jobs/s", placed)
        .baseline(series("at the peak", &peaks[0], "placed_per_second")?)
        .reference(series("offered", &overloads, "offered_per_second")?);
    report.add(row.target_ratio(0.9));
    for (name, unit, field) in [
        ("time to accept a job in that overload, p99", "s", "p99_seconds"),
        ("peak memory of the leader in that overload", "MB", "leader_megabytes"),
    ] {
        let row = Row::cost(name, unit, series("meshctl", &overloads, field)?);
        report.add(row.reference(series("at the peak", &peaks[0], field)?));
    }
    Ok(())
}

/// Each run has a new cluster, because a larger state is slower.
fn submit(fleet: &Fleet, binary: Option<&str>, scenario: &[&str]) -> Result<Value> {
    let mut cluster = fleet::start_cluster(binary)?;
    let mut result = fleet.run(&cluster, &cluster.servers[cluster.leader()?].machine, NODES, scenario)?;
    result["leader_megabytes"] = peak_megabytes(leader_pid(&cluster)?)?.into();
    cluster.lab.passed();
    Ok(result)
}

fn series(name: &str, results: &[Value], field: &str) -> Result<Series> {
    let values = results.iter().map(|result| number(result, field)).collect::<Result<Vec<_>>>()?;
    Ok(Series::values(name, values))
}
