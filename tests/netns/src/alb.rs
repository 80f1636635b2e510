//! A service behind an Application Load Balancer must not fail a request, whatever is done to it.
//!
//! ```text
//!                     ┌─ :80   ── n1..n3:80    kernel port  ─┐
//!   POSTs ── HAProxy ─┤                                      ├─ instances of `lab-app`
//!                     └─ :9999 ── n1..n3:9999  HTTP ingress ─┘
//! ```
//!
//! With [`Direct::Slot`], the job has no kernel port, and the first path follows `meshctl route haproxy` instead.
//!
//! Both paths are under load during all events. Periods are measured in requests, so a slow machine changes no verdict.

mod balancer;
mod job;
mod posts;
mod report;
mod slot;

pub use report::{EventReport, Report};

use crate::http::Connection;
use crate::{Cluster, ClusterOptions, artifacts, wait_for};
use anyhow::{Context, Result, ensure};
use balancer::Balancer;
use job::Job;
use posts::{Answer, Counts, Posts};
use report::Row;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);
/// Within so many seconds' worth of requests, new instances have to get half of their share.
const REBALANCE_SECONDS: u32 = 60;

#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// Requests per second on each path.
    pub rate: u32,
    pub exit: Exit,
    pub direct: Direct,
    /// Whether the service has `mesh.node = "prefer"`.
    pub prefers_node: bool,
}

/// The path on which requests pass no proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direct {
    /// A kernel port that is declared as HTTP.
    DeclaredPort,
    /// One that is not. It misses the targets, which makes it the baseline.
    UndeclaredPort,
    Slot,
}

/// What the application does when it is told to stop.
#[derive(Clone, Copy, Debug)]
pub enum Exit {
    /// It finishes its open requests, and has no `shutdown_delay`.
    Graceful,
    /// It exits at once, and has a `shutdown_delay` that exceeds its longest request.
    Abrupt,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Path {
    KernelPort,
    Slot,
    Ingress,
}

impl Path {
    fn port(self) -> u16 {
        match self {
            Path::KernelPort | Path::Slot => 80,
            Path::Ingress => 9999,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Path::KernelPort => "kernel port",
            Path::Slot => "slot",
            Path::Ingress => "HTTP ingress",
        }
    }
}

type Event = fn(&mut Trial) -> Result<()>;

const ROLLING_UPDATE: &str = "rolling update";

const EVENTS: [(&str, Event); 7] = [
    ("scale from 2 to 6", Trial::scale_out),
    ("instance turns critical", Trial::fail_instance),
    ("scale from 6 to 3", Trial::scale_in),
    (ROLLING_UPDATE, Trial::roll_out),
    ("canary", Trial::canary),
    ("agent upgrade", Trial::upgrade_agent),
    ("node drain", Trial::drain_node),
];

/// They follow the others, except for the drain, which takes a node away.
const SLOT_EVENTS: [(&str, Event); 7] = [
    ("option added", Trial::add_option),
    ("route added", Trial::add_route),
    ("route moved", Trial::move_route),
    ("route removed", Trial::remove_route),
    ("a node misses a change", Trial::miss_a_change),
    ("strict mesh", Trial::make_mesh_strict),
    ("requests are counted", Trial::check_slot_metrics),
];

impl Scenario {
    /// Runs all events in a lab of its own. [`Report::check`] tells whether the targets were met.
    pub fn run(self) -> Result<Report> {
        let (drain, others) = EVENTS.split_last().context("no events")?;
        let of_slot = if self.direct == Direct::Slot { &SLOT_EVENTS[..] } else { &[] };
        self.run_events(&[others, of_slot, &[*drain]].concat())
    }

    /// As [`Self::run`], with one more rolling update, which stops instances that exit in the other way.
    pub fn run_with_both_exits(self) -> Result<Report> {
        let mut events = EVENTS.to_vec();
        // The usual update stops instances of the scenario's own kind, and the added one brings that kind back.
        let update = events.iter().position(|(name, _)| *name == ROLLING_UPDATE).context("no rolling update")?;
        events[update].1 = Trial::change_exit;
        events.insert(update + 1, ("update, the other exit", Trial::change_exit));
        self.run_events(&events)
    }

    fn run_events(self, events: &[(&'static str, Event)]) -> Result<Report> {
        let mut trial = Trial::start(self)?;
        let rows = events.iter().map(|(name, event)| trial.measure(name, *event).context(*name));
        let report = Report { title: self.title(), paths: self.paths(), rows: rows.collect::<Result<_>>()? };
        match self.direct {
            Direct::Slot if report.is_met() => trial.check_guard()?,
            direct if report.is_met() || direct == Direct::UndeclaredPort => trial.cluster.lab.passed(),
            _ => {}
        }
        Ok(report)
    }

    fn paths(self) -> [Path; 2] {
        [if self.direct == Direct::Slot { Path::Slot } else { Path::KernelPort }, Path::Ingress]
    }

    fn title(self) -> String {
        let exit = match self.exit {
            Exit::Graceful => "finishes its open requests",
            Exit::Abrupt => "exits abruptly after its shutdown_delay",
        };
        let direct = match self.direct {
            Direct::DeclaredPort => "the kernel port is declared as HTTP",
            Direct::UndeclaredPort => "the kernel port is not declared as HTTP",
            Direct::Slot => "the balancer follows the route tags",
        };
        format!("{} POST/s on each path; the application {exit}; {direct}", self.rate)
    }
}

struct Trial {
    /// In the order of [`Scenario::paths`], as are the outcomes of the present event.
    posts: [Posts; 2],
    outcomes: [EventReport; 2],
    /// When the present event began.
    began: Instant,
    job: Job,
    balancer: Balancer,
    cluster: Cluster,
}

impl Trial {
    fn start(scenario: Scenario) -> Result<Trial> {
        let mut cluster = Cluster::create("alb", ClusterOptions { servers: 1, nodes: 3 })?;
        if scenario.direct == Direct::Slot {
            let settings = cluster.lab.dir().join("slots.hcl");
            std::fs::write(&settings, slot::AGENT_SETTINGS)?;
            cluster.agent_flags.extend(["--config".to_owned(), settings.display().to_string()]);
        }
        crate::app::start_with_image(&mut cluster)?;
        let job = Job { scenario, count: 2, release: 1, canaries: 0, further_tag: "" };
        job.submit(&cluster)?;
        job.wait_until_deployed(&cluster)?;
        let balancer = Balancer::start(&cluster, scenario.paths())?;
        let [kernel, ingress] =
            scenario.paths().map(|path| Posts::start(&balancer.machine, Balancer::address(path), scenario.rate));
        let posts = [kernel?, ingress?];
        let began = Instant::now();
        let mut trial = Trial { posts, outcomes: Default::default(), began, job, balancer, cluster };
        // The balancer opens its connections to the first two instances. These requests count for the first event.
        trial.sample(1)?;
        trial.await_direct_path()?;
        Ok(trial)
    }

    fn measure(&mut self, name: &'static str, event: Event) -> Result<Row> {
        event(self)?;
        self.await_direct_path()?;
        // A connection that has broken while idle fails the next request.
        self.sample(1)?;
        let took = std::mem::replace(&mut self.began, Instant::now()).elapsed();
        Ok(Row { event: name, took, outcomes: std::mem::take(&mut self.outcomes) })
    }

    /// Each event begins with requests that pass no proxy.
    fn await_direct_path(&mut self) -> Result<()> {
        if self.job.scenario.direct == Direct::Slot { self.await_shortcut() } else { Ok(()) }
    }

    /// What became of the requests that were sent since the last call.
    fn take(&mut self) -> Result<[Counts; 2]> {
        let [kernel, ingress] = self.posts.each_ref().map(Posts::end_period);
        let tallies = [kernel.wait()?, ingress.wait()?];
        self.outcomes.iter_mut().zip(&tallies).for_each(|(outcome, counts)| outcome.add(counts));
        Ok(tallies)
    }

    /// As [`Self::take`], after so many seconds' worth of further requests.
    fn sample(&mut self, seconds: u32) -> Result<[Counts; 2]> {
        let wanted = self.posts.each_ref().map(|posts| posts.ended() + u64::from(seconds * self.job.scenario.rate));
        let is_enough = || self.posts.iter().zip(wanted).all(|(posts, wanted)| posts.ended() >= wanted);
        wait_for("more requests", TIMEOUT, || Ok(is_enough().then_some(())))?;
        self.take()
    }

    fn deploy(&self) -> Result<()> {
        self.job.submit(&self.cluster)?;
        self.job.wait_until_deployed(&self.cluster)
    }

    fn scale_out(&mut self) -> Result<()> {
        const SAMPLE_SECONDS: u32 = 2;
        self.job.count = 6;
        self.deploy()?;
        self.await_direct_path()?;
        self.take()?;
        let mut left = u64::from(REBALANCE_SECONDS * self.job.scenario.rate);
        loop {
            let samples = self.sample(SAMPLE_SECONDS)?;
            for (outcome, sample) in self.outcomes.iter_mut().zip(&samples) {
                outcome.check_shares(sample, self.job.count);
            }
            left = left.saturating_sub(samples[0].sent);
            if left < samples[0].sent || !self.outcomes.iter().any(EventReport::misses_target) {
                return Ok(());
            }
        }
    }

    /// The instance with the most requests on the kernel port fails its check and all requests, but goes on running. Its
    /// check counts as failed once every node knows.
    fn fail_instance(&mut self) -> Result<()> {
        let [kernel, _] = self.sample(1)?;
        let (busiest, _) = kernel.answered.iter().max_by_key(|(_, count)| **count).context("nothing was answered")?;
        let instance = job::address_of(&self.cluster, busiest)?;
        self.set_health(instance, "/fail")?;
        job::wait_for_routes(&self.cluster, self.job.count - 1)?;
        let before = self.take()?;
        let first_new = self.set_health(instance, "/health")?.connection;
        let after = self.sample(2)?;
        for (outcome, (before, after)) in self.outcomes.iter_mut().zip(before.iter().zip(&after)) {
            outcome.check_failing(before, after, first_new);
        }
        self.set_health(instance, "/recover")?;
        job::wait_for_routes(&self.cluster, self.job.count)
    }

    /// Sends a request from a node straight to an instance, over a new connection.
    fn set_health(&self, instance: SocketAddr, path: &'static str) -> Result<Answer> {
        let post = move || Answer::of(&Connection::open(instance, TIMEOUT)?.request("POST", path, "")?, "");
        self.cluster.nodes[0].machine.enter(post)?.join().ok().flatten().context("the request's thread panicked")?
    }

    fn scale_in(&mut self) -> Result<()> {
        self.job.count = 3;
        self.deploy()
    }

    fn roll_out(&mut self) -> Result<()> {
        self.job.release += 1;
        self.deploy()
    }

    fn change_exit(&mut self) -> Result<()> {
        self.job.scenario.exit = match self.job.scenario.exit {
            Exit::Graceful => Exit::Abrupt,
            Exit::Abrupt => Exit::Graceful,
        };
        self.roll_out()
    }

    fn canary(&mut self) -> Result<()> {
        self.job.release += 1;
        self.job.canaries = 1;
        self.job.submit(&self.cluster)?;
        self.job.promote(&self.cluster)?;
        self.job.wait_until_deployed(&self.cluster)
    }

    /// Restarts an agent from a copy of the binary, which makes it replace its ingress, too.
    fn upgrade_agent(&mut self) -> Result<()> {
        let (node, _) = self.node_with_instance()?;
        std::fs::create_dir_all(artifacts::failures())?;
        let copy = std::fs::canonicalize(artifacts::failures())?.join(format!("{}-meshctl", self.cluster.lab.name()));
        std::fs::copy(self.cluster.binary(), &copy)?;
        self.cluster.binary = Some(copy.display().to_string());
        let upgraded = self.restart_agent(node, &copy);
        std::fs::remove_file(&copy)?;
        upgraded
    }

    fn restart_agent(&mut self, node: usize, binary: &std::path::Path) -> Result<()> {
        let status = self.cluster.nodes[node].agent.take().context("the agent is not running")?.stop()?;
        ensure!(status.success(), "the agent exited with {status}");
        self.cluster.start_agent(node, None)?;
        wait_for("the ingress to be replaced", TIMEOUT, || {
            let listeners = self.cluster.nodes[node].machine.sh("ss -Hltnp sport = :9999")?;
            let pids = listeners.split("pid=").skip(1).filter_map(|rest| rest.split(',').next());
            let mut programs = pids.filter_map(|pid| std::fs::read_link(format!("/proc/{pid}/exe")).ok()).peekable();
            Ok((programs.peek().is_some() && programs.all(|program| program == binary)).then_some(()))
        })?;
        job::wait_for_routes(&self.cluster, self.job.count)
    }

    /// The node is disconnected when it is empty and the balancer has stopped using it.
    fn drain_node(&mut self) -> Result<()> {
        let (node, id) = self.node_with_instance()?;
        self.cluster.meshctl(&["node", "drain", "-enable", "-detach", "-deadline", "2m", &id])?;
        wait_for("the node to be empty", TIMEOUT, || {
            Ok(job::live_allocations(&self.cluster)?.iter().all(|alloc| alloc["NodeID"] != id).then_some(()))
        })?;
        self.job.wait_until_deployed(&self.cluster)?;
        let name = &self.cluster.nodes[node].name;
        wait_for("the balancer to drop the node", TIMEOUT, || Ok(self.balancer.has_dropped(name).then_some(())))?;
        self.take()?;
        self.cluster.disconnect(&self.cluster.nodes[node].machine)
    }

    /// Its index and its id.
    fn node_with_instance(&self) -> Result<(usize, String)> {
        let alloc = job::live_allocations(&self.cluster)?.pop().context("no allocation runs")?;
        let index = self.cluster.nodes.iter().position(|node| alloc["NodeName"] == node.name);
        index.zip(alloc["NodeID"].as_str().map(str::to_owned)).context("the allocation is on no node of the lab")
    }
}
