//! An agent is killed again and again while a job comes and goes. The last one adopts what the first has left.

use super::Services;
use anyhow::{Context, Result, ensure};
use netns::cluster::START_TIMEOUT;
use netns::traffic::echo::Line;
use netns::{Cluster, app, pids_with_argument, tasks, wait_for};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// An odd number, so that the job is stopped in the end.
const KILLS: usize = 19;
/// Not a condition of the test: each of these agents is to be killed somewhere in its start.
const LIFETIME: Duration = Duration::from_millis(100);

/// The argument by which the guest's process is found.
const SECONDS: &str = "36010";
const GUEST: &str = r#"
job "guest" {
  constraint {
    attribute = "${node.unique.name}"
    value     = "NODE"
  }
  group "g" {
    network {
      mode = "bridge"
    }
    task "t" {
      driver       = "exec"
      kill_timeout = "1s"
      config {
        command = "/bin/sleep"
        args    = ["SECONDS"]
      }
      resources {
        cpu    = 20
        memory = 16
      }
    }
  }
}"#;

/// Kills the agent of the first instance of `boxed`.
pub fn tasks_maps_and_connections_outlive_agents(lab: &mut Services) -> Result<()> {
    let node = lab.plain[0].node;
    let namespace = lab.plain[0].namespace.clone();
    let tasks = tasks::running(&lab.cluster, node)?;
    let pins = pins_in(&lab.cluster.lab.pin_root())?;
    let guest = GUEST.replace("NODE", &lab.cluster.nodes[node].name).replace("SECONDS", SECONDS);
    app::submit_text(&lab.cluster, "guest", &guest)?;
    wait_for("the guest to run", START_TIMEOUT, || Ok(has_guest()?.then_some(())))?;
    let mut held = Line::open(&namespace, 0, super::WORLD)?;
    let before = held.request()?;

    // Without an agent, the node still forwards and resolves.
    kill_agent(&mut lab.cluster, node)?;
    ensure!(held.request()? == before, "while the agent is away");
    super::by_tcp(&namespace, 0, super::WORLD).context("a new connection while the agent is away")?;
    let resolved = lab.node(node).sh("dig +short @127.0.0.1 -p 8600 boxed.cluster")?;
    ensure!(resolved.trim() == lab.vip.ip().to_string(), "without its agent, the node resolves {resolved:?}");

    for kill in 0..KILLS {
        lab.cluster.start_agent(node, None)?;
        std::thread::sleep(LIFETIME);
        if kill % 2 == 0 {
            lab.cluster.meshctl(&["job", "stop", "-detach", "-purge", "guest"])?;
        } else {
            app::submit_text(&lab.cluster, "guest", &guest)?;
        }
        kill_agent(&mut lab.cluster, node)?;
    }

    lab.cluster.start_agent(node, None)?;
    wait_for("the agent to be back", START_TIMEOUT, || {
        Ok((lab.route(node, &[])?["generation"].as_u64() > Some(0)).then_some(()))
    })?;
    ensure!(held.request()? == before, "after the agent's restart");
    wait_for("the same tasks, maps and links, and nothing of the guest", START_TIMEOUT, || {
        ensure!(!has_guest()?, "the guest still runs");
        let tasks_now = tasks::running(&lab.cluster, node)?;
        ensure!(tasks_now == tasks, "{tasks:?} became {tasks_now:?}");
        let pins_now = pins_in(&lab.cluster.lab.pin_root())?;
        ensure!(pins_now == pins, "{pins:?} became {pins_now:?}");
        Ok(Some(()))
    })
}

fn kill_agent(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.nodes[node].agent.take().context("the agent is not running")?.kill()
}

fn has_guest() -> Result<bool> {
    Ok(!pids_with_argument(&format!("sleep\0{SECONDS}\0"))?.is_empty())
}

/// The pinned maps and links with their inodes, which would change if one were created anew.
fn pins_in(directory: &Path) -> Result<BTreeMap<PathBuf, u64>> {
    let mut pins = BTreeMap::new();
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        // New programs have new arrays for their tail calls.
        if entry.file_name().to_string_lossy().to_lowercase().contains("programs-") {
            continue;
        }
        if metadata.is_dir() {
            pins.extend(pins_in(&entry.path())?);
        } else if metadata.is_file() {
            pins.insert(entry.path(), metadata.ino());
        }
    }
    Ok(pins)
}
