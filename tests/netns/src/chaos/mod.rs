//! Hunts for violations of the guarantees in docs/reference/guarantees.md: overlaps random operations on a cluster
//! in strict mesh mode that runs PostgreSQL, Redis in a container, nginx, a batch job and a service that scales to zero.
//!
//! ```text
//! set-up ─> round ─> round ─> … ─> the servers stay away ─> every acknowledged write is read, also from a backup
//!             └ begin some operations ─> end them ─> everything has to come back by itself
//! ```
//!
//! The seed decides the operations, their targets and their pauses, but not how the processes interleave.

mod clients;
pub mod failover;
mod growth;
mod lost_servers;
mod operation;
mod recovery;
mod schedule;
mod volume;
mod workload;

use crate::{Cluster, ClusterOptions, Machine};
use anyhow::{Context, Result, ensure};
use clients::Clients;
use growth::Growth;
use operation::Operation;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use schedule::Schedule;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Of servers, and of nodes.
const MACHINES: usize = 3;
const DISK_MEGABYTES: u32 = 400;
/// Short, so that certificates are renewed during a run, and can expire in it.
const CERTIFICATE_VALIDITY: Duration = Duration::from_secs(120);
/// Shorter runs do not wait for the certificates to expire.
const EXPIRY_RUN_MIN: Duration = Duration::from_secs(5 * 60);

pub struct Options {
    pub seed: u64,
    /// No round begins after this time.
    pub duration: Duration,
    /// The binary of servers and agents. `None`: the one that was built last.
    pub binary: Option<String>,
}

struct Chaos {
    cluster: Cluster,
    random: Xoshiro256PlusPlus,
    began: Instant,
    /// Everything that was done and found, with its time.
    journal: Vec<String>,
    violations: usize,
    /// Counts the versions of jobs and the values of the key.
    revision: u32,
    /// The processes that were sent SIGSTOP.
    frozen: Vec<u32>,
    /// The servers must not be started from their directories again.
    are_servers_lost: bool,
}

/// Prints the operations as they happen. Fails if a guarantee was violated.
pub fn run(options: &Options) -> Result<()> {
    let mut cluster = Cluster::create("chaos", ClusterOptions { servers: MACHINES, nodes: MACHINES })?;
    cluster.stop_captures();
    cluster.binary.clone_from(&options.binary);
    let random = Xoshiro256PlusPlus::seed_from_u64(options.seed);
    let mut chaos = Chaos {
        cluster,
        random,
        began: Instant::now(),
        journal: Vec::new(),
        violations: 0,
        revision: 0,
        frozen: Vec::new(),
        are_servers_lost: false,
    };
    chaos.note(&format!("seed {}", options.seed));

    let outcome = chaos.run(options.duration);
    if outcome.is_ok() {
        chaos.cluster.lab.passed();
    }
    outcome.with_context(|| {
        let found: Vec<&str> =
            chaos.journal.iter().map(String::as_str).filter(|line| line.contains("VIOLATION")).collect();
        format!("seed {} failed; its operations are listed above\n{}", options.seed, found.join("\n"))
    })
}

impl Chaos {
    fn run(&mut self, duration: Duration) -> Result<()> {
        let _registry = workload::start_registry(&self.cluster)?;
        self.set_up().context("failed to set up the cluster")?;
        let clients = Clients::start(&self.cluster)?;
        self.cluster.meshctl(&["volume", "backup", workload::VOLUME_NAME])?;
        let mut schedule = Schedule::default();
        let mut growth = Growth::default();
        let ends_at = Instant::now() + duration;
        while Instant::now() < ends_at {
            let operations = schedule.next_round(&mut self.random);
            self.round(&operations, &clients)?;
            growth.sample(&self.cluster, self.began.elapsed());
        }

        clients.excuse_outages(true);
        self.lose_mesh_proxies_without_servers()?;
        if duration >= EXPIRY_RUN_MIN {
            self.stay_away_until_certificates_expire()?;
        }
        self.collect_violations(&clients);
        let (summary, writes) = clients.finish(&self.cluster)?;
        let restored = self.check_newest_backup(&writes)?;
        println!("{summary}\n{restored}\n{}\n{growth}", schedule.coverage());
        ensure!(self.violations == 0, "{} violations", self.violations);
        Ok(())
    }

    fn set_up(&mut self) -> Result<()> {
        for index in 0..MACHINES {
            self.cluster.lab.small_disk(&self.cluster.server_dir(index), DISK_MEGABYTES)?;
            self.cluster.lab.small_disk(&self.cluster.agent_dir(index), DISK_MEGABYTES)?;
        }
        self.cluster.server_flags = vec![format!("--certificate-validity={}s", CERTIFICATE_VALIDITY.as_secs())];
        self.cluster.agent_flags = vec!["--config".to_owned(), workload::agent_settings(&self.cluster)?];
        self.cluster.start_servers()?;
        self.cluster.start_agents()?;
        crate::mesh::set_mode(&self.cluster, None, "strict")?;
        workload::start(&self.cluster)?;
        self.wait_for_recovery()?;
        self.note("the workloads run");
        self.save_snapshot()
    }

    /// All of a round's operations are under way at the same time.
    fn round(&mut self, operations: &[Operation], clients: &Clients) -> Result<()> {
        let mut begun = Vec::new();
        for &operation in operations {
            let target = self.random.random_range(0..MACHINES);
            if operation.may_cause_outage() {
                clients.excuse_outages(true);
            }
            if matches!(operation, Operation::Partition | Operation::CutPeers) {
                clients.expect_cuts(true);
            }
            self.note(&format!("begin {}", operation.describe(target)));
            if let Err(error) = self.begin(operation, target) {
                // Servers that are away or full refuse commands, which an operator would try again.
                ensure!(operation.is_command(), error);
                self.note(&format!("  refused: {}", last_line(&error)));
            }
            begun.push((operation, target));
            self.pause(0..2000);
        }
        self.pause(1000..8000);

        // Commands need the servers, so the faults end first.
        begun.sort_by_key(|(operation, _)| (operation.is_command(), *operation == Operation::LoseAllServers));
        for (operation, target) in begun {
            if operation == Operation::LoseAllServers {
                self.recover_onto_new_servers(operations).context("failed to recover onto new servers")?;
            }
            self.end(operation, target).with_context(|| format!("failed to end {}", operation.describe(target)))?;
        }
        let recovered = self.recover();
        self.collect_violations(clients);
        recovered?;
        clients.excuse_outages(false);
        clients.expect_cuts(false);

        // A restore then goes back by one round or several. A new cluster needs a snapshot of its own.
        if self.random.random_ratio(1, 3) || operations.contains(&Operation::LoseAllServers) {
            self.save_snapshot()
        } else {
            Ok(())
        }
    }

    fn collect_violations(&mut self, clients: &Clients) {
        for what in workload::take_double_starts(&self.cluster) {
            self.violation(1, &format!("{what} started while its predecessor still ran"));
        }
        if let Some(nodes) = volume::double_holders(&self.cluster) {
            self.violation(1, &format!("the database's volume is on {}", nodes.join(" and ")));
        }
        for service in clients.take_outages() {
            self.violation(2, &format!("no node reached `{service}`, although nothing had failed"));
        }
    }

    fn violation(&mut self, guarantee: u8, what: &str) {
        self.violations += 1;
        self.note(&format!("VIOLATION of guarantee {guarantee}: {what}"));
    }

    fn note(&mut self, text: &str) {
        let line = format!("{:7.1} s  {text}", self.began.elapsed().as_secs_f64());
        println!("{line}");
        self.journal.push(line);
    }

    fn pause(&mut self, milliseconds: std::ops::Range<u64>) {
        sleep(Duration::from_millis(self.random.random_range(milliseconds)));
    }

    fn snapshot_file(&self) -> String {
        self.cluster.lab.dir().join("earlier.snap").to_string_lossy().into_owned()
    }

    fn save_snapshot(&self) -> Result<()> {
        meshctl(&self.cluster, &["operator", "snapshot", "save", &self.snapshot_file()]).map(drop)
    }
}

/// Runs a command on a server that runs, for a limited time: without a quorum it would wait.
fn meshctl(cluster: &Cluster, words: &[&str]) -> Result<String> {
    let server = cluster.servers.iter().find(|server| server.process.is_some()).context("no server runs")?;
    meshctl_on(&server.machine, words)
}

fn meshctl_on(machine: &Machine, words: &[&str]) -> Result<String> {
    machine.run(&[&["timeout", "10", &crate::artifacts::binary()], words].concat())
}

fn last_line(error: &anyhow::Error) -> String {
    let text = format!("{error:#}");
    text.rsplit(" exited with ").next().unwrap_or_default().lines().next().unwrap_or_default().to_owned()
}
