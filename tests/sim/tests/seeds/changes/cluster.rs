//! A cluster in virtual time with the real catalog and scheduler. Its nodes are slow to hear of changes, and notice a
//! broken service only at the next probe.

use catalog::Catalog;
use cluster_state::{
    CertificateAuthority, Command, Envelope, EvalStatus, EvalTrigger, Evaluation, FEATURE_LEVEL, Refusal,
};
use model::alloc::preparation::{PREPARES_ATTRIBUTE, PreparationState};
use model::{
    AllocId, AllocUpdate, Allocation, CheckState, ClientStatus, DesiredStatus, DriverStatus, Epoch, EvalId, Health,
    Job, JobId, Node, NodeId, NodeResources, OnUpdate, Task, TaskPhase, TaskState, Timestamp,
};
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use scheduler::{ClusterState, ClusterView};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

pub const NODES: u32 = 4;
const STEP: Duration = Duration::from_secs(1);
/// Longer than the jobs' `min_healthy_time`, so that an old result of a check could pass for a new one.
const PROBE_STEPS: u32 = 4;

/// How the allocations of a broken version fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// They run, and answer nobody.
    Hangs,
    /// They serve at first, and exit a second later.
    Crashes,
}

/// An allocation as it really is.
struct Process {
    /// The version that its node knows.
    job: Arc<Job>,
    /// Steps since the node has heard of that version.
    age: u32,
    /// It has hung since before the change.
    is_sick: bool,
    report: AllocUpdate,
}

pub struct Cluster {
    pub catalog: Catalog,
    /// What is wrong with these groups in `broken_version`.
    pub defects: BTreeMap<String, Defect>,
    pub broken_version: u64,
    /// No node can prepare a replacement.
    pub is_registry_down: bool,
    pub has_lacked_room: bool,
    /// The job that is scheduled. The allocations of others only keep running.
    pub job_id: JobId,
    processes: BTreeMap<AllocId, Process>,
    now: Timestamp,
    evals: u128,
    rng: ChaCha8Rng,
}

impl Cluster {
    pub fn new(job_id: JobId, rng: ChaCha8Rng) -> Self {
        Self::at_level(FEATURE_LEVEL, job_id, rng)
    }

    pub fn at_level(level: u32, job_id: JobId, rng: ChaCha8Rng) -> Self {
        let mut cluster = Self {
            catalog: Catalog::default(),
            defects: BTreeMap::new(),
            broken_version: 1,
            is_registry_down: false,
            has_lacked_room: false,
            job_id,
            processes: BTreeMap::new(),
            now: Timestamp::from_secs(1_700_000_000),
            evals: 0,
            rng,
        };
        let authority = CertificateAuthority { certificate_der: Vec::new(), sealed_key: Vec::new() };
        let alloc_range = "10.64.0.0/11".parse().unwrap();
        let vip_range = "10.43.0.0/16".parse().unwrap();
        cluster.apply(Command::Bootstrap { authority, alloc_range, vip_range }).unwrap();
        cluster.apply(Command::SetFeatureLevel { level }).unwrap();
        for number in 1..=NODES {
            cluster.apply(Command::RegisterNode(Box::new(node(number)))).unwrap();
        }
        cluster
    }

    pub fn register(&mut self, job: &Job) -> Result<(), Refusal> {
        let eval = self.eval();
        self.apply(Command::RegisterJob { job: Box::new(job.clone()), eval, enforce_index: None })
    }

    /// Makes some allocations hang for good.
    pub fn sicken(&mut self, count: usize) {
        let ids: Vec<AllocId> = self.processes.keys().copied().collect();
        for id in rand::seq::IndexedRandom::choose_multiple(&ids[..], &mut self.rng, count) {
            self.processes.get_mut(id).unwrap().is_sick = true;
        }
    }

    /// How many allocations of these groups answer their clients.
    pub fn serving(&self, is_counted: impl Fn(&str) -> bool) -> u32 {
        let answers = |alloc: &&Arc<Allocation>| {
            let process = self.processes.get(&alloc.id);
            process.is_some_and(|process| !process.is_sick && self.defect(alloc, process) != Some(Defect::Hangs))
        };
        self.running().filter(|alloc| is_counted(&alloc.group)).filter(answers).count() as u32
    }

    pub fn running(&self) -> impl Iterator<Item = &Arc<Allocation>> {
        self.catalog.allocs().iter().filter(|alloc| alloc.is_live() && alloc.desired == DesiredStatus::Run)
    }

    /// Whether nothing more will happen.
    pub fn is_settled(&self) -> bool {
        let has_settled = |alloc: &Arc<Allocation>| {
            let process = self.processes.get(&alloc.id);
            process.is_some_and(|process| process.job.version == alloc.job.version && process.age > PROBE_STEPS)
        };
        self.running().all(has_settled)
            && self.running().all(|alloc| alloc.pending_replacement().is_none())
            && self.catalog.deployments().iter().all(|deployment| !deployment.is_active())
            && self.catalog.evals().iter().all(|eval| eval.status != EvalStatus::Pending)
    }

    pub fn step(&mut self) {
        self.now = self.now.plus(STEP);
        self.watch_deployment();
        self.plan();
        self.prepare();
        self.run_nodes();
    }

    pub fn apply(&mut self, command: Command) -> Result<(), Refusal> {
        // An old release marks its commands with its own level at most.
        let feature_level = command.feature_level().min(self.catalog.feature_level());
        let envelope = Envelope { proposed_at: self.now, feature_level, command };
        self.catalog.apply(self.catalog.index().next(), &envelope).map(drop)
    }

    pub fn eval(&mut self) -> Evaluation {
        self.evals += 1;
        let id = EvalId::from_random(self.evals);
        Evaluation::pending(id, self.job_id.clone(), 50, EvalTrigger::JobRegister, self.now)
    }

    fn watch_deployment(&mut self) {
        let latest = self.catalog.deployments().latest(&self.job_id);
        let Some(deployment) = latest.filter(|latest| latest.is_active()) else { return };
        let versions = self.catalog.jobs().versions(&self.job_id);
        let allocs = self.catalog.allocs().iter().filter(|alloc| *alloc.job_id() == self.job_id).map(Arc::as_ref);
        let node = |id| self.catalog.nodes().get(id).map(Arc::as_ref);
        let update = scheduler::watch_deployment(deployment, versions, allocs, node, self.now);
        if !update.changes_nothing() {
            let eval = self.eval();
            self.apply(Command::UpdateDeployment { update, eval }).unwrap();
        }
    }

    fn plan(&mut self) {
        let is_due = |eval: &&Arc<Evaluation>| eval.status == EvalStatus::Pending && eval.wait_until <= self.now;
        let due: Vec<Arc<Evaluation>> = self.catalog.evals().iter().filter(is_due).cloned().collect();
        for eval in due {
            let catalog = &self.catalog;
            let live = catalog.allocs().iter().filter(|alloc| alloc.is_live());
            let state = ClusterState::of(catalog.index(), catalog.nodes().iter(), live);
            let allocs =
                catalog.allocs().iter().filter(|alloc| *alloc.job_id() == self.job_id).map(Arc::as_ref).collect();
            let deployment = catalog.deployments().latest(&self.job_id).map(Arc::as_ref);
            let view = ClusterView::new(&state, catalog.jobs().versions(&self.job_id), allocs, deployment);
            let job = catalog.jobs().get(&self.job_id).map(Arc::as_ref);
            let plan = scheduler::plan(&view, &eval, job, self.now, self.rng.random());

            self.has_lacked_room |= !plan.failures.is_empty();
            let follow_up = plan.follow_up_at.map(|wait_until| Evaluation { wait_until, ..self.eval() });
            // An earlier plan of this step may have canceled the evaluation.
            let _ = self.apply(Command::ApplyPlan { plan: Box::new(plan), follow_up });
        }
    }

    fn prepare(&mut self) {
        let pending = self.running().filter_map(|alloc| Some((alloc.id, alloc.pending_replacement()?.clone())));
        for (alloc_id, target) in pending.collect::<Vec<_>>() {
            if self.rng.random_bool(0.8) {
                let state = if self.is_registry_down { PreparationState::Failed } else { PreparationState::Ready };
                let evals = vec![self.eval()];
                self.apply(Command::SetPreparation { alloc_id, target, state, error: String::new(), evals }).unwrap();
            }
        }
    }

    fn run_nodes(&mut self) {
        let live: Vec<Arc<Allocation>> =
            self.catalog.allocs().iter().filter(|alloc| alloc.is_live()).cloned().collect();
        for alloc in live {
            let Some(update) = self.run_alloc(&alloc) else { continue };
            if (update.client, &update.task_states, &update.checks) == (alloc.client, &alloc.task_states, &alloc.checks)
            {
                continue;
            }
            // As on a server, only an end and a recovery cause an evaluation.
            let after =
                Allocation { client: update.client, checks: update.checks.clone(), ..Allocation::clone(&alloc) };
            let needs_eval = !after.is_live() || (after.is_healthy() && !alloc.is_healthy());
            let evals = needs_eval.then(|| self.eval()).into_iter().collect();
            let updates = vec![update];
            self.apply(Command::UpdateAllocs { node_id: alloc.node_id, epoch: Epoch(1), updates, evals }).unwrap();
        }
    }

    /// Returns the node's report, once it has heard of the allocation.
    fn run_alloc(&mut self, alloc: &Allocation) -> Option<AllocUpdate> {
        let has_heard = self.rng.random_bool(0.6);
        let mut process = match self.processes.remove(&alloc.id) {
            Some(process) => process,
            None if has_heard => Process::start(alloc, self.now),
            None => return None,
        };
        process.age += 1;
        if has_heard && process.job.version != alloc.job.version {
            process.update(alloc);
        }

        let defect = self.defect(alloc, &process);
        if process.age % PROBE_STEPS == PROBE_STEPS - 1 {
            let is_passing = !process.is_sick && defect != Some(Defect::Hangs);
            process.probe(&alloc.group, is_passing, self.now);
        }
        if has_heard && alloc.desired == DesiredStatus::Stop {
            process.report.client = ClientStatus::Complete;
        } else if defect == Some(Defect::Crashes) && process.age > 1 {
            process.report.client = ClientStatus::Failed;
        }

        let report = process.report.clone();
        self.processes.insert(alloc.id, process);
        Some(report)
    }

    fn defect(&self, alloc: &Allocation, process: &Process) -> Option<Defect> {
        let defect = *self.defects.get(&alloc.group).filter(|_| process.job.version == self.broken_version)?;
        // Nobody can know of a hang that no check looks for.
        Some(if check_ids(&process.job, &alloc.group).is_empty() { Defect::Crashes } else { defect })
    }
}

impl Process {
    fn start(alloc: &Allocation, now: Timestamp) -> Self {
        let state = TaskState { phase: TaskPhase::Running, started_at: now, ..TaskState::default() };
        let [.., high, low] = *alloc.id.0.as_bytes();
        let state_of = |task: &Task| TaskState {
            address: task.is_container().then_some([10, 95, high, low].into()),
            ..state.clone()
        };
        let tasks = alloc.task_group().unwrap().tasks.iter();
        let task_states = tasks.map(|task| (task.name.clone(), state_of(task))).collect();
        let report = AllocUpdate { alloc_id: alloc.id, task_states, ..fixtures::alloc_update() };
        Self { job: Arc::clone(&alloc.job), age: 0, is_sick: false, report }
    }

    fn update(&mut self, alloc: &Allocation) {
        self.job = Arc::clone(&alloc.job);
        self.age = 0;
        if alloc.has_unconfirmed_update {
            for (_, state) in self.report.task_states.iter_mut() {
                state.reload.get_or_insert_default().begin_update(alloc.job.version);
            }
        }
    }

    fn probe(&mut self, group: &str, is_passing: bool, now: Timestamp) {
        let health = if is_passing { Health::Passing } else { Health::Critical };
        let result = |id: String| {
            let unchanged = self.report.checks.get(&id).filter(|state| state.health == health).cloned();
            (id, unchanged.unwrap_or(CheckState { health, output: String::new(), changed_at: now }))
        };
        self.report.checks = check_ids(&self.job, group).into_iter().map(result).collect();
        for (_, state) in self.report.task_states.iter_mut() {
            if let Some(reload) = state.reload.as_mut().filter(|reload| is_passing && !reload.is_verified()) {
                reload.verified_at = now;
            }
        }
    }
}

fn check_ids(job: &Job, group: &str) -> BTreeSet<String> {
    let mut ids = BTreeSet::new();
    for service in job.group(group).unwrap().all_services() {
        let checks = service.checks.iter().filter(|check| check.on_update != OnUpdate::Ignore);
        ids.extend(checks.map(|check| check.id(&service.name)));
    }
    ids
}

fn node(number: u32) -> Node {
    let healthy = DriverStatus { detected: true, healthy: true, description: String::new() };
    // The last node stands for the agents of earlier releases, which confirm no update.
    let attributes = (number < NODES).then(|| ("meshctl.reloads".to_owned(), "true".to_owned()));
    Node {
        id: NodeId::from_random(number.into()),
        name: format!("n{number}"),
        address: [10, 0, 0, number as u8].into(),
        resources: NodeResources { cpu_mhz: 8000, memory_mb: 8000, disk_mb: 8000 },
        drivers: ["exec", "docker"].map(|driver| (driver.to_owned(), healthy.clone())).into(),
        attributes: attributes.into_iter().chain([(PREPARES_ATTRIBUTE.to_owned(), "true".to_owned())]).collect(),
        epoch: Epoch(1),
        ..fixtures::node()
    }
}
