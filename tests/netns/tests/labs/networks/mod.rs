//! Two nodes in the kinds of network that providers have, and in both modes of the uplink.

mod modes;
mod providers;

use anyhow::{Context, Result, ensure};
use netns::cluster::START_TIMEOUT;
use netns::{Cluster, Machine, Process, app, artifacts, ipv6_counterpart, paths, wait_for};
use std::net::IpAddr;

/// A cluster whose agents are not started yet, and the server at [`paths::WORLD`].
fn prepare(purpose: &str) -> Result<(Cluster, Process)> {
    let cluster = app::start_without_agents(purpose, 2)?;
    for node in &cluster.nodes {
        node.machine.sh("sysctl -qw net.ipv6.conf.default.disable_ipv6=0 net.ipv6.conf.default.accept_dad=0")?;
    }
    let world = paths::serve(&cluster, &cluster.client)?;
    Ok((cluster, world))
}

/// Both families' addresses of each node's `eth0`.
fn usual_edges() -> Result<Vec<IpAddr>> {
    let mut edges = Vec::new();
    for address in ["10.77.0.11", "10.77.0.12"] {
        edges.push(address.parse()?);
        edges.push(ipv6_counterpart(address).parse()?);
    }
    Ok(edges)
}

fn script(machine: &Machine, lines: &str) -> Result<()> {
    machine.run(&["sh", "-ec", lines]).map(drop)
}

fn wait_for_mode(cluster: &Cluster, node: usize, mode: &str, reason: &str) -> Result<()> {
    paths::wait_for_mode(mode, reason, || cluster.meshctl_on(&cluster.nodes[node].machine, &["route", "--json"]))
}

/// Waits until a command on the first node prints this text, and returns its exit code.
fn wait_for_output(cluster: &Cluster, words: &[&str], text: &str) -> Result<i32> {
    wait_for(&format!("`{text}` from {words:?}"), START_TIMEOUT, || {
        let output = cluster.nodes[0].machine.command(&[&artifacts::binary()]).args(words).output()?;
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(printed.contains(text), "{printed}");
        Ok(output.status.code())
    })
}

fn restart(cluster: &mut Cluster, node: usize, settings: &'static str) -> Result<()> {
    cluster.nodes[node].agent.take().context("the agent is not running")?.stop()?;
    cluster.nodes[node].settings = settings;
    cluster.start_agent(node, None)
}
