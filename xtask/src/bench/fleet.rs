//! Three real servers with the simulated agents of `tests/fleet`.

use crate::build::{self, arch::Arch};
use crate::upgrade::old_binary;
use anyhow::{Context, Result};
use netns::{Cluster, ClusterOptions, Lab, Machine};
use serde_json::Value;
use std::process::Stdio;

/// The release that the servers are compared with.
pub const BASELINE: &str = "0.4.0";
/// The simulated nodes' addresses.
const FLEET_RANGE: &str = "10.200.0.0/16";

/// The program that simulates the agents.
pub struct Fleet(String);

impl Fleet {
    pub fn build() -> Result<Self> {
        super::with_optimised_binary()?;
        Lab::reap_dead()?;
        Ok(Self(build::beside_release(Arch::HOST, "fleet")?.display().to_string()))
    }

    /// Runs a scenario of the program on `machine`, and returns its result.
    pub fn run(&self, cluster: &Cluster, machine: &Machine, nodes: usize, scenario: &[&str]) -> Result<Value> {
        let nodes = nodes.to_string();
        let join_token = cluster.meshctl(&["token", "create", "--role", "agent", "--uses", &nodes])?;
        let api_token = cluster.servers[0].management_token()?;
        let servers: Vec<String> = cluster.servers.iter().map(|server| format!("{}:4647", server.address)).collect();
        let servers = servers.join(",");
        let words = [&[&*self.0, &nodes, &servers, join_token.trim(), &api_token], scenario].concat();
        let output = machine.command(&words).stderr(Stdio::inherit()).output()?;
        serde_json::from_slice(&output.stdout).context("the simulated agents have failed")
    }
}

/// Starts the servers and one real agent, from `binary` or else from the optimised build.
pub fn start_cluster(binary: Option<&str>) -> Result<Cluster> {
    let mut cluster = Cluster::create("bfleet", ClusterOptions { servers: 3, nodes: 1 })?;
    cluster.stop_captures();
    cluster.binary = binary.map(str::to_owned);
    cluster.server_flags = ["--node-api", "everything"].map(str::to_owned).into();
    // The real agent probes its peers, and takes a refused connection for an answer.
    cluster.client.sh(&format!("ip route add local {FLEET_RANGE} dev lo"))?;
    cluster.router.sh(&format!("ip route add {FLEET_RANGE} via 10.78.0.2"))?;
    cluster.start_servers()?;
    cluster.start_agents()?;
    Ok(cluster)
}

/// Builds this release, unless `BASELINE_BINARY` names its binary. If that variable is empty, there is none.
pub fn baseline_binary(release: &str) -> Result<Option<String>> {
    match std::env::var("BASELINE_BINARY") {
        Ok(path) => Ok(Some(path).filter(|path| !path.is_empty())),
        Err(_) => old_binary::optimised(release).map(Some),
    }
}

pub fn number(result: &Value, name: &str) -> Result<f64> {
    result[name].as_f64().with_context(|| format!("the result has no {name}"))
}

pub fn leader_pid(cluster: &Cluster) -> Result<u32> {
    Ok(cluster.servers[cluster.leader()?].process.as_ref().context("the leader does not run")?.pid())
}

pub fn peak_megabytes(pid: u32) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kilobytes = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
    Ok(kilobytes.context("the process has no peak memory")?.parse::<f64>()? * 1024.0 / 1e6)
}
