//! `cargo xtask bench autoscaling`. The part `lab` is here; the others are a program of the crate `autoscaler`.

use crate::build;
use anyhow::{Context, Result, ensure};
use bench_report::{Parts, ROUNDS, Report, Row, Series};
use netns::autoscaling::{WEB, ingress, rise_and_fall, wait_for_count};
use netns::http::Connection;
use netns::{Cluster, Lab, app, artifacts, mesh};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const PARTS: [&str; 3] = ["simulation", "groups", "lab"];

pub fn run(words: &[String]) -> Result<()> {
    let parts = Parts::new(words, &PARTS)?;
    if parts.has("lab") {
        super::with_optimised_binary()?;
        build::lab_programs()?;
        measure_in_lab()?;
    }
    if parts.has("simulation") || parts.has("groups") {
        super::run_programs("autoscaling", "release", &["autoscaler"], words)?;
    }
    Ok(())
}

fn measure_in_lab() -> Result<()> {
    Lab::reap_dead()?;
    let mut cluster = app::start_cluster("bscale", 2)?;
    WEB.submit(&cluster)?;
    mesh::wait_for_status(&cluster.client, ingress(&cluster, 0)?, "/", 200)?;
    let (delay, counts) = rise_and_fall(&cluster)?;

    let mut totals = Vec::new();
    let mut starts = Vec::new();
    for _ in 0..ROUNDS {
        totals.push(1e3 * wake(&cluster)?.as_secs_f64());
        starts.push(1e3 * own_start(&cluster)?.as_secs_f64());
    }

    let mut report = Report::new("autoscaling");
    let delay = Series::one("meshctl", delay.as_secs_f64());
    report.add(Row::cost("lab: load rises tenfold, to the decision", "s", delay).target(3.0));
    let beyond = Series::values("meshctl", totals.iter().zip(&starts).map(|(total, start)| total - start));
    report.add(
        Row::cost("lab: first request at zero, beyond the program's start and first check", "ms", beyond)
            .reference(Series::values("start and first check", starts))
            .reference(Series::values("whole request", totals))
            .target(300.0),
    );
    let requests: u64 = counts.iter().map(|counts| counts.requests).sum();
    let failed = Series::one("meshctl", counts.iter().map(|counts| counts.failures).sum::<u64>() as f64);
    let row = Row::cost("lab: 1 to 10 to 1 under load, to 0, and woken: failed requests", "requests", failed);
    report.add(row.reference(Series::one("all requests", (requests + ROUNDS as u64) as f64)).target(0.0));
    report.finish()?;
    cluster.lab.passed();
    Ok(())
}

/// The time of a request to the service at zero.
fn wake(cluster: &Cluster) -> Result<Duration> {
    wait_for_count(cluster, "web", 0)?;
    let began = Instant::now();
    let status = mesh::get(&cluster.client, ingress(cluster, 0)?, "/")?.status;
    ensure!(status == 200, "the first request got {status}");
    Ok(began.elapsed())
}

/// The time from starting the same program by hand until it has answered a check.
fn own_start(cluster: &Cluster) -> Result<Duration> {
    let mut command = Command::new(artifacts::lab_app());
    command
        .arg("abrupt")
        .env("NOMAD_ALLOC_ID", "by-hand")
        .env("NOMAD_TASK_DIR", cluster.lab.dir())
        .stdout(Stdio::null());
    let measure = move || {
        let began = Instant::now();
        let mut child = command.spawn()?;
        let check = || Connection::open(([127, 0, 0, 1], 8080).into(), mesh::TIMEOUT).ok()?.get("/health").ok();
        while check().is_none() && began.elapsed() < mesh::TIMEOUT {
            std::thread::sleep(Duration::from_micros(200));
        }
        let took = began.elapsed();
        ensure!(took < mesh::TIMEOUT, "the program did not answer its check");
        child.kill()?;
        child.wait()?;
        anyhow::Ok(took)
    };
    cluster.client.enter(measure)?.join().ok().flatten().context("failed to enter the client's network")?
}
