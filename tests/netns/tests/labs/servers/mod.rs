//! A short form of `cargo xtask chaos servers`: while clients write, a server comes and goes, one leader is stopped and one
//! is killed.

mod consul_reads;
mod drop_in;
mod sso;

use anyhow::{Context, Result, ensure};
use netns::app::{self, App};
use netns::cluster::Server;
use netns::mesh::TIMEOUT;
use netns::traffic::http_load::Load;
use netns::traffic::kv_writes::Writes;
use netns::{Cluster, ClusterOptions, wait_for};
use nix::sys::signal::Signal;
use std::net::SocketAddr;
use std::time::Duration;

/// Generous, as other tests run at the same time. The simulator and `chaos` have the real limits.
const GAP_MAX: Duration = Duration::from_secs(10);
const REFUSED: &str = "meshctl_rpc_refused_total";

#[test]
#[ignore = "needs lab"]
fn what_was_acknowledged_outlives_its_leader() {
    let mut cluster = Cluster::create("writes", ClusterOptions { servers: 3, nodes: 0 }).unwrap();
    cluster.start_servers().unwrap();
    let writes = Writes::start(&cluster.servers, "test").unwrap();
    add_and_remove_a_server(&mut cluster).unwrap();
    wait_for_more(&writes).unwrap();
    let gap = writes.take_gap();
    assert!(gap < GAP_MAX, "no write for {gap:?} while a server came and went");
    let paused = cluster.leader().unwrap();
    cluster.servers[paused].process.as_ref().unwrap().signal(Signal::SIGSTOP).unwrap();
    let other = cluster.servers[(paused + 1) % 3].machine.clone();
    let has_leader = || cluster.meshctl_on(&other, &["operator", "api", "/v1/jobs"]).map(|_| Some(()));
    wait_for("another leader", Duration::from_secs(30), has_leader).unwrap();
    let gap = writes.take_gap();
    assert!(gap < GAP_MAX, "no write for {gap:?} after a leader was stopped");
    cluster.servers[paused].process.as_ref().unwrap().signal(Signal::SIGCONT).unwrap();
    let leader = wait_for("a leader", Duration::from_secs(30), || Ok(cluster.leader().ok())).unwrap();
    cluster.servers[leader].process.take().unwrap().kill().unwrap();
    let elected = || Ok(cluster.leader().ok().filter(|new| *new != leader));
    wait_for("a third leader", Duration::from_secs(30), elected).unwrap();
    wait_for_more(&writes).unwrap();
    let gap = writes.take_gap();
    assert!(gap < GAP_MAX, "no write for {gap:?} after a leader was killed");
    assert_eq!(writes.unknown(), 0, "the servers that were left know what became of each write");
    println!("{}", writes.check(&cluster).unwrap());
    cluster.lab.passed();
}

fn wait_for_more(writes: &Writes) -> Result<()> {
    let enough = writes.acknowledged() + 50;
    wait_for("more writes", Duration::from_secs(30), || Ok((writes.acknowledged() > enough).then_some(())))
}

fn add_and_remove_a_server(cluster: &mut Cluster) -> Result<()> {
    cluster.meshctl(&["operator", "autopilot", "set-config", "-server-stabilization-time", "100ms"])?;
    let added = cluster.add_server(&[])?;
    let peer = format!("{}:4647", cluster.servers[added].address);
    cluster.meshctl(&["operator", "raft", "remove-peer", "-peer-address", &peer])?;
    let mut process = cluster.servers[added].process.take().context("the added server does not run")?;
    wait_for("the removed server to exit", TIMEOUT, || process.ended()).map(drop)
}

/// Number of handshakes that the servers refused, and of calls refused because of a certificate.
fn rejected_handshakes(cluster: &Cluster) -> Result<u64> {
    let of_server = |server: &Server| {
        let metrics = cluster.meshctl_on(&server.machine, &["operator", "api", "/v1/metrics"])?;
        let metrics: serde_json::Value = serde_json::from_str(&metrics)?;
        let gauges = metrics["Gauges"].as_array().into_iter().flatten();
        let refused = gauges.filter(|gauge| gauge["Name"].as_str().is_some_and(|name| name.starts_with(REFUSED)));
        Ok(refused.filter_map(|gauge| gauge["Value"].as_u64()).sum::<u64>())
    };
    cluster.servers.iter().map(of_server).sum()
}

#[test]
#[ignore = "needs lab"]
fn another_certificate_authority_takes_over_without_a_refused_handshake() {
    let mut cluster = Cluster::create("ca", ClusterOptions { servers: 3, nodes: 2 }).unwrap();
    let settings = cluster.lab.dir().join("volume.hcl");
    std::fs::write(&settings, app::volume_settings().unwrap()).unwrap();
    cluster.agent_flags = vec!["--config".to_owned(), settings.display().to_string()];
    cluster.start_servers().unwrap();
    let [first, older, unused] = [(); 3].map(|()| cluster.token("agent").unwrap());
    cluster.start_agent(0, Some(&first)).unwrap();
    let ready = |cluster: &Cluster, nodes: usize| {
        let status = cluster.meshctl(&["node", "status"])?;
        Ok((status.lines().filter(|line| line.contains("ready")).count() == nodes).then_some(()))
    };
    wait_for("the node to be ready", netns::cluster::START_TIMEOUT, || ready(&cluster, 1)).unwrap();
    let writes = Writes::start(&cluster.servers, "ca").unwrap();
    let before = rejected_handshakes(&cluster).unwrap();

    cluster.meshctl(&["operator", "ca", "rotate"]).unwrap();
    cluster.meshctl(&["operator", "raft", "transfer-leadership"]).unwrap();
    let status = |cluster: &Cluster| {
        let leader = cluster.servers[cluster.leader()?].machine.clone();
        let status = cluster.meshctl_on(&leader, &["operator", "api", "/v1/operator/ca"])?;
        Ok::<serde_json::Value, anyhow::Error>(serde_json::from_str(&status)?)
    };
    wait_for("everybody to have a certificate of the new authority", Duration::from_secs(30), || {
        let status = status(&cluster)?;
        let is_settled = status["Rotation"] == "settled" && status["WaitingFor"] == serde_json::json!([]);
        Ok(is_settled.then_some(()))
    })
    .unwrap();

    // Older tokens are valid for as long as the old authority is trusted, and a restarted agent keeps its
    // certificate.
    cluster.start_agent(1, Some(&older)).unwrap();
    cluster.nodes[0].agent.take().unwrap().kill().unwrap();
    cluster.start_agent(0, None).unwrap();
    wait_for("both nodes to be ready", netns::cluster::START_TIMEOUT, || ready(&cluster, 2)).unwrap();
    let retired = || {
        let leader = cluster.servers[cluster.leader()?].machine.clone();
        Ok(cluster.meshctl_on(&leader, &["operator", "ca", "retire"]).ok())
    };
    wait_for("the old authority to be needed no more", Duration::from_secs(30), retired).unwrap();
    assert_eq!(rejected_handshakes(&cluster).unwrap(), before);

    let server = cluster.leader().unwrap();
    cluster.servers[server].process.take().unwrap().stop().unwrap();
    cluster.resume_server(server).unwrap();
    wait_for("all servers to agree again", Duration::from_secs(30), || {
        let machine = &cluster.servers[server].machine;
        cluster.meshctl_on(machine, &["operator", "api", "/v1/nodes"]).map(|_| Some(()))
    })
    .unwrap();
    assert_eq!(status(&cluster).unwrap()["Authorities"].as_array().unwrap().len(), 1);
    println!("{}", writes.check(&cluster).unwrap());

    let late = cluster.lab.dir().join("late").to_string_lossy().into_owned();
    let binary = netns::artifacts::binary();
    let address = format!("{}:4647", cluster.servers[0].address);
    let words = [&*binary, "agent", "run", "--data-dir", &late, "--name", "late", "--servers", &address];
    let refused = cluster
        .client
        .run(&[&words[..], &["--advertise", "10.78.0.2", "--uplink", "eth0", "--token", &unused]].concat());
    let refused = format!("{:#}", refused.unwrap_err());
    assert!(refused.contains("predates a CA rotation"), "{refused}");

    services_and_scheduling_outlive_the_leader(&mut cluster).unwrap();
    cluster.lab.passed();
}

fn services_and_scheduling_outlive_the_leader(cluster: &mut Cluster) -> Result<()> {
    let web = App { count: 2, tags: &["urlprefix-:80 proto=tcp"], ..App::named("web") };
    web.submit(cluster)?;
    web.wait_until_routed(cluster)?;
    let edge = SocketAddr::new(cluster.nodes[0].address.parse()?, 80);
    let load = Load::patient(8, &cluster.client, edge, 100)?;
    load.wait_for(20, TIMEOUT)?;

    let leader = cluster.leader()?;
    cluster.servers[leader].process.take().context("the leader does not run")?.kill()?;
    wait_for("another leader", TIMEOUT, || Ok((cluster.leader()? != leader).then_some(())))?;
    let next = App::named("next");
    next.submit(cluster)?;
    next.wait_until_routed(cluster)?;

    let counts = load.stop();
    ensure!(counts.failures == 0 && counts.connections_lost == 0, "{counts:?}");
    Ok(())
}
