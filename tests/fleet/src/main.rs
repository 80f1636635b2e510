//! Thousands of simulated agents against real servers. The benchmarks run it in a lab, and read one JSON object from its
//! output.
//!
//! ```text
//! fleet NODES SERVER,SERVER,SERVER JOIN_TOKEN API_TOKEN start AGENTS_PER_BATCH
//! fleet NODES SERVER,SERVER,SERVER JOIN_TOKEN API_TOKEN election LEADER_PID
//! fleet NODES SERVER,SERVER,SERVER JOIN_TOKEN API_TOKEN jobs [JOBS_PER_SECOND]
//! ```
//!
//! It uses the HTTP API on its own machine: that of a real agent, or for `jobs`, that of the leader.

mod agent;
mod api;
mod election;
mod jobs;
mod routing;

use agent::{Agent, Fleet};
use anyhow::{Context, Result, bail, ensure};
use api::Api;
use futures::{StreamExt, TryStreamExt, stream};
use rustix::process::{Pid, Resource};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const USAGE: &str = "usage: fleet NODES SERVER,SERVER,SERVER JOIN_TOKEN API_TOKEN start|election|jobs [NUMBER]";
const INSTANCES_PER_NODE: usize = 20;
const TIMEOUT: Duration = Duration::from_secs(300);
const CALLS_AT_ONCE: usize = 8;

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let [nodes, servers, join_token, api_token, scenario @ ..] = &arguments[..] else { bail!(USAGE) };
    let api = Api { token: (*api_token).to_owned() };
    let fleet = Arc::new(Fleet::new(servers.split(',').map(str::parse).collect::<Result<_, _>>()?));
    let mut files = rustix::process::getrlimit(Resource::Nofile);
    files.current = files.maximum;
    rustix::process::setrlimit(Resource::Nofile, files)?;

    // Nodes register together, so that they reach the agents in few messages.
    let joining = stream::iter(0..nodes.parse()?).map(|number| Agent::join(&fleet, number, join_token));
    let agents: Vec<Arc<Agent>> = joining.buffered(CALLS_AT_ONCE).try_collect().await?;
    for agent in &agents {
        tokio::spawn(Arc::clone(agent).keep_connected());
    }
    wait("the sessions", || agents.iter().all(|agent| agent.reached(1).is_some())).await?;

    let result = match scenario {
        ["start", batch_size] => election::start(&fleet, &agents, &api, batch_size.parse()?).await?,
        ["election", leader] => {
            let leader = Pid::from_raw(leader.parse()?).context("invalid process ID")?;
            election::run(&fleet, &agents, &api, leader).await?
        }
        ["jobs"] => jobs::as_fast_as_possible(&agents, api).await?,
        ["jobs", rate] => jobs::at_rate(&agents, api, rate.parse()?).await?,
        _ => bail!(USAGE),
    };
    println!("{result}");
    Ok(())
}

async fn wait(what: &str, is_done: impl Fn() -> bool) -> Result<()> {
    let began = Instant::now();
    while !is_done() {
        ensure!(began.elapsed() < TIMEOUT, "timed out waiting for {what}");
        sleep(Duration::from_millis(100)).await;
    }
    if began.elapsed() >= Duration::from_secs(1) {
        eprintln!("  waited {:.1} s for {what}", began.elapsed().as_secs_f64());
    }
    Ok(())
}
