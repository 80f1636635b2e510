//! Unplanned failures of one of three instances, as the callers on a healthy node see them. The victim is `n3` or its
//! instance, and all requests enter at `n1`.

mod load;

pub use load::{Failures, Load, Path};

use crate::app::{self, App};
use crate::cluster::START_TIMEOUT;
use crate::{Cluster, ClusterOptions, Machine, Process, mesh, wait_for};
use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::thread::sleep;
use std::time::{Duration, Instant};

const VICTIM: usize = 2;
/// The interval of the check that finds a frozen instance, and its timeout.
const CHECK: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Variant {
    Plain,
    StrictMesh,
    PreferNode,
}

/// What has gone wrong before the fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Circumstance {
    Normal,
    AgentDead,
    AgentFrozen,
    CutFromServers,
    NoQuorum,
    /// The leader falls silent together with the fault.
    Election,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Crash,
    Freeze,
    PowerLoss,
    CutFromPeer,
    /// The node has no network for three seconds.
    Blip,
}

pub type Scenario = (Fault, Circumstance);

pub const SCENARIOS: [Scenario; 14] = [
    (Fault::Crash, Circumstance::Normal),
    (Fault::Crash, Circumstance::CutFromServers),
    (Fault::Crash, Circumstance::NoQuorum),
    (Fault::Crash, Circumstance::Election),
    (Fault::Crash, Circumstance::AgentDead),
    (Fault::Crash, Circumstance::AgentFrozen),
    (Fault::PowerLoss, Circumstance::Normal),
    (Fault::PowerLoss, Circumstance::NoQuorum),
    (Fault::PowerLoss, Circumstance::Election),
    (Fault::CutFromPeer, Circumstance::Normal),
    (Fault::Blip, Circumstance::Normal),
    (Fault::Freeze, Circumstance::Normal),
    (Fault::Freeze, Circumstance::CutFromServers),
    (Fault::Freeze, Circumstance::NoQuorum),
];

/// The kind of a scenario, and the time after which guarantee 6 lets no request fail.
pub fn promise(scenario: Scenario) -> (&'static str, Duration) {
    match scenario {
        (Fault::Crash, Circumstance::AgentDead | Circumstance::AgentFrozen) => {
            ("an instance crashes without its agent", Duration::from_secs(1))
        }
        (Fault::Crash, _) => ("an instance crashes", Duration::from_millis(500)),
        (Fault::Freeze, _) => ("an instance freezes", 2 * CHECK + Duration::from_millis(500)),
        (Fault::PowerLoss | Fault::CutFromPeer | Fault::Blip, _) => {
            ("a node loses power or is cut off", Duration::from_secs(2))
        }
    }
}

pub struct FailoverLab {
    pub cluster: Cluster,
    /// The network namespace of a task on `n1`.
    pub caller: Machine,
    frozen: Vec<u32>,
}

impl FailoverLab {
    /// `binary` is as for [`Cluster::binary`].
    pub fn start(variant: Variant, servers: usize, binary: Option<String>) -> Result<Self> {
        let mut cluster = Cluster::create("failover", ClusterOptions { servers, nodes: 3 })?;
        cluster.binary = binary;
        app::start_with_image(&mut cluster)?;
        if variant == Variant::StrictMesh {
            mesh::set_mode(&cluster, None, "strict")?;
        }
        let web = App {
            count: 3,
            // An A record has no port.
            host_port: Some(8080),
            tags: &["urlprefix-:80 proto=tcp", "urlprefix-:80 proto=udp", "urlprefix-/"],
            env: &[("LAB_UDP", "1")],
            group: "constraint { distinct_hosts = true }",
            meta: if variant == Variant::PreferNode { &[("mesh.node", "prefer")] } else { &[] },
            service_hcl: &format!(
                "check {{\n type = \"http\"\n path = \"/health\"\n interval = \"{CHECK:?}\"\n timeout = \"{CHECK:?}\"\n}}"
            ),
            ..App::plain("web")
        };
        web.submit(&cluster)?;
        App { node: Some("n1"), ..App::plain("caller") }.submit(&cluster)?;
        let lab = Self { caller: app::instance(&cluster, "caller")?.network, cluster, frozen: Vec::new() };
        lab.wait_until_whole()?;
        Ok(lab)
    }

    /// Runs a scenario under load, and repairs everything afterwards.
    pub fn run(&mut self, (fault, circumstance): Scenario, paths: &[Path]) -> Result<Vec<Failures>> {
        let _haproxy = paths.contains(&Path::Haproxy).then(|| self.start_haproxy()).transpose()?;
        let loads = paths.iter().map(|path| Load::start(self, *path)).collect::<Result<Vec<_>>>()?;
        let victim = self.victim_pid()?;
        sleep(Duration::from_secs(1));
        self.prepare(circumstance)?;
        if !matches!(circumstance, Circumstance::Normal | Circumstance::Election) {
            sleep(Duration::from_secs(3));
        }

        let began = self.inject(fault, victim)?;
        sleep(promise((fault, circumstance)).1 + Duration::from_secs(3));
        for load in &loads {
            load.stop();
        }
        let failures = loads.into_iter().map(|load| load.finish(began)).collect();
        self.heal()?;
        failures
    }

    pub fn prepare(&mut self, circumstance: Circumstance) -> Result<()> {
        match circumstance {
            Circumstance::Normal => Ok(()),
            Circumstance::AgentDead => self.kill_agent(VICTIM),
            Circumstance::AgentFrozen => {
                self.freeze(self.cluster.nodes[VICTIM].agent.as_ref().context("no agent")?.pid())
            }
            Circumstance::CutFromServers => self.cluster.cut("n3", "{ s1, s2, s3 }"),
            Circumstance::NoQuorum => {
                let minority = self.cluster.servers.len() / 2;
                for server in &mut self.cluster.servers[minority..] {
                    server.process.take().context("the server has ended")?.kill()?;
                }
                Ok(())
            }
            Circumstance::Election => self.cluster.cut(&self.cluster.servers[self.cluster.leader()?].name, "!= lo"),
        }
    }

    /// Returns a time just before the fault took effect.
    pub fn inject(&mut self, fault: Fault, victim: u32) -> Result<Instant> {
        let began = Instant::now();
        match fault {
            Fault::Crash => signal(victim, Signal::SIGKILL)?,
            Fault::Freeze => self.freeze(victim)?,
            Fault::CutFromPeer => self.cluster.cut("n3", "n1")?,
            Fault::PowerLoss => {
                self.cluster.cut("n3", "!= lo")?;
                self.kill_agent(VICTIM)?;
                signal(victim, Signal::SIGKILL)?;
            }
            Fault::Blip => {
                self.cluster.cut("n3", "!= lo")?;
                sleep(Duration::from_secs(3));
                self.cluster.heal_switch()?;
            }
        }
        Ok(began)
    }

    pub fn heal(&mut self) -> Result<()> {
        self.cluster.heal_switch()?;
        for pid in self.frozen.drain(..) {
            signal(pid, Signal::SIGCONT)?;
        }
        for index in 0..self.cluster.servers.len() {
            if self.cluster.servers[index].process.is_none() {
                self.cluster.resume_server(index)?;
            }
        }
        for index in 0..self.cluster.nodes.len() {
            if self.cluster.nodes[index].agent.is_none() {
                self.cluster.start_agent(index, None)?;
            }
        }
        self.wait_until_whole()
    }

    /// The process of the instance on `n3`.
    pub fn victim_pid(&self) -> Result<u32> {
        for instance in app::instances(&self.cluster, "web")? {
            if self.cluster.agent_dir(VICTIM).join("alloc").join(&instance.alloc_id).exists() {
                let listener = instance.network.sh("ss -Hltnp sport = :8080")?;
                let pid = listener.split("pid=").nth(1).and_then(|rest| rest.split(',').next());
                return Ok(pid.context("the instance on n3 does not listen")?.parse()?);
            }
        }
        anyhow::bail!("n3 has no instance")
    }

    pub fn kill_agent(&mut self, node: usize) -> Result<()> {
        self.cluster.nodes[node].agent.take().map_or(Ok(()), Process::kill)
    }

    fn freeze(&mut self, pid: u32) -> Result<()> {
        self.frozen.push(pid);
        signal(pid, Signal::SIGSTOP)
    }

    fn wait_until_whole(&self) -> Result<()> {
        wait_for("three active instances on every node", START_TIMEOUT, || {
            self.victim_pid()?;
            for node in &self.cluster.nodes {
                node.machine.sh("curl -sf 127.0.0.1:4646/v1/agent/health")?;
                let report: serde_json::Value =
                    serde_json::from_str(&self.cluster.meshctl_on(&node.machine, &["route", "--json", "web"])?)?;
                let backends = report["services"][0]["backends"].as_array().into_iter().flatten();
                ensure!(
                    backends.filter(|backend| backend["state"] == "active" && backend["proto"] == "tcp").count() == 3,
                    "{}: {report}",
                    node.name
                );
            }
            Ok(Some(()))
        })
    }

    /// The baseline, on `n1`. It takes an instance out at the first failed check, or at the first failed connection.
    fn start_haproxy(&self) -> Result<Process> {
        let mut config = format!(
            "global\n nbthread 1\nlisten web\n bind :{}\n mode http\n timeout connect 1s\n timeout client 60s\n \
             timeout server 60s\n timeout check {CHECK:?}\n retries 3\n option redispatch 1\n option httpchk GET /health\n \
             default-server check inter {CHECK:?} fall 1 observe layer4 error-limit 1 on-error mark-down\n",
            load::HAPROXY_PORT
        );
        for instance in app::instances(&self.cluster, "web")? {
            config += &format!(" server {} {}\n", instance.alloc_id, instance.address);
        }
        let file = self.cluster.lab.dir().join("haproxy.cfg");
        std::fs::write(&file, config)?;
        self.cluster.lab.spawn(
            &self.cluster.nodes[0].machine,
            "haproxy",
            &["haproxy", "-db", "-f", &file.to_string_lossy()],
        )
    }
}

fn signal(pid: u32, signal: Signal) -> Result<()> {
    Ok(kill(Pid::from_raw(pid.cast_signed()), signal)?)
}
