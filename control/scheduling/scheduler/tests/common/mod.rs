//! A cluster for scheduler tests: the real catalog, driven by commands, with a manual clock.

use catalog::Catalog;
use cluster_state::{
    Applied, CatalogImage, CertificateAuthority, Command, Deployment, DeploymentUpdate, Envelope, EvalTrigger,
    Evaluation, FEATURE_LEVEL, Plan, Refusal, SchedulerSettings,
};
use model::{
    AllocId, AllocUpdate, Allocation, Check, CheckKind, CheckState, ClientStatus, DriverStatus, Epoch, EvalId,
    ExecConfig, Health, Index, Job, JobId, Network, NetworkMode, Node, NodeId, NodeResources, NodeStatus, PortRequest,
    Service, Task, TaskDriver, TaskGroup, TaskPhase, TaskState, Timestamp,
};
use scheduler::{ClockJump, ClusterState, ClusterView};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

pub struct Cluster {
    pub catalog: Catalog,
    pub now: Timestamp,
    /// By how much the clock was set forward.
    pub ahead: ClockJump,
    pub seed: u64,
    pub settings: SchedulerSettings,
    /// Allocations that a rebalance wants to move.
    pub moving: Vec<AllocId>,
    /// Nodes lost in a mass failure.
    pub held: BTreeSet<NodeId>,
    /// Whether to retry failed allocations now.
    pub retries_failed: bool,
    evals: u128,
}

impl Cluster {
    pub fn new(seed: u64) -> Self {
        let mut cluster = Self {
            catalog: Catalog::from_image(CatalogImage { feature_level: FEATURE_LEVEL, ..Default::default() }),
            now: Timestamp::from_secs(1_700_000_000),
            ahead: ClockJump::default(),
            seed,
            settings: SchedulerSettings::default(),
            moving: Vec::new(),
            held: BTreeSet::new(),
            retries_failed: false,
            evals: 0,
        };
        cluster.must(Command::Bootstrap {
            authority: CertificateAuthority { certificate_der: Vec::new(), sealed_key: Vec::new() },
            alloc_range: "10.64.0.0/11".parse().unwrap(),
            vip_range: "10.43.0.0/16".parse().unwrap(),
        });
        cluster
    }

    pub fn apply(&mut self, command: Command) -> Result<Applied, Refusal> {
        let index = Index(self.catalog.index().0 + 1);
        self.catalog.apply(index, &Envelope { proposed_at: self.now, feature_level: 1, command })
    }

    pub fn must(&mut self, command: Command) -> Applied {
        self.apply(command).unwrap()
    }

    pub fn advance(&mut self, time: Duration) {
        self.now = self.now.plus(time);
    }

    pub fn eval(&mut self, job: &str) -> Evaluation {
        self.evals += 1;
        let id = EvalId::from_random(self.evals);
        Evaluation::pending(id, id_of(job), 50, EvalTrigger::JobRegister, self.now)
    }

    pub fn register_node(&mut self, mut node: Node) {
        node.epoch = Epoch(self.catalog.nodes().get(node.id).map_or(0, |known| known.epoch.0) + 1);
        self.must(Command::RegisterNode(Box::new(node)));
    }

    pub fn set_status(&mut self, name: &str, status: NodeStatus) {
        let node = self.node_named(name);
        self.must(Command::SetNodeStatus { node_id: node.id, epoch: node.epoch, status, evals: Vec::new() });
    }

    pub fn register_job(&mut self, job: Job) {
        let eval = self.eval(&job.id.to_string());
        self.must(Command::RegisterJob { job: Box::new(job), eval, enforce_index: None });
    }

    pub fn stop_job(&mut self, job: &str, purge: bool) {
        let eval = self.eval(job);
        self.must(Command::DeregisterJob { job_id: id_of(job), purge, eval });
    }

    /// Plans the job and applies the plan. Returns the plan, the result and the resulting evaluation.
    pub fn plan_and_apply(&mut self, job: &str) -> (Plan, Applied, Arc<Evaluation>) {
        let eval = self.eval(job);
        self.must(Command::UpsertEvals(vec![eval.clone()]));
        let plan = self.plan(&eval);
        let applied = self.must(Command::ApplyPlan { plan: Box::new(plan.clone()), follow_up: None });
        (plan, applied, self.catalog.evals().get(eval.id).unwrap().clone())
    }

    pub fn plan(&self, eval: &Evaluation) -> Plan {
        self.plan_on(&self.state(), eval)
    }

    pub fn plan_on(&self, state: &ClusterState, eval: &Evaluation) -> Plan {
        let job = self.catalog.jobs().get(&eval.job_id);
        scheduler::plan(&self.view(state, eval), eval, job.map(Arc::as_ref), self.now, self.seed)
    }

    pub fn view<'a>(&'a self, state: &'a ClusterState, eval: &Evaluation) -> ClusterView<'a> {
        let allocs = self.catalog.allocs().of_job(&eval.job_id).map(Arc::as_ref).collect();
        let deployment = self.catalog.deployments().latest(&eval.job_id).map(Arc::as_ref);
        let lookup = |id: &JobId| {
            Some((self.catalog.jobs().get(id)?.as_ref(), self.catalog.allocs().of_job(id).map(Arc::as_ref).collect()))
        };
        let unmet = self
            .catalog
            .jobs()
            .get(&eval.job_id)
            .map(|job| scheduler::unmet_dependencies(job, lookup))
            .unwrap_or_default();
        let settings = self.settings;
        let moving = self.moving.clone();
        let allowance = self.catalog.namespaces().quota_budget(eval.job_id.namespace());
        let retries_failed = self.retries_failed;
        let job = self.catalog.jobs().get(&eval.job_id);
        ClusterView {
            abandoned_claims: job.map(|job| self.catalog.abandoned_claims_for(job)).unwrap_or_default(),
            sticky_claims: job.map(|job| self.catalog.volumes().sticky_claims_for(job).collect()).unwrap_or_default(),
            settings,
            unmet_dependencies: unmet,
            rebalance_allocs: moving,
            force_reschedule: retries_failed,
            quota: allowance,
            clock_jump: self.ahead,
            ..ClusterView::new(state, self.catalog.jobs().versions(&eval.job_id), allocs, deployment)
        }
    }

    /// The next update of a deployment.
    pub fn step_of(&self, deployment: &Deployment) -> DeploymentUpdate {
        let versions = self.catalog.jobs().versions(&deployment.job_id);
        let allocs = self.catalog.allocs().of_job(&deployment.job_id).map(Arc::as_ref);
        let node = |id| self.catalog.nodes().get(id).map(Arc::as_ref);
        scheduler::watch_deployment(deployment, versions, allocs, node, self.now)
    }

    pub fn state(&self) -> ClusterState {
        let state = ClusterState::of(self.catalog.index(), self.catalog.nodes().iter(), self.catalog.allocs().iter());
        let mut state = state.with_volumes(self.catalog.volumes().csi_volumes());
        state.mass_failure_nodes = self.held.clone();
        state
    }

    /// Reports an allocation's state, as its node would.
    pub fn report(&mut self, id: AllocId, client: ClientStatus, health: Health, client_description: &str) {
        let alloc = self.catalog.allocs().get(id).unwrap().clone();
        let node = self.catalog.nodes().get(alloc.node_id).unwrap().clone();
        let client_description = client_description.to_owned();
        let update = AllocUpdate { client_description, ..update(&alloc, client, health, self.now) };
        self.must(Command::UpdateAllocs {
            node_id: node.id,
            epoch: node.epoch,
            updates: vec![update],
            evals: Vec::new(),
        });
    }

    pub fn node_named(&self, name: &str) -> Arc<Node> {
        self.catalog.nodes().iter().find(|node| node.name == name).unwrap_or_else(|| panic!("no node {name}")).clone()
    }

    pub fn live(&self) -> Vec<Arc<Allocation>> {
        self.catalog.allocs().iter().filter(|alloc| alloc.is_live()).cloned().collect()
    }
}

pub fn update(alloc: &Allocation, client: ClientStatus, health: Health, now: Timestamp) -> AllocUpdate {
    let group = alloc.task_group().unwrap();
    let (phase, finished_at) = match client {
        ClientStatus::Pending => (TaskPhase::Pending, Timestamp::NEVER),
        ClientStatus::Running => (TaskPhase::Running, Timestamp::NEVER),
        _ => (TaskPhase::Dead, now),
    };
    let state = TaskState { phase, finished_at, started_at: alloc.created_at, ..TaskState::default() };
    let checks = group.all_services().flat_map(|service| service.checks.iter().map(|check| check.id(&service.name)));
    AllocUpdate {
        alloc_id: alloc.id,
        client,
        task_states: group.tasks.iter().map(|task| (task.name.clone(), state.clone())).collect(),
        checks: checks
            .map(|id| (id, CheckState { health, output: String::new(), changed_at: Timestamp::NEVER }))
            .collect(),
        ..fixtures::alloc_update()
    }
}

/// A node that can be registered. All nodes are alike except for id and name.
pub fn node(name: &str) -> Node {
    let number = name.bytes().fold(7u128, |bits, byte| bits.wrapping_mul(31).wrapping_add(u128::from(byte)));
    let healthy = DriverStatus { detected: true, healthy: true, description: String::new() };
    Node {
        id: NodeId::from_random(number),
        name: name.to_owned(),
        address: IpAddr::V4(Ipv4Addr::from(0x0a4d_0000 | (number as u32 & 0xffff))),
        attributes: BTreeMap::from([("kernel.name".to_owned(), "linux".to_owned())]),
        resources: NodeResources { cpu_mhz: 4000, memory_mb: 4096, disk_mb: 10_000 },
        drivers: BTreeMap::from([("exec".to_owned(), healthy)]),
        status: NodeStatus::Initializing,
        epoch: Epoch(0),
        version: "0.1.0".to_owned(),
        ..fixtures::node()
    }
}

/// Parses `web`, or `web@dev` for a job in another namespace.
pub fn id_of(job: &str) -> JobId {
    let (namespace, name) = model::namespace::split(job);
    JobId::new(namespace, name)
}

pub fn job(name: &str, groups: Vec<TaskGroup>) -> Job {
    let id = id_of(name);
    Job { groups, ..Job { id: id.clone(), ..Job::named(id.name()) } }
}

pub fn group(name: &str, count: u32) -> TaskGroup {
    TaskGroup { count, tasks: vec![task("main")], ..TaskGroup::named(name) }
}

pub fn task(name: &str) -> Task {
    let config = ExecConfig { command: "/bin/true".to_owned(), ..ExecConfig::default() };
    Task::named(name, TaskDriver::Exec(config))
}

pub fn add_port(group: &mut TaskGroup, label: &str, static_port: Option<u16>, to: Option<u16>) {
    let network = group.network.get_or_insert_with(|| Network::of(NetworkMode::Host, Vec::new()));
    network.ports.push(PortRequest { label: label.to_owned(), static_port, to, host_network: None });
}

pub fn checked_service(name: &str) -> Service {
    let second = Duration::from_secs(1);
    let check = Check::named("alive", CheckKind::Tcp, second, second);
    Service { checks: vec![check], ..Service::named(name, None) }
}
