//! Breaks that no health check sees are named, and no longer named once they are over.

use anyhow::{Result, ensure};
use netns::app::{self, App};
use netns::{Cluster, wait_for};
use std::time::Duration;

/// A task that has run for a while is looked at every 30 s.
const TIMEOUT: Duration = Duration::from_secs(90);

const JOBS: &str = r#"job "unseen" {
  group "frozen" {
    network {
      mode = "bridge"
      port "http" { to = 8080 }
    }
    volume "lab" {
      type      = "host"
      source    = "lab"
      read_only = true
    }
    service {
      name = "frozen"
      port = "http"
      check {
        type     = "tcp"
        interval = "1s"
        timeout  = "5s"
      }
    }
    task "app" {
      driver = "exec"
      config {
        command = "/bin/sh"
        args    = ["-c", "/lab/lab-app graceful & sleep 2; kill -STOP $!; sleep 600"]
      }
      env { LAB_PORT = "8080" }
      volume_mount {
        volume      = "lab"
        destination = "/lab"
      }
    }
  }
}"#;

#[test]
#[ignore = "needs lab, nft"]
fn lossy_paths_and_frozen_tasks_are_named() -> Result<()> {
    let mut cluster = app::start_cluster("causes", 2)?;
    app::submit_text(&cluster, "unseen", JOBS)?;
    let tags = &["urlprefix-/ allow=ip:10.0.0.0/8", "urlprefix-:8000 proto=tcp"];
    let open = App { tags, ..App::named("open") };
    open.submit(&cluster)?;

    let drop_between_nodes = |condition: &str| {
        let rules = format!(
            "flush ruleset; add table bridge lab; add chain bridge lab forward {{ type filter hook forward priority 0; }}; \
             add rule bridge lab forward {condition} drop"
        );
        cluster.router.run(&["nft", &rules])
    };
    drop_between_nodes("udp dport 6081 ip length > 1400")?;
    expect(&cluster, &["operator", "nodes"], "only packets of up to 1400 bytes pass between `n1` and `n2`")?;
    expect(&cluster, &["job", "status", "open"], "only packets of up to 1400 bytes pass")?;
    let notices = cluster.meshctl_on(&cluster.nodes[0].machine, &["operator", "api", "/v1/mesh/routes"])?;
    ensure!(notices.contains("1400 bytes"), "{notices}");

    expect(&cluster, &["job", "status", "unseen"], "accepts connections at port 8080, but answers nothing")?;
    expect(&cluster, &["route", "open"], "kernel port 8000 is open to everyone")?;

    cluster.router.run(&["nft", "flush ruleset"])?;
    expect(&cluster, &["operator", "nodes"], "All 2 nodes are ready")?;
    drop_between_nodes("udp dport 6081")?;
    expect(&cluster, &["operator", "nodes"], "nothing passes at UDP port 6081 between `n1` and `n2`")?;

    // A small MTU may break a node's session too, and then only its peers can tell the servers.
    drop_between_nodes("udp dport 6081 ip length > 1300")?;
    cluster.nodes[1].agent.take().map_or(Ok(()), netns::Process::kill)?;
    expect(&cluster, &["operator", "nodes"], "only packets of up to 1300 bytes pass between `n1` and `n2`")?;
    cluster.lab.passed();
    Ok(())
}

fn expect(cluster: &Cluster, command: &[&str], text: &str) -> Result<()> {
    wait_for(text, TIMEOUT, || {
        let output = cluster.meshctl(command)?;
        ensure!(output.contains(text), "{output}");
        Ok(Some(()))
    })
}
