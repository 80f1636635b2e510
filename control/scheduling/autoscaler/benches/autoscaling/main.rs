//! `cargo xtask bench autoscaling simulation groups`: the quality of the decisions, and what they cost the leader.

mod groups;
mod simulation;

use bench_report::{Error, Parts, Report};

fn main() -> Result<(), Error> {
    // `lab` is measured by xtask.
    let parts = Parts::from_args(&["simulation", "groups", "lab"])?;
    let mut report = Report::new("autoscaling");
    if parts.has("simulation") {
        simulation::run(&mut report);
    }
    if parts.has("groups") {
        groups::run(&mut report)?;
    }
    report.finish()
}
