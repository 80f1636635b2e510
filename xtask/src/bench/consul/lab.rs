//! Starts a server and an agent of each product, on four machines with the same kind of link.

use crate::setup;
use anyhow::{Context, Result};
use bench_report::cpu_time;
use netns::{Cluster, ClusterOptions, Lab, Machine, Process, pids_with_argument};
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;

pub struct ConsulLab {
    /// meshctl, then Consul.
    pub contenders: [Contender; 2],
    _consul: [Process; 2],
    // Last, because it removes the machines.
    cluster: Cluster,
}

pub struct Contender {
    pub name: &'static str,
    /// Where the agent and the client run.
    pub node: Machine,
    /// Every process of the product has one of these in its arguments.
    directories: [PathBuf; 2],
}

impl ConsulLab {
    pub fn start(binary: Option<String>) -> Result<Self> {
        let program = setup::conda_tool("consul", netns::artifacts::CONSUL)?;
        Lab::reap_dead()?;
        let mut cluster = Cluster::create("consul", ClusterOptions { servers: 2, nodes: 2 })?;
        cluster.stop_captures();
        cluster.binary = binary;
        let server = cluster.servers.remove(1);
        let node = cluster.nodes.remove(1);

        let directories = ["consul-server", "consul-client"].map(|name| cluster.lab.dir().join(name));
        let start = |machine: &Machine, address: &str, directory: &PathBuf, role: Value| {
            let mut settings = json!({
                "node_name": machine.name(),
                "bind_addr": address,
                "data_dir": directory,
                "disable_update_check": true,
                "log_level": "warn",
                // What Consul recommends for production.
                "performance": { "raft_multiplier": 1 },
            });
            settings.as_object_mut().context("an object")?.extend(role.as_object().cloned().unwrap_or_default());
            let file = directory.with_extension("json");
            std::fs::write(&file, settings.to_string())?;
            let words =
                [&*program.to_string_lossy(), "agent", "-config-file", &file.to_string_lossy()].map(str::to_owned);
            cluster.lab.spawn(machine, machine.name(), &words.each_ref().map(String::as_str))
        };
        let processes = [
            start(&server.machine, &server.address, &directories[0], json!({ "server": true, "bootstrap_expect": 1 }))?,
            start(
                &node.machine,
                &node.address,
                &directories[1],
                json!({ "retry_join": [server.address], "retry_interval": "200ms" }),
            )?,
        ];
        let consul = Contender { name: "Consul", node: node.machine, directories };

        let contenders = [start_meshctl(&mut cluster)?, consul];
        contenders.iter().try_for_each(super::load::wait_until_ready)?;
        Ok(Self { contenders, _consul: processes, cluster })
    }

    pub fn passed(&mut self) {
        self.cluster.lab.passed();
    }
}

impl Contender {
    /// Runs `work`, and also returns the CPU time that the product has used meanwhile.
    pub fn with_cpu_time<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<(T, Duration)> {
        let mut pids = Vec::new();
        for directory in &self.directories {
            pids.extend(pids_with_argument(&directory.to_string_lossy())?);
        }
        let total = || pids.iter().map(|pid| cpu_time(*pid)).sum::<Result<Duration, _>>();
        let before = total()?;
        let result = work()?;
        Ok((result, total()? - before))
    }
}

/// Starts the only server, and the agents.
pub fn start_without_acls(cluster: &mut Cluster) -> Result<()> {
    let settings = cluster.lab.dir().join("no-acl.hcl");
    std::fs::write(&settings, "acl { enabled = false }\n")?;
    let flags = ["--config".to_owned(), settings.to_string_lossy().into_owned()];
    cluster.start_server(0, &[&["init".to_owned()], &flags[..]].concat())?;
    netns::wait_for("the server", Duration::from_secs(30), || Ok((cluster.voters()? == 1).then_some(())))?;
    cluster.agent_flags.extend(flags);
    cluster.start_agents()
}

fn start_meshctl(cluster: &mut Cluster) -> Result<Contender> {
    start_without_acls(cluster)?;
    let directories = [cluster.server_dir(0), cluster.agent_dir(0)];
    Ok(Contender { name: "meshctl", node: cluster.nodes[0].machine.clone(), directories })
}
