//! A node's test of native XDP, and changes of mode under open connections.

use super::{prepare, restart, script, usual_edges, wait_for_mode};
use anyhow::{Context, Result, ensure};
use aya::EbpfLoader;
use aya::programs::Xdp;
use aya::programs::links::{FdLink, PinnedLink};
use netns::cluster::START_TIMEOUT;
use netns::traffic::probe;
use netns::{Cluster, artifacts, mesh, paths, wait_for};
use std::time::Duration;

const PROVEN: &str = "passed its test";

#[test]
#[ignore = "needs lab, nft"]
fn a_node_without_headroom_changes_to_tc_and_connections_survive_every_change() -> Result<()> {
    let (mut cluster, _world) = prepare("modes")?;
    let edges = usual_edges()?;
    cluster.start_agents()?;
    paths::deploy(&cluster, &edges)?;
    wait_for_mode(&cluster, 0, "native", PROVEN)?;
    paths::check(&cluster, &edges)?;
    a_removed_router_is_resolved_again(&cluster)?;
    silence_changes_nothing(&cluster)?;

    paths::wait_until_served(&cluster, &edges)?;
    let mut held = Vec::new();
    for target in paths::kernel_ports(&edges) {
        held.push(probe::hold(&cluster.client, target)?);
    }
    deny_headroom(&cluster)?;
    // A change of the card's settings starts the next test at once.
    cluster.nodes[0].machine.sh("ethtool -K eth0 txvlan off")?;
    interrupt_link(&cluster)?;
    wait_for_mode(&cluster, 0, "tc", "cannot wrap and send")?;
    ensure!(mesh::drops(&cluster, 0, "headroom_refused")? > 0, "the test failed for another reason");
    paths::check(&cluster, &edges)?;

    for (settings, mode, reason) in [
        ("", "tc", "cannot wrap and send"),
        (r#"uplink_mode = "native""#, "native", "uplink_mode"),
        (r#"uplink_mode = "tc""#, "tc", "uplink_mode"),
    ] {
        restart(&mut cluster, 0, settings)?;
        if mode == "native" {
            interrupt_link(&cluster)?;
        }
        wait_for_mode(&cluster, 0, mode, reason)?;
        let link = cluster.nodes[0].machine.sh("ip link show eth0")?;
        ensure!(link.contains("xdp") == (mode == "native"), "{link}");
    }
    for connection in held {
        connection.finish()?;
    }
    cluster.lab.passed();
    Ok(())
}

/// Cuts the first node off when it changes its mode, as a real driver does. Without a warning, it would be lost by the end.
fn interrupt_link(cluster: &Cluster) -> Result<()> {
    let agent = cluster.nodes[0].agent.as_ref().context("the agent is not running")?;
    wait_for("the warning to the leader", START_TIMEOUT, || {
        let log = agent.log();
        Ok((log.rfind("told the leader that the link") > log.rfind("starting the agent")).then_some(()))
    })?;
    script(&cluster.router, "ip link set n1 down; sleep 5; ip link set n1 up")
}

/// XDP cannot resolve a neighbour itself. The agent's periodic pass can help in only one of the rounds.
fn a_removed_router_is_resolved_again(cluster: &Cluster) -> Result<()> {
    // Otherwise the router's own requests would restore the entry.
    cluster.router.sh("ip neigh change 10.77.0.11 dev br0 nud permanent")?;
    for _ in 0..2 {
        cluster.nodes[0].machine.sh("ip neigh del 10.77.0.1 dev eth0")?;
        // The programs cache next hops.
        std::thread::sleep(Duration::from_secs(3));
        cluster.client.sh("curl -sS -m 10 http://10.77.0.11:8002/")?;
    }
    Ok(())
}

fn silence_changes_nothing(cluster: &Cluster) -> Result<()> {
    let node = &cluster.nodes[0];
    script(
        &cluster.router,
        "nft add table netdev cut
         nft 'add chain netdev cut c { type filter hook ingress device n1 priority 0; udp dport 6081 drop; }'",
    )?;
    node.machine.sh("ethtool -K eth0 rxvlan off")?;
    // Longer than a whole test.
    std::thread::sleep(Duration::from_secs(20));
    cluster.router.sh("nft delete table netdev cut")?;
    let log = node.agent.as_ref().context("the agent is not running")?.log();
    ensure!(log.matches("the uplink's mode is").count() == 1, "{log}");
    Ok(())
}

/// Puts a program that uses up each frame's headroom in front of the first node's.
fn deny_headroom(cluster: &Cluster) -> Result<()> {
    let nodes = mesh::api(cluster, "/v1/nodes")?;
    let node = nodes.as_array().into_iter().flatten().find(|node| node["Name"] == "n1");
    let pins = cluster.lab.pin_root().join(node.and_then(|node| node["ID"].as_str()).context("n1 is missing")?);
    let mut maps = std::fs::read_dir(pins.join("maps"))?.flatten();
    let array = maps.find(|map| map.file_name().to_string_lossy().starts_with("programs-")).context("no programs")?;

    let file = artifacts::repository_file("tests/netns/objects/cramped.bpf.o");
    let mut object = EbpfLoader::new().map_pin_path("programs", array.path()).load_file(file)?;
    let program: &mut Xdp = object.program_mut("xdp_cramped").context("no program")?.try_into()?;
    #[expect(clippy::disallowed_methods, reason = "this is not a program of the node")]
    program.load()?;
    let link = FdLink::from(PinnedLink::from_pin(pins.join("links/uplink-native"))?);
    program.attach_to_link(link.try_into()?)?;
    Ok(())
}
