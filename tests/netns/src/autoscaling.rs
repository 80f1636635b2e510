//! Services that scale themselves, for the lab and the benchmark.

use crate::app::App;
use crate::mesh::{TIMEOUT, api};
use crate::traffic::http_load::{Counts, Load};
use crate::{Cluster, wait_for};
use anyhow::{Context, Result};
use serde_json::Value;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// It has a route at the ingress and a kernel port, and reacts within seconds.
pub const WEB: App<'static> = App {
    tags: &["urlprefix-/", "urlprefix-:8000 proto=tcp"],
    group: r#"scaling {
      min = 0
      max = 10
      auto {
        requests_per_second = 10
        scale_down_delay    = "4s"
        idle_timeout        = "4s"
      }
    }"#,
    ..App::named("web")
};

pub fn ingress(cluster: &Cluster, node: usize) -> Result<SocketAddr> {
    Ok(SocketAddr::new(cluster.nodes[node].address.parse()?, 9999))
}

/// The first group of `/v1/mesh/job/ID/autoscaling`.
pub fn state(cluster: &Cluster, job: &str) -> Result<Value> {
    Ok(api(cluster, &format!("/v1/mesh/job/{job}/autoscaling"))?["Groups"][0].take())
}

/// Waits until the job has this count, and as many allocations that have not ended.
pub fn wait_for_count(cluster: &Cluster, job: &str, count: usize) -> Result<()> {
    let waited = wait_for(&format!("a count of {count} for {job}"), TIMEOUT, || {
        let allocs: Vec<Value> = serde_json::from_value(api(cluster, &format!("/v1/job/{job}/allocations"))?)?;
        let live =
            allocs.iter().filter(|alloc| alloc["ClientStatus"] == "running" || alloc["ClientStatus"] == "pending");
        let is_reached = live.count() == count && state(cluster, job)?["Count"] == count;
        std::thread::sleep(Duration::from_millis(if is_reached { 0 } else { 200 }));
        Ok(is_reached.then_some(()))
    });
    waited.with_context(|| cluster.meshctl(&["job", "status", job]).unwrap_or_default())
}

/// The time of the oldest decision after `since`.
pub fn first_decision_after(cluster: &Cluster, job: &str, since: SystemTime) -> Result<SystemTime> {
    let decisions: Vec<Value> = serde_json::from_value(state(cluster, job)?["Decisions"].take())?;
    let times = decisions.iter().filter_map(|decision| decision["Time"].as_u64());
    let times = times.map(|nanos| UNIX_EPOCH + Duration::from_nanos(nanos));
    times.filter(|time| *time > since).min().context("no decision was made")
}

/// Takes [`WEB`] from 1 to 10 instances and back, under load at the ingress and the kernel port. Returns the time from
/// the tenfold rise to the first decision, and what the clients saw.
pub fn rise_and_fall(cluster: &Cluster) -> Result<(Duration, Vec<Counts>)> {
    let at_ingress = ingress(cluster, 0)?;
    let at_port = SocketAddr::new(at_ingress.ip(), 8000);
    let steady = [at_ingress, at_port].map(|target| Load::patient(2, &cluster.client, target, 4));
    let steady: Vec<Load> = steady.into_iter().collect::<Result<_>>()?;
    steady[0].wait_for(8, TIMEOUT)?;
    wait_for_count(cluster, "web", 1)?;

    let rose_at = SystemTime::now();
    let peak = [at_ingress, at_port].map(|target| Load::patient(4, &cluster.client, target, 48));
    let peak: Vec<Load> = peak.into_iter().collect::<Result<_>>()?;
    wait_for_count(cluster, "web", 10)?;
    let delay = first_decision_after(cluster, "web", rose_at)?.duration_since(rose_at)?;
    crate::instances::wait_for_backends(cluster, "web", 10)?;

    let mut counts: Vec<Counts> = peak.into_iter().map(Load::stop).collect();
    wait_for_count(cluster, "web", 1)?;
    counts.extend(steady.into_iter().map(Load::stop));
    Ok((delay, counts))
}
