//! `cargo xtask bench failover`: how long requests fail after unplanned failures, beside HAProxy. The part `noise` counts the
//! healthy instances that are avoided in ten bad minutes.

use anyhow::{Context, Result};
use bench_report::{Parts, Report, Row, Series};
use netns::Lab;
use netns::failover::{FailoverLab, Failures, Fault, Load, Path, SCENARIOS, Scenario, Variant, promise};
use std::thread;
use std::time::{Duration, Instant};

/// Each with its part and the end of its rows' names.
const VARIANTS: [(Variant, &str, &str); 3] = [
    (Variant::Plain, "plain", ""),
    (Variant::StrictMesh, "strict", ", strict mesh"),
    (Variant::PreferNode, "prefer", ", own node preferred"),
];
const PATHS: [Path; 5] = [Path::KernelPort, Path::VirtualAddress, Path::Dns, Path::Ingress, Path::Haproxy];
const NOISE_TIME: Duration = Duration::from_secs(600);

type Measurement = (Scenario, Path, Failures);

pub fn run(parts: &[String]) -> Result<()> {
    let parts = Parts::new(parts, &["plain", "strict", "prefer", "noise"])?;
    Lab::reap_dead()?;
    let mut report = Report::new("failover");

    // The clusters mostly wait, so they run side by side.
    let selected = VARIANTS.into_iter().filter(|(_, part, _)| parts.has(part));
    let running: Vec<_> =
        selected.map(|(variant, _, suffix)| (thread::spawn(move || measure(variant)), suffix)).collect();
    let finished: Vec<_> = running.into_iter().map(|(thread, suffix)| (thread.join(), suffix)).collect();
    for (measurements, suffix) in finished {
        add_rows(&mut report, &measurements.ok().context("a cluster's thread panicked")??, suffix);
    }
    if parts.names("noise") {
        report.add(noise()?);
    }
    Ok(report.finish()?)
}

fn measure(variant: Variant) -> Result<Vec<Measurement>> {
    let mut lab = FailoverLab::start(variant, 3, None)?;
    let mut measurements = Vec::new();
    for scenario in SCENARIOS {
        let failures = lab.run(scenario, &PATHS).with_context(|| format!("{variant:?} {scenario:?}"))?;
        let mut line = format!("{variant:?} {scenario:?}:");
        for (path, failures) in PATHS.into_iter().zip(failures) {
            line += &format!("  {} {:.2} s ({})", path.name(), failures.last.as_secs_f64(), failures.count);
            measurements.push((scenario, path, failures));
        }
        println!("{line}");
    }
    lab.cluster.lab.passed();
    Ok(measurements)
}

/// A row has the worst scenario of one kind, and for meshctl the worst path.
fn add_rows(report: &mut Report, measurements: &[Measurement], suffix: &str) {
    for of_kind in measurements.chunk_by(|(one, ..), (next, ..)| promise(*one) == promise(*next)) {
        let (kind, limit) = promise(of_kind[0].0);
        let row = Row::cost(format!("{kind}{suffix}"), "s", worst("meshctl", of_kind, &Path::OURS));
        let row = row.reference(worst("HAProxy", of_kind, &[Path::Haproxy]));
        report.add(row.reference(worst("our kernel port", of_kind, &[Path::KernelPort])).target(limit.as_secs_f64()));
    }

    let refused = |name, wanted: Path| {
        let crashes = measurements.iter().filter(|((fault, _), path, _)| *fault == Fault::Crash && *path == wanted);
        Series::one(name, crashes.map(|(_, _, failures)| failures.refused as f64).sum())
    };
    let name = format!("refused at the kernel port in all crashes{suffix}");
    let row = Row::cost(name, "connections", refused("meshctl", Path::KernelPort));
    report.add(row.reference(refused("HAProxy", Path::Haproxy)).target(0.0));
}

fn worst(name: &str, measurements: &[Measurement], paths: &[Path]) -> Series {
    let times = measurements.iter().filter(|(_, path, _)| paths.contains(path)).map(|(_, _, failures)| failures.last);
    Series::one(name, times.max().unwrap_or_default().as_secs_f64())
}

fn noise() -> Result<Row> {
    let mut lab = FailoverLab::start(Variant::Plain, 3, None)?;
    let loads = Path::OURS.into_iter().map(|path| Load::start(&lab, path)).collect::<Result<Vec<_>>>()?;
    let before = times_avoided(&lab);
    lab.cluster.drop_at_switch(&["numgen random mod 100 < 2"])?;
    let began = Instant::now();
    let cores = thread::available_parallelism()?.get();
    thread::scope(|threads| {
        for _ in 0..2 * cores {
            threads.spawn(|| while began.elapsed() < NOISE_TIME {});
        }
    });
    let avoided = times_avoided(&lab) - before;
    for load in loads {
        load.finish(began)?;
    }
    if avoided == 0 {
        lab.cluster.lab.passed();
    }
    let name = "healthy instances avoided in ten minutes, with 2 % loss and busy cores";
    Ok(Row::cost(name, "times", Series::one("meshctl", avoided as f64)).target(0.0))
}

fn times_avoided(lab: &FailoverLab) -> usize {
    let agents = lab.cluster.nodes.iter().filter_map(|node| node.agent.as_ref());
    agents.map(|agent| agent.log().matches("avoiding an instance").count()).sum()
}
