//! What the commands say about a port that the firewall closes, and what an upgrade from the open defaults does with it.

use anyhow::{Context, Result, ensure};
use netns::app::App;
use netns::mesh::{self, TIMEOUT};
use netns::{Cluster, artifacts, wait_for};
use std::net::SocketAddr;

const PORT: u16 = 7600;
const LATE: App<'static> =
    App { tags: &["urlprefix-10.77.0.12:7600 proto=tcp"], node: Some("n1"), ..App::plain("late") };

/// The second node has an interface `side` that its configuration does not list.
pub fn a_closed_port_is_reported_and_an_upgrade_keeps_it_open(cluster: &mut Cluster) -> Result<()> {
    let node = cluster.nodes[1].machine.clone();
    let port = SocketAddr::new(cluster.nodes[1].address.parse()?, PORT);
    let chain = format!("chain input {{ type filter hook input priority 0; tcp dport {PORT} drop; }}");
    node.run(&["nft", &format!("add table inet fw; delete table inet fw; table inet fw {{ {chain}; }}")])?;
    cluster.nodes[0].machine.run(&["nft", "add table inet fw; delete table inet fw"])?;

    let run = format!("{} job run -detach {} 2>&1", artifacts::binary(), LATE.write(cluster)?);
    wait_for("the warning", TIMEOUT, || {
        let printed = cluster.servers[0].machine.run(&["sh", "-c", &run])?;
        ensure!(printed.contains("The firewall of node n2 closes port 7600/tcp"), "{printed}");
        Ok(Some(()))
    })?;
    LATE.wait_until_routed(cluster)?;
    let table = cluster.meshctl(&["route", "ports", "-node", "n2"])?;
    let row = table.lines().find(|line| line.contains(&port.to_string())).with_context(|| table.clone())?;
    ensure!(["kernel port", "late", "nobody", "firewall"].iter().all(|word| row.contains(word)), "{row}");
    ensure!(cluster.client.sh(&format!("curl -sm 1 http://{port}/")).is_err(), "{port} is open");

    mesh::set_mode(cluster, Some("late"), "strict")?;
    let table = cluster.meshctl(&["route", "ports", "-node", "n1"])?;
    ensure!(table.lines().any(|row| row.contains("nobody") && row.contains("strict mesh")), "{table}");

    // Without this file, the directory is like one of release 0.5.0.
    cluster.nodes[1].agent.take().context("the agent is not running")?.stop()?;
    let data_dir = cluster.agent_dir(1);
    std::fs::remove_file(data_dir.join("closed-by-default"))?;
    cluster.start_agent(1, None)?;
    mesh::wait_for_status(&cluster.client, port, "/", 200)?;
    let config = cluster.lab.dir().join("doctor.hcl");
    std::fs::write(&config, format!("data_dir = {data_dir:?}\n"))?;
    let doctor = node.command(&[&artifacts::binary(), "doctor", "-config"]).arg(&config).output()?;
    let printed = String::from_utf8_lossy(&doctor.stdout);
    for setting in [r#"firewall_exempt_ports = "7600""#, r#"interfaces = ["side"]"#] {
        ensure!(printed.contains(setting), "doctor does not list {setting}: {doctor:?}");
    }
    Ok(())
}
