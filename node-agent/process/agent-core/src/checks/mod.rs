//! Health checks of the node's allocations. One pool schedules thousands of them from a heap of due
//! times, with a bound on concurrent probes. A waiting check is only a map entry, not a task.
//!
//! No probe outlives its timeout, and responses are bounded in size.

mod command;
mod connect;
mod container;
mod error;
mod grpc;
mod http;
mod own_ports;
mod plan;
mod probe;
#[cfg(test)]
mod tests;
mod tracker;

pub use own_ports::is_port_of_check;
pub use plan::{CheckPlan, CheckProtocol};
pub use probe::is_timing_out;
pub use tracker::{CHECK_OUTPUT_BYTES_MAX, CheckTracker, NO_RESULT_YET};

use crate::util::clock::human;
use drivers::TaskHandle;
use model::{Check, CheckKind, Health};
use probe::probe;
use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// Probes that may run at the same time; others wait.
const PROBES_MAX: usize = 256;

/// Longest interval of a check that has not passed yet, so that a new service receives traffic as soon
/// as it is up.
const UNHEALTHY_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// The pause before the first probe of [`FirstProbe::Eager`]. Each further one is half as long again.
const EAGER_PAUSE: Duration = Duration::from_millis(10);

/// When a check is first probed.
#[derive(Clone, Copy, Debug)]
pub enum FirstProbe {
    /// A number in 0.0..1.0 spreads the first probes over the interval, or over a second if that is shorter.
    Staggered(f64),
    /// Clients may be waiting for the task, so it is probed often during its first seconds. These additional probes
    /// report no failures, which would count towards `check_restart`.
    Eager,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeResult {
    pub health: Health,
    pub output: String,
}

/// The result of a check. `run` identifies the registration it belongs to: a result of an earlier one
/// says nothing about the current task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckResult {
    pub id: String,
    pub run: u64,
    pub outcome: ProbeResult,
}

/// Schedules the node's checks for as long as a clone of it exists. Cheap to clone.
#[derive(Clone)]
pub struct CheckPool {
    commands: mpsc::UnboundedSender<Command>,
    runs: Arc<AtomicU64>,
}

/// A registered check; dropping it ends the check.
pub struct RunningCheck {
    pub plan: CheckPlan,
    pub run: u64,
    commands: mpsc::UnboundedSender<Command>,
}

enum Command {
    Watch { run: u64, entry: Box<Entry>, first: Duration },
    Set { run: u64, verdict: ProbeResult },
    Drop { run: u64 },
}

struct Entry {
    plan: CheckPlan,
    /// The task in which scripts run.
    task: Option<TaskHandle>,
    results: mpsc::Sender<Box<CheckResult>>,
    /// When the check is due next. Heap entries with other times are outdated.
    due: Instant,
    pace: Pace,
    /// The pause before the latest probe, while the probes are eager.
    eager_pause: Option<Duration>,
}

/// Determines how often a check is repeated.
struct Pace {
    has_passed: bool,
    /// The last health, and how many consecutive results had it.
    streak: (Health, u32),
}

impl ProbeResult {
    pub fn passing(output: impl Into<String>) -> Self {
        Self { health: Health::Passing, output: output.into() }
    }

    pub fn critical(output: impl Into<String>) -> Self {
        Self { health: Health::Critical, output: output.into() }
    }
}

impl CheckPool {
    /// Starts the pool; must be called in a Tokio runtime.
    pub fn start() -> Self {
        let (commands, inbox) = mpsc::unbounded_channel();
        tokio::spawn(Pool::new(inbox).run());
        Self { commands, runs: Arc::default() }
    }

    /// Registers a check.
    pub fn watch(
        &self,
        plan: CheckPlan,
        last_health: Health,
        task: Option<TaskHandle>,
        first_probe: FirstProbe,
        results: mpsc::Sender<Box<CheckResult>>,
    ) -> RunningCheck {
        let run = self.runs.fetch_add(1, Ordering::Relaxed) + 1;
        let (first, eager_pause) = match first_probe {
            _ if plan.check.kind == CheckKind::Ttl => (plan.check.interval, None),
            FirstProbe::Eager => (EAGER_PAUSE, Some(EAGER_PAUSE)),
            FirstProbe::Staggered(stagger) => {
                (plan.check.interval.min(UNHEALTHY_INTERVAL_MAX).mul_f64(stagger.clamp(0.0, 1.0) / 2.0), None)
            }
        };
        let pace = Pace::new(last_health);
        let entry = Box::new(Entry { plan: plan.clone(), task, results, due: Instant::now(), pace, eager_pause });
        let _ = self.commands.send(Command::Watch { run, entry, first });
        RunningCheck { plan, run, commands: self.commands.clone() }
    }
}

impl RunningCheck {
    /// Sets the status of a ttl check, as its task reports it. It is valid for one interval.
    pub fn set(&self, health: Health, output: String) {
        let _ = self.commands.send(Command::Set { run: self.run, verdict: ProbeResult { health, output } });
    }
}

impl Drop for RunningCheck {
    fn drop(&mut self) {
        let _ = self.commands.send(Command::Drop { run: self.run });
    }
}

struct Pool {
    inbox: mpsc::UnboundedReceiver<Command>,
    entries: HashMap<u64, Entry>,
    due: BinaryHeap<Reverse<(Instant, u64)>>,
    /// Checks that are due, but wait for running probes to finish.
    ready: VecDeque<u64>,
    probes: JoinSet<(u64, Health)>,
}

impl Pool {
    fn new(inbox: mpsc::UnboundedReceiver<Command>) -> Self {
        let entries = HashMap::new();
        let due = BinaryHeap::new();
        let ready = VecDeque::new();
        Self { inbox, entries, due, ready, probes: JoinSet::new() }
    }

    async fn run(mut self) {
        loop {
            let next = self.due.peek().map(|Reverse((at, _))| *at);
            tokio::select! {
                command = self.inbox.recv() => match command {
                    Some(command) => self.on_command(command),
                    None => return,
                },
                Some(done) = self.probes.join_next() => {
                    if let Ok((run, health)) = done {
                        self.on_probed(run, health);
                    }
                }
                () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => self.on_due(Instant::now()),
            }
            self.probe_ready();
        }
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Watch { run, entry, first } => {
                self.entries.insert(run, *entry);
                self.schedule(run, first);
            }
            Command::Set { run, verdict: outcome } => {
                let Some(interval) = self.entries.get(&run).map(|entry| entry.plan.check.interval) else { return };
                self.send_result(run, outcome);
                self.schedule(run, interval);
            }
            Command::Drop { run } => drop(self.entries.remove(&run)),
        }
    }

    fn schedule(&mut self, run: u64, after: Duration) {
        let at = Instant::now() + after;
        if let Some(entry) = self.entries.get_mut(&run) {
            entry.due = at;
            self.due.push(Reverse((at, run)));
        }
    }

    fn on_due(&mut self, now: Instant) {
        while let Some(Reverse((at, run))) = self.due.peek().copied().filter(|Reverse((at, _))| *at <= now) {
            self.due.pop();
            let Some(entry) = self.entries.get(&run).filter(|entry| entry.due == at) else { continue };
            if entry.plan.check.kind == CheckKind::Ttl {
                let interval = entry.plan.check.interval;
                self.send_result(run, ProbeResult::critical(format!("TTL expired: no update for {}", human(interval))));
                self.schedule(run, interval);
            } else {
                self.ready.push_back(run);
            }
        }
    }

    fn probe_ready(&mut self) {
        while self.probes.len() < PROBES_MAX {
            let Some(run) = self.ready.pop_front() else { return };
            let Some(entry) = self.entries.get(&run) else { continue };
            let plan = entry.plan.clone();
            let task = entry.task.clone();
            let results = entry.results.clone();
            let is_eager = entry.eager_pause.is_some();
            self.probes.spawn(async move {
                let outcome = probe(&plan, task.as_ref()).await;
                let health = outcome.health;
                if !is_eager || health != Health::Critical {
                    // The check may have been dropped meanwhile.
                    let _ = results.send(Box::new(CheckResult { id: plan.id, run, outcome })).await;
                }
                (run, health)
            });
        }
    }

    fn on_probed(&mut self, run: u64, health: Health) {
        if let Some(entry) = self.entries.get_mut(&run) {
            if let Some(pause) = entry.eager_pause.take().filter(|_| health == Health::Critical) {
                let next = pause * 3 / 2;
                entry.eager_pause = (next < UNHEALTHY_INTERVAL_MAX).then_some(next);
                return self.schedule(run, next);
            }
            let delay = match entry.plan.protocol {
                // A node's scripts may be expensive, and are often meant to run only now and then.
                CheckProtocol::Command(_) => entry.plan.check.interval,
                _ => entry.pace.next_delay(&entry.plan.check, health),
            };
            self.schedule(run, delay);
        }
    }

    /// Sends a result to the check's runner. Dropped if the runner's queue is full: the next result will
    /// do.
    fn send_result(&self, run: u64, outcome: ProbeResult) {
        if let Some(entry) = self.entries.get(&run) {
            let _ = entry.results.try_send(Box::new(CheckResult { id: entry.plan.id.clone(), run, outcome }));
        }
    }
}

impl Pace {
    fn new(last_health: Health) -> Self {
        Self { has_passed: last_health == Health::Passing, streak: (Health::Passing, 0) }
    }

    /// Time until the next probe. Thresholds count results at the check's interval, so a check that has
    /// passed before is repeated faster only once its failures have reached the threshold.
    fn next_delay(&mut self, check: &Check, health: Health) -> Duration {
        self.has_passed |= health == Health::Passing;
        self.streak = match self.streak {
            (last, count) if last == health => (last, count.saturating_add(1)),
            _ => (health, 1),
        };
        let is_certain = !self.has_passed || self.streak.1 >= check.failures_before_critical;
        if health != Health::Passing && is_certain {
            check.interval.min(UNHEALTHY_INTERVAL_MAX)
        } else {
            check.interval
        }
    }
}
