//! Rolls an upgraded cluster back, and checks each statement of "Roll back" in docs/operate/upgrade.md.

use super::{Clients, NODES, SERVERS, TIMEOUT, Upgrade, workload};
use crate::progress::step;
use anyhow::{Context, Result, ensure};
use netns::cluster::START_TIMEOUT;
use netns::tasks::Tasks;
use netns::{instances, wait_for};
use serde_json::Value;
use std::fs;

const AGENT_API: &str = "http://127.0.0.1:8500/v1/agent";
const LATE_KEY: &str = "written-after-the-snapshot";

/// The cluster as it was before the upgrade.
pub(super) struct Before {
    pub snapshot: String,
    pub feature_level: u64,
    pub facts: Vec<Value>,
}

impl Upgrade {
    pub(super) fn roll_back(&mut self, before: &Before) -> Result<()> {
        if self.feature_level()? > before.feature_level {
            step("a server of the earlier revision refuses the new log, and harms nothing", || self.return_server())?;
        }
        let clients = self.clients()?;
        step("the nodes return to the earlier revision", || self.return_nodes(&clients))?;
        self.check_mesh()?;
        let Clients { packets, ingress, names, writes } = clients;
        drop(writes);
        step("the servers return, with the snapshot of before the upgrade", || self.return_servers(before))?;
        self.check_mesh()?;
        step("no client of the services noticed", || {
            Ok([super::check_loads(&packets, &ingress)?, names.check()?].join("\n"))
        })
    }

    fn return_server(&mut self) -> Result<String> {
        let mut server = self.cluster.servers[0].process.take().context("the server does not run")?;
        let logged = server.log().len();
        server.stop()?;
        self.cluster.binary = Some(self.earlier.clone());
        self.cluster.resume_server(0)?;
        server = self.cluster.servers[0].process.take().context("the server did not start")?;
        let status = wait_for("the server to exit", TIMEOUT, || server.ended())?;
        let log = server.log();
        let complaint = log[logged..].lines().rfind(|line| line.contains("feature level"));
        ensure!(!status.success(), "the server exited with {status}");
        let complaint = complaint.with_context(|| format!("the server names no cause:\n{}", &log[logged..]))?;

        // The other two have a majority, and the new binary can still open the data directory.
        wait_for("a write", TIMEOUT, || self.cluster.meshctl(&["kv", "put", LATE_KEY, "1"]).map(Some))?;
        self.cluster.binary = None;
        self.cluster.resume_server(0)?;
        self.agree()?;
        Ok(complaint.to_owned())
    }

    fn return_nodes(&mut self, clients: &Clients) -> Result<String> {
        let token = self.cluster.servers[0].management_token()?;
        let header = format!("X-Consul-Token: {token}");
        let machine = self.cluster.nodes[0].machine.clone();
        let curl = |words: &[&str]| machine.run(&[&["curl", "-fsS", "--max-time", "5", "-H", &header], words].concat());
        curl(&["-X", "PUT", "-d", r#"{"Name":"legacy","Port":9000}"#, &format!("{AGENT_API}/service/register")])?;

        for node in 0..NODES {
            self.replace_agent(node, Some(self.earlier.clone()), clients)?;
        }

        let services = curl(&[&format!("{AGENT_API}/services")])?;
        ensure!(services.contains("legacy"), "a service that was registered at a node is lost");
        Ok(String::new())
    }

    /// Replaces the servers with a new cluster of the earlier revision, which takes over the nodes.
    fn return_servers(&mut self, before: &Before) -> Result<String> {
        self.cluster.meshctl(&["kv", "put", LATE_KEY, "1"])?;
        let web = self.web_tasks()?;
        for server in 0..SERVERS {
            self.cluster.servers[server].process.take().context("the server does not run")?.stop()?;
            let directory = self.cluster.server_dir(server);
            fs::rename(&directory, directory.with_extension("upgraded"))?;
        }

        let key = self.cluster.server_dir(0).with_extension("upgraded").join("seal.key");
        self.cluster.start_server(0, &["init".into(), "--seal-key".into(), key.to_string_lossy().into()])?;
        let machine = &self.cluster.servers[0].machine;
        wait_for("the restore", TIMEOUT, || {
            machine.run(&[&self.earlier, "operator", "snapshot", "restore", &before.snapshot]).map(Some)
        })?;
        for server in 1..SERVERS {
            self.cluster.join_server(server, &[])?;
        }
        for node in &mut self.cluster.nodes[..NODES] {
            node.agent.take().context("the agent does not run")?.stop()?;
        }
        self.cluster.start_agents()?;
        instances::wait_for_tcp_backends(&self.cluster, "web", workload::INSTANCES)?;

        wait_for("the job that the snapshot lacks to stop", START_TIMEOUT, || {
            let known = workload::api(&self.cluster, "/v1/allocations")?.to_string();
            let running = netns::tasks::running(&self.cluster, 0)?;
            Ok(running.keys().all(|(allocation, _)| known.contains(allocation)).then_some(()))
        })?;
        ensure!(self.web_tasks()? == web, "the web servers were restarted");
        let mut facts = before.facts.clone();
        facts.iter_mut().for_each(remove_indexes);
        workload::compare(&facts, &workload::facts(&self.cluster)?)?;
        ensure!(self.cluster.meshctl(&["kv", "get", LATE_KEY]).is_err(), "a key of after the snapshot is there");
        ensure!(self.feature_level()? == before.feature_level, "the feature level differs from that of before");
        Ok(format!("{} web servers run on; what was written after the snapshot is gone", web.len()))
    }

    fn web_tasks(&self) -> Result<Tasks> {
        let web = workload::api(&self.cluster, "/v1/job/demo/allocations")?.to_string();
        let mut tasks = Tasks::new();
        for node in 0..NODES {
            tasks.extend(netns::tasks::running(&self.cluster, node)?);
        }
        tasks.retain(|(allocation, _), _| web.contains(allocation));
        ensure!(tasks.len() == workload::INSTANCES, "the web servers are {tasks:?}");
        Ok(tasks)
    }
}

/// A restore gives everything indexes of the new cluster's log.
fn remove_indexes(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !["CreateIndex", "ModifyIndex"].contains(&name.as_str()));
            fields.values_mut().for_each(remove_indexes);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_indexes),
        _ => {}
    }
}
