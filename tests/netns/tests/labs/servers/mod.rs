//! A short form of `cargo xtask torture`: one leader is stopped and one is killed while clients write.

mod consul_reads;
mod drop_in;
mod sso;

use netns::cluster::Server;
use netns::traffic::kv_writes::Writes;
use netns::{Cluster, ClusterOptions, wait_for};
use nix::sys::signal::Signal;
use std::time::Duration;

/// Generous, as other tests run at the same time. The simulator and the torture have the real limits.
const GAP_MAX: Duration = Duration::from_secs(10);
const REFUSED: &str = "meshctl_rpc_refused_total";

#[test]
#[ignore = "needs lab"]
fn what_was_acknowledged_outlives_its_leader() {
    let mut cluster = Cluster::create("writes", ClusterOptions { servers: 3, nodes: 0 }).unwrap();
    cluster.start_servers().unwrap();
    let writes = Writes::start(&cluster.servers, "test").unwrap();
    let paused = cluster.leader().unwrap();
    std::thread::sleep(Duration::from_millis(300));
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
    std::thread::sleep(Duration::from_millis(500));
    let gap = writes.take_gap();
    assert!(gap < GAP_MAX, "no write for {gap:?} after a leader was killed");
    let many = || Ok((writes.acknowledged() > 50).then_some(()));
    wait_for("more writes", Duration::from_secs(30), many).unwrap();
    assert_eq!(writes.unknown(), 0, "the servers that were left know what became of each write");
    println!("{}", writes.check(&cluster).unwrap());
    cluster.lab.passed();
}

/// Number of handshakes that the servers refused, and of calls refused because of a certificate.
fn rejected_handshakes(cluster: &Cluster) -> anyhow::Result<u64> {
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
    let (binary, address) = (netns::artifacts::binary(), format!("{}:4647", cluster.servers[0].address));
    let words = [&*binary, "agent", "run", "--data-dir", &late, "--name", "late", "--servers", &address];
    let refused = cluster
        .client
        .run(&[&words[..], &["--advertise", "10.78.0.2", "--uplink", "eth0", "--token", &unused]].concat());
    let refused = format!("{:#}", refused.unwrap_err());
    assert!(refused.contains("predates a CA rotation"), "{refused}");
    cluster.lab.passed();
}
