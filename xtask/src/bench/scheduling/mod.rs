//! `cargo xtask bench jobs`: how fast the installed binary takes and places jobs, beside the last release and Nomad.

mod nomad;
mod rate;

use anyhow::Result;
use bench_report::{Parts, Report};

const PARTS: [&str; 2] = ["rate", "nomad"];

pub fn run(parts: &[String]) -> Result<()> {
    let parts = Parts::new(parts, &PARTS)?;
    let mut report = Report::new("jobs");
    if parts.has("rate") {
        rate::measure(&mut report)?;
    }
    if parts.has("nomad") {
        nomad::measure(&mut report)?;
    }
    Ok(report.finish()?)
}
