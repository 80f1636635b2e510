//! Failures in the demo, and what clients notice of them.

use super::{Demo, INSTANCES, JOB_NAME, SECOND_NAME, TIMEOUT, check_no_failures, describe, tasks};
use anyhow::{Context, Result, ensure};
use netns::traffic::http_load::Load;
use netns::traffic::kv_writes::Writes;
use netns::wait_for;
use std::time::{Duration, Instant};

/// An outage this long is a fault on any machine. The demo prints what it measured; `cargo xtask chaos servers` has targets.
const GAP_MAX: Duration = Duration::from_secs(10);

/// An even number, so that the last job has been stopped.
const AGENT_KILLS: usize = 20;
const GUEST: &str = r#"
        driver = "exec"
        constraint {
          attribute = "${node.unique.name}"
          value     = "n1"
        }
        config {
          command = "/bin/sleep"
          args    = ["36009"]
        }"#;

impl Demo {
    pub(super) fn kill_web_server(&self, load: &Load) -> Result<String> {
        let alloc = self.running()?.into_iter().next().context("no allocation runs")?;
        let pid = self.main_pid(&alloc)?;
        load.take();
        netns::sh(&format!("kill -9 {pid}"))?;
        let killed = Instant::now();
        wait_for("the instance to leave the maps", TIMEOUT, || {
            Ok((self.active_backends(0)? < INSTANCES).then_some(()))
        })?;
        let left = killed.elapsed();
        wait_for("the instance to come back", TIMEOUT, || Ok((self.active_backends(0)? == INSTANCES).then_some(())))?;
        let back = killed.elapsed();
        std::thread::sleep(Duration::from_secs(1));
        let counts = load.take();
        ensure!(counts.longest_gap < GAP_MAX, "nothing was answered for {:?}", counts.longest_gap);
        Ok(format!("left the maps after {left:.1?}, back after {back:.1?}\n{}", describe(&counts)))
    }

    pub(super) fn kill_agent(&mut self, load: &Load) -> Result<String> {
        let before = (self.task_pids()?, self.pins()?);
        let program = self.uplink_program()?;
        load.take();
        let agent = self.cluster.nodes[0].agent.take().context("the agent is not running")?;
        agent.kill()?;
        std::thread::sleep(Duration::from_secs(5));
        let request = ["dig", "+short", "@127.0.0.1", "-p", "8600", "web.cluster"];
        let named = self.cluster.nodes[0].machine.run(&request)?;
        ensure!(named.starts_with("10.43."), "without its agent the node's DNS said {named:?} of web.cluster");
        self.cluster.start_agent(0, None)?;
        self.await_agents()?;
        std::thread::sleep(Duration::from_secs(1));
        ensure!(self.task_pids()? == before.0, "the agent came back with other processes than it had");
        ensure!(self.pins()? == before.1, "the agent came back with other maps or links than it had");
        let new = self.uplink_program()?;
        ensure!(new != program, "the old program is still at the uplink");
        let counts = load.take();
        check_no_failures(counts).map(|output| {
            let links = before.1.len();
            format!(
                "the same six processes, {links} pinned maps and links, adopted; at the uplink program {new} took the place of \
                 {program}\n{output}"
            )
        })
    }

    /// The kernel's id of the XDP program on the first node's uplink.
    fn uplink_program(&self) -> Result<u64> {
        let link = self.cluster.nodes[0].machine.sh("ip -j link show dev eth0")?;
        let link: serde_json::Value = serde_json::from_str(&link)?;
        link[0]["xdp"]["prog"]["id"].as_u64().with_context(|| format!("no program at the uplink: {link}"))
    }

    pub(super) fn kill_agent_often(&mut self, load: &Load) -> Result<String> {
        let before = self.task_pids()?;
        load.take();
        for kill in 0..AGENT_KILLS {
            match kill % 2 {
                0 => tasks::run(&self.cluster, "guest", "service", None, GUEST)?,
                _ => self.cluster.meshctl(&["job", "stop", "-detach", "-purge", "guest"]).map(drop)?,
            }
            self.cluster.nodes[0].agent.take().context("the agent is not running")?.kill()?;
            self.cluster.start_agent(0, None)?;
            std::thread::sleep(Duration::from_millis(100));
        }
        self.await_agents()?;
        wait_for("the stopped job to be cleaned up", TIMEOUT, || {
            Ok(netns::pids_with_argument("36009\0")?.is_empty().then_some(()))
        })?;
        ensure!(self.task_pids()? == before, "the web servers have other processes than they had");
        check_no_failures(load.take())
            .map(|output| format!("the same six processes, and nothing left of another job's\n{output}"))
    }

    fn await_agents(&self) -> Result<()> {
        wait_for("every agent to be ready", TIMEOUT, || {
            let status = self.cluster.meshctl(&["node", "status"])?;
            let ready = status.lines().filter(|line| line.contains("ready")).count() == 3;
            Ok((ready && self.active_backends(0)? == INSTANCES).then_some(()))
        })
    }

    pub(super) fn kill_leader(&mut self, load: &Load) -> Result<String> {
        let leader = self.cluster.leader()?;
        load.take();
        let killed = Instant::now();
        self.cluster.servers[leader].process.take().context("the leader does not run")?.kill()?;
        wait_for("a new leader", TIMEOUT, || Ok(self.cluster.leader().ok().filter(|new| *new != leader)))?;
        let elected = killed.elapsed();
        self.cluster.meshctl(&["job", "run", "-detach", &self.second_job()?])?;
        let accepted = killed.elapsed();
        wait_for("the second job to run", TIMEOUT, || {
            Ok((self.instance_addresses(SECOND_NAME)?.len() == 2).then_some(()))
        })?;
        let counts = load.take();
        check_no_failures(counts).map(|output| {
            format!("a new leader after {elected:.1?}, the next job accepted after {accepted:.1?}\n{output}")
        })
    }

    /// Cuts a node off. Its tasks keep running, but are unreachable: they are replaced, and stopped when the node
    /// returns.
    pub(super) fn cut_off_node(&self, load: &Load) -> Result<String> {
        let node = self.cluster.nodes.last().context("there are no nodes")?;
        let there = self.active_on(&node.name)?;
        ensure!(there > 0, "nothing of the job runs on {}", node.name);
        load.take();
        self.cluster.disconnect(&node.machine)?;
        let cut = Instant::now();
        wait_for("its instances to leave the maps", TIMEOUT, || Ok((self.active_on(&node.name)? == 0).then_some(())))?;
        let left = cut.elapsed();
        wait_for("others in their place", TIMEOUT, || Ok((self.active_backends(0)? == INSTANCES).then_some(())))?;
        let replaced = cut.elapsed();
        let counts = load.take();
        self.cluster.reconnect(&node.machine)?;
        let plugged = Instant::now();
        wait_for("one copy of each", TIMEOUT, || {
            let ready =
                self.cluster.meshctl(&["node", "status"])?.matches(" ready").count() == self.cluster.nodes.len();
            Ok((ready && self.copies()? == INSTANCES && self.running()?.len() == INSTANCES).then_some(()))
        })?;
        let back = plugged.elapsed();
        ensure!(counts.longest_gap < GAP_MAX, "nothing was answered for {:?}", counts.longest_gap);
        Ok(format!(
            "{there} instances left the maps after {left:.1?}, others were in their place after {replaced:.1?}\n\
             plugged in, there was one copy of each after {back:.1?}\n{}",
            describe(&counts)
        ))
    }

    /// Replaces servers while clients write. No write may fail.
    pub(super) fn change_servers(&mut self, load: &Load) -> Result<String> {
        self.cluster.meshctl(&["operator", "autopilot", "set-config", "-server-stabilization-time", "1s"])?;
        let writes = Writes::start(&self.cluster.servers, "demo")?;
        load.take();
        let began = Instant::now();
        let added = self.cluster.add_server(&[])?;
        let voted = began.elapsed();
        let peer = self.cluster.servers[added].address.clone();
        self.cluster.meshctl(&["operator", "raft", "remove-peer", "-peer-address", &format!("{peer}:4647")])?;
        let removed = began.elapsed();
        wait_for("the removed server to end", TIMEOUT, || {
            let process = self.cluster.servers[added].process.as_mut().context("it does not run")?;
            process.ended()
        })?;
        self.cluster.servers[added].process = None;
        let gap = writes.take_gap();
        ensure!(gap < GAP_MAX, "no write was acknowledged for {gap:?}");
        let written = writes.check(&self.cluster)?;
        check_no_failures(load.take()).map(|output| {
            format!(
                "it voted after {voted:.1?} and was out after {removed:.1?}\n{written}; longest gap {gap:.0?}\n{output}"
            )
        })
    }

    /// Number of instances on a node to which the entry node's maps send new connections.
    fn active_on(&self, node: &str) -> Result<usize> {
        let active =
            |backend: &&serde_json::Value| backend["node"] == node && backend["ring_share"].as_f64() > Some(0.0);
        Ok(self.backends(0)?.iter().filter(active).count())
    }

    /// Number of the job's web servers that run on any node, wanted or not.
    fn copies(&self) -> Result<usize> {
        let allocs = self.api(&format!("/v1/job/{JOB_NAME}/allocations"))?;
        let ids: Vec<String> = allocs
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|stub| Some(format!("/{}.", stub["ID"].as_str()?)))
            .collect();
        let pids = netns::pids_with_argument("nginx: master")?;
        Ok(pids.into_iter().filter(|pid| ids.iter().any(|id| netns::in_cgroup(*pid, id))).count())
    }
}
