//! What is left of a daemon's crash.

use super::breaks::expect_parts;
use anyhow::{Context, Result};
use netns::{Cluster, mesh, pids_with_argument, wait_for};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::io::Write;

/// The first process is one that the agent has adopted, if it was restarted before. The second is its child.
pub fn a_crash_is_an_event_of_its_node(cluster: &mut Cluster) -> Result<()> {
    let directory = cluster.agent_dir(0).join("ingress");
    let mut killed = None;
    for line in ["first panic", "second panic"] {
        let pid = wait_for("an ingress process", mesh::TIMEOUT, || {
            cluster.nodes[0].machine.sh("curl -fsS -m 5 http://127.0.0.1:9998/health")?;
            let is_ingress =
                |pid: &u32| fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"mesh-ingress\n");
            let pids = pids_with_argument(directory.to_str().context("a path that is not UTF-8")?)?;
            Ok(pids.into_iter().filter(is_ingress).find(|pid| Some(*pid) != killed))
        })?;
        writeln!(fs::OpenOptions::new().append(true).open(directory.join("log"))?, "{line}")?;
        kill(Pid::from_raw(pid.try_into()?), Signal::SIGKILL)?;
        // Older kernels tell the status only to the parent.
        let status = if killed.is_some() { "has ended with signal: 9 (SIGKILL)" } else { "has ended with" };
        let event = expect_parts("the node's last event", &["`mesh-ingress`", status, line], || {
            let node = cluster.meshctl(&["node", "status", "n1"])?;
            Ok(node.lines().find(|event| event.contains(line)).with_context(|| node.clone())?.to_owned())
        })?;
        println!("{event}");
        killed = Some(pid);
    }
    Ok(())
}
