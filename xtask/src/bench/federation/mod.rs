//! `cargo xtask bench federation`: two regions of real processes, with the same address ranges.

mod delays;
mod throughput;

use super::lab::PACKAGES;
use crate::setup;
use anyhow::Result;
use bench_report::{Parts, Report};
use delays::Distant;
use netns::Lab;

const PARTS: [&str; 5] = ["export", "failover", "gateway", "idle", "throughput"];

pub fn run(selected: &[String]) -> Result<()> {
    let parts = Parts::new(selected, &PARTS)?;
    setup::ensure_installed(&PACKAGES)?;
    Lab::reap_dead()?;
    let mut report = Report::new("federation");
    if PARTS[..4].iter().any(|part| parts.has(part)) {
        let distant = Distant::start()?;
        if parts.has("export") {
            distant.changes()?.into_iter().for_each(|row| report.add(row));
        }
        if parts.has("failover") {
            report.add(distant.failover()?);
        }
        if parts.has("gateway") {
            report.add(distant.lost_gateway()?);
        }
        if parts.has("idle") {
            report.add(distant.idle_traffic()?);
        }
        distant.finish();
    }
    if parts.has("throughput") {
        throughput::rows()?.into_iter().for_each(|row| report.add(row));
    }
    Ok(report.finish()?)
}
