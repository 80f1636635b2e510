//! All agents start their instances, and then the leader is killed.

use crate::agent::{Agent, Fleet};
use crate::api::Api;
use crate::{CALLS_AT_ONCE, INSTANCES_PER_NODE, wait};
use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use model::Health;
use rustix::process::{Pid, Signal};
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The sizes of services, each with the percentage of all instances that are in such services. The rest are the smallest.
const SERVICE_SIZES: [(usize, usize); 4] = [(5000, 10), (500, 20), (50, 40), (10, 100)];
/// Each instance changes so often on average.
const CHANGE_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// How long the cluster has only its steady changes before the election.
const STEADY_TIME: Duration = Duration::from_secs(10);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(100);

/// Places the instances, and starts those of `batch_size` agents at a time.
pub async fn start(fleet: &Fleet, agents: &[Arc<Agent>], api: &Api, batch_size: usize) -> Result<Value> {
    let instances = agents.len() * INSTANCES_PER_NODE;
    let jobs = stream::iter(service_sizes(instances).into_iter().enumerate());
    jobs.map(|(number, count)| api.run_job(number, count)).buffered(CALLS_AT_ONCE).try_collect::<()>().await?;
    wait("the placements", || agents.iter().map(|agent| agent.allocations()).sum::<usize>() == instances).await?;
    let started_at = Instant::now();
    fleet.bytes.store(0, Relaxed);
    start_instances(fleet, agents, batch_size).await?;
    Ok(json!({ "bytes": fleet.bytes.load(Relaxed), "seconds": started_at.elapsed().as_secs_f64() }))
}

pub async fn run(fleet: &Fleet, agents: &[Arc<Agent>], api: &Api, leader: Pid) -> Result<Value> {
    let start = start(fleet, agents, api, agents.len()).await?;
    api.wait_for_generation(fleet.newest_generation.load(Relaxed)).await?;

    let (failing, others) = agents.split_first().context("no agents")?;
    let instances = u32::try_from(agents.len() * INSTANCES_PER_NODE)?;
    tokio::spawn(change_steadily(others.to_vec(), CHANGE_INTERVAL / instances));
    for agent in agents {
        agent.prepare_digest();
    }
    sleep(STEADY_TIME).await;
    wait("all nodes to be ready", || fleet.not_ready.load(Relaxed) == 0).await?;
    let lost_sessions = fleet.sessions.load(Relaxed) - agents.len() as u64;
    let start_suspects = fleet.suspects.lock().len();

    // Kill the leader, and fail a check at the same moment.
    fleet.begin_measurement(failing.allocation(0).context("the first agent has no allocation")?);
    let killed_at = Instant::now();
    rustix::process::kill_process(leader, Signal::KILL)?;
    failing.set_health(0, Health::Critical);
    let spread = tokio::time::timeout(ELECTION_TIMEOUT, wait_for_failed_check(fleet, agents, api)).await;
    let last_at = spread.context("timed out waiting for the failed check to reach all agents")??;
    let bytes = fleet.bytes.load(Relaxed);

    // A node could still be marked suspect.
    sleep(STEADY_TIME).await;
    ensure!(fleet.wrong_digests.load(Relaxed) == 0, "an agent's routing differs from the leader's");
    Ok(json!({
        "start": start,
        "start_suspects": start_suspects,
        "lost_sessions": lost_sessions,
        "bytes": bytes,
        "seconds": (last_at - killed_at).as_secs_f64(),
        "suspects": fleet.suspects.lock().len(),
        "sessions": fleet.sessions.load(Relaxed),
    }))
}

/// Each batch of agents starts its instances when those of the batch before have arrived everywhere.
async fn start_instances(fleet: &Fleet, agents: &[Arc<Agent>], batch_size: usize) -> Result<()> {
    let mut started = 0;
    for batch in agents.chunks(batch_size) {
        for agent in batch {
            agent.start_allocations();
            started += agent.allocations();
        }
        wait("the instances", || fleet.instances.load(Relaxed) == started).await?;
        let generation = fleet.newest_generation.load(Relaxed);
        wait("the routing", || agents.iter().all(|agent| agent.reached(generation).is_some())).await?;
    }
    Ok(())
}

/// Returns when the last agent got it.
async fn wait_for_failed_check(fleet: &Fleet, agents: &[Arc<Agent>], api: &Api) -> Result<Instant> {
    let generation = || fleet.failed_at_generation.load(Relaxed);
    wait("the failed check", || generation() != u64::MAX).await?;
    wait("the last agent", || agents.iter().all(|agent| agent.reached(generation()).is_some())).await?;
    let in_kernel_at = api.wait_for_generation(generation()).await?;
    agents.iter().filter_map(|agent| agent.reached(generation())).chain(in_kernel_at).max().context("no agents")
}

fn service_sizes(instances: usize) -> Vec<usize> {
    let mut sizes = Vec::new();
    let mut left = instances;
    for (size, percent) in SERVICE_SIZES {
        let count = (instances * percent / 100).min(left) / size;
        sizes.extend(std::iter::repeat_n(size, count));
        left -= count * size;
    }
    sizes
}

/// Lets one check after the other fail and pass again.
async fn change_steadily(agents: Vec<Arc<Agent>>, interval: Duration) {
    for agent in agents.iter().cycle() {
        for health in [Health::Critical, Health::Passing] {
            agent.set_health(0, health);
            sleep(interval).await;
        }
    }
}
