//! Simulates a cluster in virtual time: failure detector, broker, workers, plans, the replicated state, machines with their
//! tasks, and clients. Whatever happens to them, a client that was served stays served, no resource is assigned twice, and
//! every job ends with exactly its count.
//!
//! ```text
//!  users ─────────────> catalog ──rows──> broker ──> workers ── plan from a view that may be old ──> the way to the log
//!  machines ─ reports ──▲ ▲ ▲ └─ routing ─> avoidance <── clients                                        │ late, lost, twice
//!     └─ links, probes ─> detector                                                                       │
//!                           └────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Catalog, routing, detector, broker and scheduler are the real ones, as are the agents' probers, their avoidance, and their
//! choice of what to start and stop. Machines lose power, their agents, the servers or some of their peers, alone or
//! together. The servers' clocks jump by up to 25 minutes, which must neither end a rollout or a drain early nor hold
//! anything up. When a leader crashes, its detector, broker and workers are lost; the next leader only knows the catalog.
//! Meanwhile new versions are rolled out, nodes are drained, and important jobs preempt others.
//!
//! [`run`] does all that at random. Tests of one kind of change or fault drive a [`World`] themselves.

mod agents;
mod faults;
mod ingress;
mod invariants;
mod jobs;
mod leader;
mod machines;
mod nodes;
mod routing;
mod scenario;
mod tasks;
mod trace;

pub use jobs::Defects;
pub use machines::Fault;
pub use tasks::Defect;

use crate::Violation;
use broker::{Broker, Capacity, Class, Config, Delivery, Interest};
use catalog::{Catalog, Change, Row};
use cluster_state::{
    Applied, CertificateAuthority, Command, Envelope, EvalStatus, EvalTrigger, Evaluation, FEATURE_LEVEL, Limits,
    Namespace, NamespaceChange, Plan, Quota, QuotaChange, Refusal,
};
use ingress::Ingress;
use invariants::{Deadlines, Seen};
use jobs::TEAM;
use liveness::{FailureDetector, Ring};
use machines::Network;
use model::{DeploymentId, Epoch, EvalId, Index, JobId, NodeId, NodeResources, Timestamp};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use routing::Feed;
use scheduler::ClockJumpDetector;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

const START: Timestamp = Timestamp(1_700_000_000_000_000_000);
const STEP: Duration = Duration::from_millis(250);
const FAULT_STEPS: u32 = 600;
/// Time limit from the end of the last fault until nothing changes any more. Longer than every delay that was
/// started before.
const CALM_TIME: Duration = Duration::from_secs(4000);
/// After so many steps without a change, only timers are left, and time passes faster.
const QUIET_STEPS: u32 = 80;
const LEAP: Duration = Duration::from_secs(20);
/// How many past states workers may plan from.
const VIEWS: usize = 6;

/// What a world is like.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub feature_level: u32,
    pub nodes: usize,
    pub resources: NodeResources,
    /// The chance in each step that an agent reports, and hears of its allocations.
    pub promptness_percent: u32,
    /// The longest time from a task's start until it listens.
    pub startup_max: Duration,
    pub has_clients: bool,
    /// While there are faults, the chances in each step: that a task crashes, that machines fail or heal, and that users are
    /// at work.
    pub crash_rate: f64,
    pub disturbance_percent: u32,
    pub activity_percent: u32,
    /// Print every change of this job's allocations, and of the nodes.
    pub traced_job: Option<&'static str>,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            feature_level: FEATURE_LEVEL,
            nodes: 6,
            resources: NodeResources { cpu_mhz: 2080, memory_mb: 4000, disk_mb: 4000 },
            promptness_percent: 60,
            startup_max: Duration::from_secs(12),
            has_clients: true,
            crash_rate: 0.002,
            disturbance_percent: 4,
            activity_percent: 100,
            traced_job: None,
        }
    }
}

impl Setup {
    /// In some runs faults last long, instances live long, or the cluster is small.
    pub fn of(seed: u64) -> Self {
        let busy = Self::default();
        match seed % 4 {
            0 | 1 => busy,
            2 => Self { crash_rate: 0.0005, disturbance_percent: 2, activity_percent: 40, ..busy },
            _ => Self { nodes: 3, crash_rate: 0.0005, disturbance_percent: 2, activity_percent: 40, ..busy },
        }
    }
}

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
    pub downs: usize,
    pub probes: usize,
}

/// A time without servers.
struct Outage {
    until: Timestamp,
    keeps_leader: bool,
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

pub struct World {
    pub catalog: Catalog,
    pub summary: Summary,
    pub defects: Defects,
    /// No node can prepare a replacement.
    pub is_registry_down: bool,
    pub has_lacked_room: bool,
    setup: Setup,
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
    /// Past states, newest last.
    views: VecDeque<Catalog>,
    broker: Broker,
    detector: FailureDetector,
    /// When the detector has last held a mass failure, and when it has last not.
    held_at: Timestamp,
    unheld_at: Timestamp,
    /// Since when the leader works without a break.
    leads_since: Timestamp,
    servers_away: Option<Outage>,
    /// Who probes whom, and the index of the nodes that it was made from.
    ring: (Index, Ring),
    /// That of the leader, and that of the server that would follow it.
    feeds: [Feed; 2],
    network: Network,
    /// For each machine, the session and the index of allocations from which it has its own.
    assigned: Vec<(Epoch, Index)>,
    ingresses: BTreeMap<usize, Ingress>,
    clients_until: Timestamp,
    /// When a fault or a user has last taken a serving instance from each job.
    harmed_at: BTreeMap<JobId, Timestamp>,
    term: u64,
    workers: Vec<Worker>,
    /// Plans that arrive although no worker waits for them any more.
    strays: Vec<Proposal>,
    trouble: bool,
    /// A violation caused by a command.
    found: Option<Violation>,
    /// The state at the last check of invariants.
    checked: Seen,
    ids: u128,
}

/// Runs faults, then an undisturbed phase, then the final checks.
pub fn run(seed: u64, setup: Setup) -> Result<Summary, Violation> {
    let mut world = World::new(seed, setup);
    world.trouble = true;
    world.sets_clocks = seed.is_multiple_of(3);
    for _ in 0..FAULT_STEPS {
        world.inject_faults();
        world.run_for(STEP)?;
    }
    world.end_faults();
    let mut quiet = 0;
    let end = world.now.plus(CALM_TIME);
    while world.now < end {
        let before = world.catalog.index();
        world.run_for(STEP)?;
        quiet = if world.catalog.index() == before { quiet + 1 } else { 0 };
        let counts = world.broker.counts();
        if quiet <= QUIET_STEPS || counts.waiting + counts.outstanding > 0 {
            continue;
        }
        if counts.delayed == 0 && !world.waits_for_time() {
            world.check_settled()?;
            return Ok(world.summary);
        }
        world.leap();
    }
    let is_open = |eval: &&Arc<Evaluation>| matches!(eval.status, EvalStatus::Pending | EvalStatus::Blocked);
    let open: Vec<_> = world.catalog.evals().iter().filter(is_open).collect();
    let active: Vec<_> = world.catalog.deployments().iter().filter(|deployment| deployment.is_active()).collect();
    let draining: Vec<_> =
        world.catalog.nodes().iter().filter(|node| node.drain.is_some()).map(|node| &node.name).collect();
    let what = format!("at {:?} after {CALM_TIME:?}: {open:?}; {active:?}; {draining:?} drain", world.wall);
    Err(violation("plans converge", what))
}

fn violation(invariant: &'static str, what: String) -> Violation {
    Violation { invariant, what }
}

impl World {
    /// A cluster whose nodes have joined.
    pub fn new(seed: u64, setup: Setup) -> Self {
        let now = START;
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut world = Self {
            setup,
            defects: Defects::default(),
            is_registry_down: false,
            has_lacked_room: false,
            network: Network::new(setup.nodes, now, &mut rng),
            rng,
            now,
            wall: now,
            sets_clocks: false,
            jumps: ClockJumpDetector::new(now, Duration::ZERO),
            begun: BTreeMap::new(),
            due: Deadlines::new(),
            catalog: Catalog::default(),
            views: VecDeque::new(),
            broker: Broker::new(Config::DEFAULT, 1, Index(0)),
            detector: FailureDetector::new(liveness::Config::default(), Duration::ZERO),
            held_at: Timestamp::NEVER,
            unheld_at: now,
            leads_since: now,
            servers_away: None,
            ring: Default::default(),
            feeds: Default::default(),
            assigned: vec![(Epoch(0), Index(0)); setup.nodes],
            ingresses: BTreeMap::new(),
            clients_until: Timestamp(u64::MAX),
            harmed_at: BTreeMap::new(),
            term: 1,
            workers: Vec::new(),
            strays: Vec::new(),
            trouble: false,
            found: None,
            checked: Seen::default(),
            ids: 0,
            summary: Summary::default(),
        };
        let authority = CertificateAuthority { certificate_der: Vec::new(), sealed_key: Vec::new() };
        let range = |text: &str| text.parse().expect("a range");
        let founded =
            Command::Bootstrap { authority, alloc_range: range("10.64.0.0/11"), vip_range: range("10.43.0.0/16") };
        world.apply(founded).expect("an empty catalog is founded");
        world.apply(Command::SetFeatureLevel { level: setup.feature_level }).expect("levels rise");
        for number in 0..setup.nodes {
            world.connect(number);
        }
        world.set_quota(5);
        let team = Namespace { quota: Some(TEAM.to_owned()), ..Namespace::named(TEAM) };
        world.apply(Command::ChangeNamespace(NamespaceChange::Set(Box::new(team)))).expect("its quota is there");
        world
    }

    /// Lets time pass in which the agents only send heartbeats.
    fn leap(&mut self) {
        self.now = self.now.plus(LEAP);
        self.wall = self.wall.plus(LEAP);
        self.network.leap_to(self.now);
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
    pub fn apply(&mut self, command: Command) -> Result<Applied, Refusal> {
        let before = self.catalog.clone();
        // An old release marks its commands with its own level at most.
        let feature_level = command.feature_level().min(before.feature_level());
        let envelope = Envelope { proposed_at: self.wall, feature_level, command };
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
        self.record(invariants::quota_overrun(&before, &self.catalog));
        for change in self.catalog.changes_since(&before) {
            if let Some(job) = self.setup.traced_job {
                self.trace(job, &envelope.command, &change);
            }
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

    /// Keeps the first violation for the next check.
    fn record(&mut self, violation: Option<Violation>) {
        self.found = self.found.take().or(violation);
    }

    fn eval_of(&mut self, job_id: &JobId, trigger: EvalTrigger) -> Evaluation {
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
