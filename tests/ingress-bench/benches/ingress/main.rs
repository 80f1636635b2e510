//! `cargo xtask bench ingress [PART]... [OPTION]...` compares the ingress of the shipped binary, with its agent,
//! data path and cgroups, with nginx and HAProxy.
//!
//! ```text
//!   wrk or h2load ──> proxy, one worker ──> origin         in a network namespace of their own
//!      core 1             core 0            core 1
//! ```
//!
//! The better peer is the baseline. A sample in which a request fails ends the run. The options are for profiling,
//! as with `perf record -g -C 0 -- cargo xtask bench ingress kept --only meshctl --turns 1 --seconds 10`:
//!
//! | option | effect |
//! |---|---|
//! | `--only meshctl,nginx` | runs only these of `meshctl`, `nginx`, `haproxy` and `direct` |
//! | `--turns N` | takes this many samples of each, instead of five |
//! | `--seconds N` | sets the length of a sample |
//! | `--binary PATH` | measures this `meshctl` instead of the one built from this tree |

mod idle;
mod load;
mod neighbours;
mod origin;
mod peers;
mod proxy;
mod routes;
mod settings;
mod telemetry;
mod testbed;
mod throttle;
mod throughput;

use anyhow::Result;
use bench_report::Report;
use settings::Settings;
use testbed::Testbed;
use throughput::WORKLOADS;

fn main() -> Result<()> {
    let others = ["idle", "routes", "telemetry", "bystander", "pressure"];
    let parts: Vec<&str> = WORKLOADS.iter().map(|workload| workload.part).chain(others).collect();
    let settings = Settings::parse(std::env::args().skip(1), &parts)?;
    let testbed = Testbed::enter()?;
    let _origin = origin::start(&testbed)?;
    let mut report = Report::new("ingress");
    for workload in WORKLOADS.iter().filter(|workload| settings.parts.has(workload.part)) {
        report.add(workload.measure(&testbed, &settings)?);
    }
    if settings.parts.has("idle") {
        report.add(idle::plain(&testbed, &settings)?);
        report.add(idle::tls(&testbed, &settings)?);
    }
    if settings.parts.has("bystander") {
        for row in neighbours::bystander(&testbed, &settings)? {
            report.add(row);
        }
    }
    if settings.parts.has("pressure") {
        report.add(neighbours::pressure(&testbed, &settings)?);
    }
    // These leave the thread in other testbeds.
    if settings.parts.has("routes") {
        report.add(routes::measure(&testbed, &settings)?);
    }
    if settings.parts.has("telemetry") {
        report.add(telemetry::measure(&settings)?);
    }
    report.finish()?;
    Ok(())
}
