//! Upgrades a running cluster from an earlier revision to this one, process by process, while clients use it.
//! No request, answer or write may be lost, no task may restart, and everything that was stored must still be there.
//! Then it rolls the cluster back.

pub mod old_binary;
mod project;
pub mod releases;
mod rollback;
mod strict_mesh;
mod workload;

use crate::progress::step;
use crate::{build, setup};
use anyhow::{Context, Result, ensure};
use netns::cluster::START_TIMEOUT;
use netns::docker::Engine;
use netns::traffic::dns::DnsLoad;
use netns::traffic::http_load::{Counts, Load};
use netns::traffic::kv_writes::Writes;
use netns::{Cluster, ClusterOptions, Lab, Process, instances, wait_for};
use project::Project;
use serde_json::Value;
use std::net::SocketAddr;
use std::time::Duration;
use strict_mesh::StrictMesh;

const TIMEOUT: Duration = Duration::from_secs(30);
/// The longest time without an acknowledged write while a leader is stopped.
const GAP_MAX: Duration = Duration::from_millis(1500);
const SERVERS: usize = 3;
const NODES: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum First {
    Servers,
    Nodes,
}

#[derive(clap::Args)]
pub struct Arguments {
    /// The previous release, a later git revision, or the path of the binary of one.
    #[arg(default_value = releases::PREVIOUS)]
    revision: String,
    /// What is upgraded first.
    #[arg(long, value_enum, default_value = "servers")]
    first: First,
    /// Require mutual TLS in the whole cluster.
    #[arg(long)]
    strict_mesh: bool,
    /// Make a bridge the entry node's uplink.
    #[arg(long)]
    bridge: bool,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    let revision = &arguments.revision;
    setup::run()?;
    build::meshctl()?;
    let mut earlier = String::new();
    step(&format!("the binary of {revision}"), || {
        earlier = old_binary::binary(revision)?;
        Ok(String::new())
    })?;
    Lab::reap_dead()?;
    let mut upgrade = Upgrade::set_up(earlier)?;
    let done = upgrade.run(arguments);
    match &done {
        Ok(()) => upgrade.cluster.lab.passed(),
        Err(_) => eprintln!("{}", upgrade.cluster.logs()),
    }
    done
}

struct Upgrade {
    mesh: Option<StrictMesh>,
    _registries: Vec<Process>,
    cluster: Cluster,
    /// Dropped after the cluster, whose tasks they run.
    _engines: Vec<Engine>,
    earlier: String,
}

/// What clients do all the time.
struct Clients {
    /// Requests that the kernel forwards.
    packets: Load,
    /// Requests that the node's HTTP ingress forwards.
    ingress: Load,
    names: DnsLoad,
    writes: Writes,
}

impl Upgrade {
    fn set_up(earlier: String) -> Result<Upgrade> {
        let mut cluster = Cluster::create("upgrade", ClusterOptions { servers: SERVERS, nodes: NODES })?;
        cluster.stop_captures();
        cluster.binary = Some(earlier.clone());
        let volumes = workload::volumes(&cluster)?;
        cluster.agent_flags = ["--raw-exec", "--config", &volumes].map(str::to_owned).to_vec();
        let mut engines = Vec::new();
        for node in &mut cluster.nodes {
            let engine = Engine::start_on(&node.machine)?;
            node.flags = vec!["--docker-socket".to_owned(), engine.socket().display().to_string()];
            engines.push(engine);
        }
        let registries = workload::start_registries(&cluster)?;
        Ok(Upgrade { mesh: None, _registries: registries, cluster, _engines: engines, earlier })
    }

    fn run(&mut self, arguments: &Arguments) -> Result<()> {
        if arguments.bridge {
            self.cluster.use_bridge_as_uplink(0)?;
        }
        let project = Project::prepare(&mut self.cluster)?;
        step("three servers and three nodes of the earlier revision", || {
            self.cluster.start_servers()?;
            self.await_level()?;
            self.cluster.start_agents()?;
            self.cluster.meshctl(&["server", "members"])
        })?;
        step("jobs of every kind, keys, variables, a lock, policies and tokens", || {
            workload::start(&self.cluster, arguments.strict_mesh)?;
            workload::store(&self.cluster)
        })?;
        step("a pushed image, a Compose project and a backup", || project.deploy(&self.cluster, &self.earlier))?;
        if arguments.strict_mesh {
            self.mesh = Some(StrictMesh::enable(&self.cluster)?);
        }
        let facts = workload::facts(&self.cluster)?;
        let feature_level = self.feature_level()?;
        let snapshot = self.cluster.lab.dir().join("earlier.snap").to_string_lossy().into_owned();
        self.cluster.meshctl(&["operator", "snapshot", "save", &snapshot])?;
        let clients = self.clients()?;
        match arguments.first {
            First::Servers => self.upgrade_servers(&clients).and_then(|()| self.upgrade_nodes(&clients))?,
            First::Nodes => self.upgrade_nodes(&clients).and_then(|()| self.upgrade_servers(&clients))?,
        }
        step("nothing was lost on the way", || {
            let Clients { names, writes, .. } = clients;
            workload::compare(&facts, &workload::facts(&self.cluster)?)?;
            Ok([names.check()?, writes.check(&self.cluster)?].join("\n"))
        })?;
        self.check_mesh()?;
        step("all servers have the same state", || self.agree())?;
        step("the tasks of before have logs, run commands, restart and stop", || workload::handle(&self.cluster))?;
        step("the project is replaced, and its backup verified and restored", || project.check(&self.cluster))?;
        step("a new cluster takes the snapshot of the earlier revision", || self.restore(&snapshot))?;
        self.roll_back(&rollback::Before { snapshot, feature_level, facts })
    }

    fn check_mesh(&self) -> Result<()> {
        let Some(mesh) = &self.mesh else { return Ok(()) };
        step("the mesh is strict, and no request through it has failed", || mesh.check(&self.cluster))
    }

    fn clients(&self) -> Result<Clients> {
        let node = &self.cluster.nodes[0];
        let address = |port| -> Result<SocketAddr> { Ok(SocketAddr::new(node.address.parse()?, port)) };
        Ok(Clients {
            packets: Load::start(&self.cluster.client, address(80)?, 200)?,
            ingress: Load::start(&self.cluster.client, address(9999)?, 100)?,
            names: DnsLoad::start(&node.machine, "web.cluster")?,
            writes: Writes::start(&self.cluster.servers, "upgrade")?,
        })
    }

    fn upgrade_servers(&mut self, clients: &Clients) -> Result<()> {
        step("upgrade a server", || self.replace_server(0, None, clients))?;
        step("a job comes, grows and goes, whichever revision leads", || self.work_mixed())?;
        step("return the server to the earlier revision", || {
            self.replace_server(0, Some(self.earlier.clone()), clients)
        })?;
        step("upgrade the servers one by one", || {
            let gaps = (0..SERVERS).map(|server| self.replace_server(server, None, clients));
            Ok(gaps.collect::<Result<Vec<_>>>()?.join("\n"))
        })?;
        step("the new revision's feature level", || self.await_level())?;
        step("no client noticed", || clients.check_no_failures())
    }

    /// Stops a server and starts it again with another binary.
    fn replace_server(&mut self, server: usize, binary: Option<String>, clients: &Clients) -> Result<String> {
        clients.writes.take_gap();
        self.cluster.servers[server].process.take().context("it does not run")?.stop()?;
        self.cluster.binary = binary;
        self.cluster.resume_server(server)?;
        let machine = &self.cluster.servers[server].machine;
        wait_for("the server to follow again", TIMEOUT, || {
            self.cluster.meshctl_on(machine, &["operator", "api", "/v1/nodes"]).map(|_| Some(()))
        })?;
        let gap = clients.writes.take_gap();
        ensure!(gap < GAP_MAX, "no write was acknowledged for {gap:?}");
        Ok(format!("no write for {gap:.0?}"))
    }

    fn work_mixed(&self) -> Result<String> {
        for leader in [0, SERVERS - 1] {
            let address = format!("{}:4647", self.cluster.servers[leader].address);
            if self.cluster.leader()? != leader {
                self.cluster.meshctl(&["operator", "raft", "transfer-leadership", "-peer-address", &address])?;
            }
            wait_for("the server to lead", TIMEOUT, || Ok((self.cluster.leader()? == leader).then_some(())))?;
            workload::come_and_go(&self.cluster)?;
        }
        Ok(String::new())
    }

    fn feature_level(&self) -> Result<u64> {
        workload::api(&self.cluster, "/v1/agent/members")?["MeshFeatureLevel"].as_u64().context("no feature level")
    }

    /// Waits until the cluster uses everything that this revision knows.
    fn await_level(&self) -> Result<String> {
        wait_for("the level to rise", TIMEOUT, || {
            let members = self.cluster.meshctl(&["operator", "api", "/v1/agent/members"])?;
            let members: Value = serde_json::from_str(&members)?;
            let level = &members["MeshFeatureLevel"];
            let known =
                members["Members"].as_array().into_iter().flatten().map(|member| &member["Tags"]["feature_level"]);
            let is_settled = known.into_iter().all(|known| known.as_str() == Some(&level.to_string()));
            Ok(is_settled.then(|| format!("feature level {level}")))
        })
    }

    /// Checks that all servers have derived the same state from the log, whichever revision applied its entries.
    fn agree(&self) -> Result<String> {
        let (index, state) = wait_for("all servers to be at the same entry", TIMEOUT, || {
            let mut states = (0..SERVERS).map(|server| self.state(server)).collect::<Result<Vec<_>>>()?;
            let same = states.windows(2).all(|pair| pair[0].0 == pair[1].0);
            let differ = states.windows(2).any(|pair| pair[0].1 != pair[1].1);
            ensure!(!same || !differ, "the servers differ at entry {}", states[0].0);
            Ok(if same { states.pop() } else { None })
        })?;
        Ok(format!("{} bytes at entry {index}", state.len()))
    }

    /// The index of the last entry that a server has applied, and its state as a snapshot holds it.
    fn state(&self, server: usize) -> Result<(u64, Vec<u8>)> {
        let file = self.cluster.lab.dir().join("state.snap");
        let words = ["operator", "snapshot", "save", "-stale", &file.to_string_lossy()];
        self.cluster.meshctl_on(&self.cluster.servers[server].machine, &words)?;
        let content = std::fs::read(&file)?;
        std::fs::remove_file(&file)?;
        // A name, a line of JSON, the state and a checksum of 32 bytes.
        let mut parts = content.splitn(3, |byte| *byte == b'\n').skip(1);
        let meta: Value = serde_json::from_slice(parts.next().context("no metadata")?)?;
        let state = parts.next().and_then(|rest| rest.split_last_chunk::<32>()).context("no state")?.0;
        Ok((meta["Index"].as_u64().context("no index")?, state.to_vec()))
    }

    fn upgrade_nodes(&mut self, clients: &Clients) -> Result<()> {
        step("upgrade a node", || {
            let output = self.replace_agent(0, None, clients)?;
            workload::place(&self.cluster, "late", &self.cluster.nodes[0].name)?;
            Ok(output)
        })?;
        step("return the node to the earlier revision", || self.replace_agent(0, Some(self.earlier.clone()), clients))?;
        for node in 0..NODES {
            let name = self.cluster.nodes[node].name.clone();
            step(&format!("upgrade {name}"), || self.replace_agent(node, None, clients))?;
        }
        Ok(())
    }

    /// Stops an agent and starts it again with another binary. Its tasks must not notice.
    fn replace_agent(&mut self, node: usize, binary: Option<String>, clients: &Clients) -> Result<String> {
        let before = workload::tasks(&self.cluster, node)?;
        self.cluster.binary = binary;
        self.cluster.nodes[node].agent.take().context("the agent is not running")?.stop()?;
        self.cluster.start_agent(node, None)?;
        self.await_agent(node)?;
        let now = workload::tasks(&self.cluster, node)?;
        ensure!(now == before, "the tasks were {before:?} and are {now:?}");
        Ok(format!("{} tasks run on\n{}", now.len(), clients.check_no_failures()?))
    }

    /// Waits until the new agent has published its routes and replaced the daemons of the one before.
    fn await_agent(&self, node: usize) -> Result<()> {
        let machine = &self.cluster.nodes[node].machine;
        wait_for("the new agent to publish", START_TIMEOUT, || {
            let report: Value = serde_json::from_str(&self.cluster.meshctl_on(machine, &["route", "-json", "web"])?)?;
            Ok((report["generation"].as_u64() > Some(0)).then_some(()))
        })?;
        instances::wait_for_tcp_backends(&self.cluster, "web", workload::INSTANCES)?;
        let binary = std::fs::canonicalize(self.cluster.binary())?;
        wait_for("the daemons to be of the same revision", TIMEOUT, || {
            let daemons = netns::pids_with_argument(&self.cluster.agent_dir(node).to_string_lossy())?;
            let mut daemons: Vec<u32> = daemons.into_iter().filter(|pid| is_daemon(*pid)).collect();
            // A replaced mesh proxy stays until its last connection ends, so only the newest one counts.
            let newest =
                daemons.iter().copied().filter(|pid| is_mesh_proxy(*pid)).max_by_key(|pid| netns::start_time(*pid));
            daemons.retain(|pid| !is_mesh_proxy(*pid) || Some(*pid) == newest);
            let is_right = |pid| std::fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|exe| exe == binary);
            Ok(daemons.into_iter().all(is_right).then_some(()))
        })
    }

    /// Starts a server with the seal key of the old ones and restores their state.
    fn restore(&self, snapshot: &str) -> Result<String> {
        let mut cluster = Cluster::create("restor", ClusterOptions { servers: 1, nodes: 0 })?;
        let key = self.cluster.server_dir(0).join("seal.key").to_string_lossy().into_owned();
        cluster.start_server(0, &["init", "--seal-key", &key].map(str::to_owned))?;
        let output = wait_for("the new cluster to restore", TIMEOUT, || {
            cluster.meshctl(&["operator", "snapshot", "restore", snapshot]).map(Some)
        })?;
        workload::check_restored(&cluster)?;
        cluster.lab.passed();
        Ok(output)
    }
}

impl Clients {
    fn check_no_failures(&self) -> Result<String> {
        check_loads(&self.packets, &self.ingress)
    }
}

/// Checks that every request since the last call was answered. Only the HTTP ingress may close connections between
/// requests, when its process is replaced.
fn check_loads(packets: &Load, ingress: &Load) -> Result<String> {
    let packets = packets.take();
    let ingress = ingress.take();
    ensure!(packets.connections_lost == 0, "{}", describe(&packets));
    for counts in [&packets, &ingress] {
        ensure!(counts.failures == 0, "{}; the first: {:?}", describe(counts), counts.first_error);
    }
    Ok(format!("through the kernel: {}\nthrough the ingress: {}", describe(&packets), describe(&ingress)))
}

fn describe(counts: &Counts) -> String {
    format!(
        "{} requests, {} failures, {} keep-alive connections reopened, longest gap {:.0?}",
        counts.requests, counts.failures, counts.connections_lost, counts.longest_gap
    )
}

/// Whether a process answers DNS or HTTP for a node. Supervisors stay as old as their tasks.
fn is_daemon(pid: u32) -> bool {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    line.starts_with(b"meshctl\0") && !line.starts_with(b"meshctl\0supervise\0")
}

fn is_mesh_proxy(pid: u32) -> bool {
    std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.starts_with(b"meshctl\0connect\0"))
}
