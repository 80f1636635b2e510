//! Simulates a cluster in virtual time: failure detector, broker, workers, plans, the replicated state, and machines with
//! their tasks. Whatever happens to them, a client that was served stays served, no resource is assigned twice, and every
//! job ends with exactly its count.
//!
//! ```text
//!  users ─────────────> catalog ──rows──> broker ──> workers ── plan from a view that may be old ──> the way to the log
//!  machines ─ reports ──▲ ▲ ▲                                                                            │ late, lost, twice
//!     └─ links, probes ─> detector                                                                       │
//!                           └────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Catalog, detector, broker, scheduler and the agent's choice of what to start and stop are the real ones. Machines lose
//! power, their agents, the servers or their peers, alone or together. The servers' clocks jump by up to 25 minutes, which
//! must neither end a rollout or a drain early nor hold anything up. When a leader crashes, its detector, broker and
//! workers are lost; the next leader only knows the catalog. Meanwhile new versions are rolled out, nodes are drained, and
//! important jobs preempt others.

mod client;
mod copies;
mod faults;
mod jobs;
mod leader;
mod machines;
mod nodes;
mod oracles;

use crate::Violation;
use broker::{Broker, Capacity, Class, Config, Delivery, Interest};
use catalog::{Catalog, Change, Row};
use cluster_state::{
    Applied, CertificateAuthority, Command, Envelope, EvalStatus, EvalTrigger, Evaluation, FEATURE_LEVEL, Limits,
    Namespace, NamespaceChange, Plan, Quota, QuotaChange, Refusal,
};
use jobs::TEAM;
use liveness::FailureDetector;
use machines::Machine;
use model::{DeploymentId, EvalId, Index, JobId, NodeId, Timestamp};
use oracles::{Deadlines, Seen};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use scheduler::ClockJumpDetector;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

const START: Timestamp = Timestamp(1_700_000_000_000_000_000);
const STEP: Duration = Duration::from_millis(250);
const FAULT_STEPS: u32 = 600;
/// Time limit from the end of the last fault until nothing changes any more. Longer than every delay that was
/// started before.
const CALM_STEPS: u32 = 8000;
const NODES: u64 = 6;
/// How many past states workers may plan from.
const VIEWS: usize = 6;

/// The results of a run, equal for equal seeds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    pub placed: usize,
    pub dropped: usize,
    pub lost_plans: usize,
    pub repeated_plans: usize,
    pub elections: usize,
    /// How often the servers' clocks were set.
    pub clocks_set: usize,
    pub deliveries: usize,
    /// Plans that stopped healthy allocations to replace or move them, within the allowed limits.
    pub disruptions: usize,
    pub preempted: usize,
    pub drained: usize,
    pub cancelled_drains: usize,
    /// Allocations that users have stopped.
    pub stopped: usize,
    pub rolled_out: usize,
    pub failed_rollouts: usize,
    pub forgotten: usize,
    /// Allocations that were given up, and came back with their nodes.
    pub returned: usize,
}

struct Worker {
    delivery: Delivery,
    proposed: Proposal,
}

/// A plan on its way to the log.
#[derive(Clone)]
struct Proposal {
    arrives_at: Timestamp,
    /// The state that the plan was made from.
    view: Catalog,
    /// The real time for which it was made.
    planned_for: Timestamp,
    plan: Plan,
    follow_up: Option<Evaluation>,
}

struct World {
    rng: ChaCha8Rng,
    /// The time. Nodes' clocks are right, and the broker's cannot be set.
    now: Timestamp,
    /// What the servers' clocks show. In some runs they are set forward now and then, and later back.
    wall: Timestamp,
    /// Whether anybody sets them in this run.
    sets_clocks: bool,
    jumps: ClockJumpDetector,
    /// When each rollout began.
    begun: BTreeMap<DeploymentId, Timestamp>,
    due: Deadlines,
    catalog: Catalog,
    /// Past states, newest last.
    views: VecDeque<Catalog>,
    broker: Broker,
    detector: FailureDetector,
    machines: Vec<Machine>,
    /// When a fault or a user has last taken a serving instance from each job.
    harmed_at: BTreeMap<JobId, Timestamp>,
    term: u64,
    workers: Vec<Worker>,
    /// Plans that arrive although no worker waits for them any more.
    strays: Vec<Proposal>,
    trouble: bool,
    /// A violation caused by a command.
    found: Option<Violation>,
    /// The state at the last check of drains and rollouts.
    looked: Seen,
    ids: u128,
    summary: Summary,
}

/// Runs faults, then an undisturbed phase, then the final checks.
pub fn run(seed: u64) -> Result<Summary, Violation> {
    let mut world = World::new(seed);
    for _ in 0..FAULT_STEPS {
        world.inject_faults();
        world.step()?;
    }
    world.end_faults();
    let mut quiet = 0;
    for _ in 0..CALM_STEPS {
        let before = world.catalog.index();
        world.step()?;
        quiet = if world.catalog.index() == before { quiet + 1 } else { 0 };
        let counts = world.broker.counts();
        if quiet > 80 && counts.waiting + counts.delayed + counts.outstanding == 0 && !world.waits_for_time() {
            world.check_settled()?;
            return Ok(world.summary);
        }
    }
    let is_open = |eval: &&Arc<Evaluation>| matches!(eval.status, EvalStatus::Pending | EvalStatus::Blocked);
    let open: Vec<_> = world.catalog.evals().iter().filter(is_open).collect();
    let active: Vec<_> = world.catalog.deployments().iter().filter(|deployment| deployment.is_active()).collect();
    let draining: Vec<_> =
        world.catalog.nodes().iter().filter(|node| node.drain.is_some()).map(|node| &node.name).collect();
    let what = format!("at {:?} after {:?}: {open:?}; {active:?}; {draining:?} drain", world.wall, STEP * CALM_STEPS);
    Err(violation("plans converge", what))
}

fn violation(invariant: &'static str, what: String) -> Violation {
    Violation { invariant, what }
}

impl World {
    fn new(seed: u64) -> Self {
        let now = START;
        let mut world = Self {
            rng: ChaCha8Rng::seed_from_u64(seed),
            now,
            wall: now,
            sets_clocks: seed.is_multiple_of(3),
            jumps: ClockJumpDetector::new(now, Duration::ZERO),
            begun: BTreeMap::new(),
            due: Deadlines::new(),
            catalog: Catalog::default(),
            views: VecDeque::new(),
            broker: Broker::new(Config::DEFAULT, 1, Index(0)),
            detector: FailureDetector::new(liveness::Config::default(), Duration::ZERO),
            machines: (0..NODES).map(Machine::new).collect(),
            harmed_at: BTreeMap::new(),
            term: 1,
            workers: Vec::new(),
            strays: Vec::new(),
            trouble: true,
            found: None,
            looked: Seen::default(),
            ids: 0,
            summary: Summary::default(),
        };
        let authority = CertificateAuthority { certificate_der: Vec::new(), sealed_key: Vec::new() };
        let range = |text: &str| text.parse().expect("a range");
        let founded =
            Command::Bootstrap { authority, alloc_range: range("10.64.0.0/11"), vip_range: range("10.43.0.0/16") };
        world.apply(founded).expect("an empty catalog is founded");
        world.apply(Command::SetFeatureLevel { level: FEATURE_LEVEL }).expect("levels rise");
        (0..world.machines.len()).for_each(|number| world.connect(number));
        world.set_quota(5);
        let team = Namespace { quota: Some(TEAM.to_owned()), ..Namespace::named(TEAM) };
        world.apply(Command::ChangeNamespace(NamespaceChange::Set(Box::new(team)))).expect("its quota is there");
        world
    }

    fn set_quota(&mut self, allocs: u64) {
        let limits = Limits { allocs: Some(allocs), ..Limits::default() };
        let quota = Quota { name: TEAM.to_owned(), limits, ..Quota::default() };
        self.apply(Command::ChangeQuota(QuotaChange::Set(quota))).expect("a quota may grow and shrink");
    }

    fn chance(&mut self, percent: u32) -> bool {
        self.rng.random_range(0..100) < percent
    }

    fn id(&mut self) -> u128 {
        self.ids += 1;
        self.ids
    }

    /// Commits a command, and tells the broker what has changed.
    fn apply(&mut self, command: Command) -> Result<Applied, Refusal> {
        let before = self.catalog.clone();
        let envelope = Envelope { proposed_at: self.wall, feature_level: command.feature_level(), command };
        let applied = self.catalog.apply(before.index().next(), &envelope);
        self.views.push_back(self.catalog.clone());
        if self.views.len() > VIEWS {
            self.views.pop_front();
        }
        let index = self.catalog.index();
        self.catalog
            .namespaces()
            .quotas_freed_since(before.namespaces())
            .for_each(|(name, index)| self.broker.quota_changed(name, index));
        self.found = self.found.take().or_else(|| oracles::quota_overrun(&before, &self.catalog));
        for change in self.catalog.changes_since(&before) {
            match &change {
                Change::Evaluation(Row { after: Some(eval), .. }) => {
                    self.notify_broker(eval);
                }
                Change::Evaluation(Row { before: Some(eval), after: None }) => self.broker.observe_end(eval.id),
                _ => {}
            }
            if let Some(node) = freed(&change) {
                self.broker.capacity_changed(Capacity { node, class: 0 as Class }, index);
            }
        }
        applied
    }

    /// Tells the broker of an evaluation, with its delay on the broker's clock.
    fn notify_broker(&mut self, eval: &Evaluation) {
        let wait_until = match eval.wait_until {
            Timestamp::NEVER => Timestamp::NEVER,
            _ => self.now.plus(broker::remaining_delay(eval, self.wall)),
        };
        self.broker.observe(&Evaluation { wait_until, ..eval.clone() }, self.now, || interest(eval));
    }

    fn eval(&mut self, job_id: &JobId, trigger: EvalTrigger) -> Evaluation {
        let priority = self.catalog.jobs().get(job_id).map_or(50, |job| job.priority);
        Evaluation::pending(EvalId::from_random(self.id()), job_id.clone(), priority, trigger, self.wall)
    }
}

/// What can unblock the evaluation: a change of any node, and of the quota if that was exceeded.
fn interest(eval: &Evaluation) -> Interest {
    let over = eval.failures.values().find_map(|failure| failure.over_quota.as_ref());
    let besides = eval.failures.values().any(|failure| failure.over_quota.is_none());
    over.map_or_else(Interest::anything, |over| Interest::Quota {
        name: over.quota.clone(),
        besides: besides.then(|| Box::new(Interest::anything())),
    })
}

/// The node on which the change has freed resources.
fn freed(change: &Change) -> Option<NodeId> {
    match change {
        Change::Node(Row { after: Some(after), .. }) => after.is_schedulable().then_some(after.id),
        Change::Allocation(Row { before: Some(before), after }) => {
            let ended = before.is_live() && !after.as_ref().is_some_and(|after| after.is_live());
            ended.then_some(before.node_id)
        }
        _ => None,
    }
}
