//! Counts failed requests behind a stand-in for an Application Load Balancer, at 1,000 POST/s on each path. The part
//! `throughput` is [`super::seed_path`].

use anyhow::Result;
use bench_report::{Parts, Report, Row, Series};
use netns::alb::{Direct, EventReport, Exit, Scenario};
use std::time::Duration;

const RATE: u32 = 1_000;
const THROUGHPUT: &str = "throughput";

/// The last one is the baseline, which has no targets.
const PARTS: [(&str, Scenario); 5] = [
    ("graceful", Scenario { rate: RATE, exit: Exit::Graceful, direct: Direct::DeclaredPort, prefers_node: false }),
    ("abrupt", Scenario { rate: RATE, exit: Exit::Abrupt, direct: Direct::DeclaredPort, prefers_node: false }),
    ("prefer", Scenario { rate: RATE, exit: Exit::Abrupt, direct: Direct::DeclaredPort, prefers_node: true }),
    ("slot", Scenario { rate: RATE, exit: Exit::Graceful, direct: Direct::Slot, prefers_node: false }),
    ("undeclared", Scenario { rate: RATE, exit: Exit::Abrupt, direct: Direct::UndeclaredPort, prefers_node: false }),
];

pub fn run(parts: &[String]) -> Result<()> {
    let parts = Parts::new(parts, &[&[THROUGHPUT][..], &PARTS.map(|(part, _)| part)].concat())?;
    let mut report = Report::new("alb");
    if parts.has(THROUGHPUT) {
        super::seed_path::run(&mut report)?;
    }
    for (part, scenario) in PARTS.into_iter().filter(|(part, _)| parts.has(part)) {
        for (event, took, path, outcome) in scenario.run()?.outcomes() {
            for row in rows(&format!("{part}: {event}, {path}"), took, outcome) {
                report.add(if scenario.direct != Direct::UndeclaredPort { row.target(0.0) } else { row });
            }
        }
    }
    Ok(report.finish()?)
}

/// The failed requests and, for events that check it, whether the requests reached the right instances.
fn rows(name: &str, took: Duration, outcome: &EventReport) -> Vec<Row> {
    // No failures without requests must not meet the target.
    let failed = Series::values("meshctl", (outcome.sent > 0).then_some(outcome.failed as f64));
    let error = outcome.first_error.as_ref().map(|error| format!("; first error: {error}")).unwrap_or_default();
    let note = format!("of {} in {:.1} s{error}", outcome.sent, took.as_secs_f64());
    let mut rows = vec![Row::cost(name, "failed", failed).note(note)];
    if !outcome.remark.is_empty() {
        let violations = Series::one("meshctl", u8::from(outcome.misses_target()).into());
        rows.push(Row::cost(format!("{name}, distribution"), "violations", violations).note(&outcome.remark));
    }
    rows
}
