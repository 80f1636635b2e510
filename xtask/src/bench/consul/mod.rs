//! Registrations and health reads through Consul's API at a node, against Consul itself.
//!
//! Both products run as one server and one agent with data directories, each process on a machine of its own, without
//! ACLs. They get the same requests from the same client, in alternating rounds. The CPU time is that of server, agent
//! and the agent's daemons together.
//!
//! The part `concurrent` runs only if it is named. `MESHCTL_BENCH_BINARY` names a binary to measure instead of the
//! optimised build.

mod lab;
mod load;

pub use lab::start_without_acls;

use crate::setup::{self, Package};
use anyhow::Result;
use bench_report::{Parts, ROUNDS, Report, Row, Sample, Series, alternate};
use lab::{ConsulLab, Contender};
use load::{INSTANCES, SERVICES};

const PARTS: [&str; 3] = ["register", "concurrent", "health"];
const REGISTER_TARGET: f64 = 5.0;
const HEALTH_TARGET: f64 = 10.0;
/// The number of clients in the rows that have several.
const CLIENTS: usize = 16;

/// The binary to measure, if it is not the one that `cargo xtask bench` builds.
pub fn given_binary() -> Option<String> {
    std::env::var("MESHCTL_BENCH_BINARY").ok()
}

pub fn run(parts: &[String]) -> Result<()> {
    let parts = Parts::new(parts, &PARTS)?;
    setup::lab()?;
    setup::ensure_installed(&[Package::new("wrk", "wrk", "the load of health reads")])?;
    let mut lab = ConsulLab::start(given_binary())?;
    let mut report = Report::new("consul");
    measure(&parts, &lab.contenders, &mut report)?;
    lab.passed();
    drop(lab);
    Ok(report.finish()?)
}

fn measure(parts: &Parts, contenders: &[Contender], report: &mut Report) -> Result<()> {
    let row = |name: String, round: &dyn Fn(&Contender) -> Result<Sample>| -> Result<Row> {
        let samples = alternate(ROUNDS, contenders, round)?;
        let series = |at: usize| Series::new(contenders[at].name, &samples[at]);
        Ok(Row::rate(name, "requests/s", series(0)).baseline(series(1)))
    };
    let registrations = [(parts.has("register"), 1), (parts.names("concurrent"), CLIENTS)];
    for (_, clients) in registrations.into_iter().filter(|(is_selected, _)| *is_selected) {
        let round = |contender: &Contender| {
            let sample = load::register_all(contender, clients)?;
            load::deregister_all(contender, CLIENTS).map(|()| sample)
        };
        let row = row(format!("register {INSTANCES} services, {}", connections(clients)), &round)?;
        report.add(row.target_ratio(REGISTER_TARGET).note("with a TTL check each, until the catalog lists all"));
    }
    if parts.has("health") {
        contenders.iter().try_for_each(|contender| load::register_all(contender, CLIENTS).map(drop))?;
        for clients in [1, CLIENTS] {
            let name = format!("health of {} instances, ?stale, {}", INSTANCES / SERVICES, connections(clients));
            report.add(row(name, &|contender| load::read_health(contender, clients))?.target_ratio(HEALTH_TARGET));
        }
    }
    Ok(())
}

fn connections(count: usize) -> String {
    if count == 1 { "1 connection".to_owned() } else { format!("{count} connections") }
}
