//! Submits small jobs, and counts the allocations that arrive at the agents.

use crate::agent::{Agent, DATACENTER};
use crate::api::{Api, Submitter};
use crate::wait;
use anyhow::Result;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

/// The first jobs are not counted, so that the queues are as full at the start of the measurement as at its end.
const WARM_UP: Duration = Duration::from_secs(2);
const MEASURED: Duration = Duration::from_secs(10);
const WAITING_CLIENTS: usize = 64;
/// More than the servers' queue holds.
const PACED_CLIENTS: usize = 1024;

#[derive(Default)]
struct Counts {
    offered: AtomicU32,
    accepted: AtomicU32,
}

/// Each client submits its next job when the last has been accepted.
pub async fn as_fast_as_possible(agents: &[Arc<Agent>], api: Api) -> Result<Value> {
    measure(agents, api, WAITING_CLIENTS, Duration::ZERO).await
}

/// Each job is submitted when it is due, and given up if the server says to try again.
pub async fn at_rate(agents: &[Arc<Agent>], api: Api, jobs_per_second: u32) -> Result<Value> {
    measure(agents, api, PACED_CLIENTS, Duration::from_secs(1) / jobs_per_second).await
}

async fn measure(agents: &[Arc<Agent>], api: Api, clients: usize, interval: Duration) -> Result<Value> {
    let mut submitters = Vec::new();
    for _ in 0..clients {
        submitters.push(api.submitter().await?);
    }
    let counts = Arc::new(Counts::default());
    let began = Instant::now();
    let mut submitting = JoinSet::new();
    for submitter in submitters {
        submitting.spawn(submit(submitter, Arc::clone(&counts), began, interval));
    }

    let placed = || agents.iter().map(|agent| agent.allocations()).sum::<usize>();
    sleep(WARM_UP).await;
    let placed_before = placed();
    let offered_before = counts.offered.load(Relaxed);
    let measured_from = Instant::now();
    sleep_until(began + WARM_UP + MEASURED).await;
    let seconds = measured_from.elapsed().as_secs_f64();
    let placed_per_second = (placed() - placed_before) as f64 / seconds;
    let offered_per_second = f64::from(counts.offered.load(Relaxed) - offered_before) / seconds;

    let mut latencies = Vec::new();
    for result in submitting.join_all().await {
        latencies.extend(result?);
    }
    latencies.sort();
    wait("an allocation for each accepted job", || placed() == counts.accepted.load(Relaxed) as usize).await?;
    Ok(json!({
        "placed_per_second": placed_per_second,
        "offered_per_second": offered_per_second,
        "p99_seconds": latencies.get(latencies.len() * 99 / 100).map(Duration::as_secs_f64),
    }))
}

/// Returns how long each accepted job has taken.
async fn submit(
    mut submitter: Submitter,
    counts: Arc<Counts>,
    began: Instant,
    interval: Duration,
) -> Result<Vec<Duration>> {
    let mut latencies = Vec::new();
    while began.elapsed() < WARM_UP + MEASURED {
        let number = counts.offered.fetch_add(1, Relaxed);
        if !interval.is_zero() {
            sleep_until(began + interval * number).await;
        }
        let sent_at = Instant::now();
        if submitter.offer(&job(number)).await? {
            counts.accepted.fetch_add(1, Relaxed);
            latencies.push(sent_at.elapsed());
        }
    }
    Ok(latencies)
}

/// A node has room for a hundred of these.
fn job(number: u32) -> String {
    let task = r#"{"Name": "task", "Driver": "raw_exec", "Config": {"command": "/bin/true"}, "Resources": {"CPU": 20, "MemoryMB": 10}}"#;
    let group = format!(r#"{{"Name": "group", "Tasks": [{task}], "EphemeralDisk": {{"SizeMB": 200}}}}"#);
    format!(r#"{{"Job": {{"ID": "job-{number}", "Datacenters": ["{DATACENTER}"], "TaskGroups": [{group}]}}}}"#)
}
