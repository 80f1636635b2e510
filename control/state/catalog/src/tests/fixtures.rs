//! Test commands and records, and a log that counts its own indices.

use crate::Catalog;
use crate::features;
use cluster_state::{
    Applied, CertificateAuthority, Command, Envelope, EvalTrigger, Evaluation, FEATURE_LEVEL, Refusal,
};
use model::{
    AllocId, AllocUpdate, Allocation, Check, CheckKind, CheckState, ClientStatus, DriverStatus, Epoch, EvalId,
    ExecConfig, Health, Index, Job, JobId, Network, NetworkMode, Node, NodeId, NodeResources, NodeStatus, PortRequest,
    Resources, Service, Task, TaskDriver, TaskGroup, TaskPhase, TaskState, Timestamp,
};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// A catalog with the log that leads to it.
#[derive(Clone, Debug)]
pub(super) struct Log {
    pub(super) state: Catalog,
    pub(super) now: u64,
    evals: u128,
}

impl Default for Log {
    fn default() -> Self {
        let state = Catalog { feature_level: FEATURE_LEVEL, ..Catalog::default() };
        Self { state, now: 10, evals: 1 << 64 }
    }
}

impl Log {
    pub(super) fn ready() -> Self {
        let mut log = Self::default();
        log.must(bootstrap("10.64.0.0/11", "10.43.0.0/16"));
        log
    }

    /// As a log is before its first server has raised the feature level.
    pub(super) fn at_initial_level(mut self) -> Self {
        self.state.feature_level = features::INITIAL;
        self
    }

    pub(super) fn raise_level(&mut self) {
        self.must(Command::SetFeatureLevel { level: features::FIRST_RELEASE });
    }

    pub(super) fn apply(&mut self, command: Command) -> Result<Applied, Refusal> {
        self.state.apply(Index(self.state.index().0 + 1), &at(self.now, command))
    }

    #[track_caller]
    pub(super) fn must(&mut self, command: Command) -> Applied {
        self.apply(command).unwrap()
    }

    /// Applies a command that must be refused and change nothing. Returns the refusal.
    #[track_caller]
    pub(super) fn refused(&mut self, command: Command) -> Refusal {
        let mut before = self.state.image();
        let refusal = self.apply(command).unwrap_err();
        before.index = self.state.index();
        assert_eq!(self.state.image(), before);
        refusal
    }

    pub(super) fn new_eval(&mut self, job: &str) -> Evaluation {
        self.evals += 1;
        eval(self.evals, job)
    }

    pub(super) fn register(&mut self, job: Job) {
        let eval = self.new_eval(&job.id.to_string());
        self.must(Command::RegisterJob { job: Box::new(job), eval, enforce_index: None });
    }

    pub(super) fn deregister(&mut self, job: &str, purge: bool) {
        let eval = self.new_eval(job);
        self.must(Command::DeregisterJob { job_id: job_id(job), purge, eval });
    }

    pub(super) fn placement(&self, job: &str, slot: u32, id: AllocId) -> Allocation {
        let job = self.state.jobs().get(&job_id(job)).unwrap().clone();
        let eval_id = EvalId::from_random(0);
        Allocation {
            node_name: "n1".to_owned(),
            slot,
            ..Allocation::pending(id, eval_id, node_id(1), job, "main", Timestamp::NEVER)
        }
    }

    /// A healthy report, except for the status `client`.
    pub(super) fn update_of(&self, id: AllocId, client: ClientStatus) -> AllocUpdate {
        let alloc = self.state.allocs().get(id).unwrap();
        let phase = if client == ClientStatus::Running { TaskPhase::Running } else { TaskPhase::Dead };
        let passing = CheckState { health: Health::Passing, output: String::new(), changed_at: Timestamp::NEVER };
        AllocUpdate {
            alloc_id: id,
            client,
            client_description: String::new(),
            task_states: [("main".to_owned(), TaskState { phase, ..TaskState::default() })].into(),
            address: Some(IpAddr::from([10, 64, 0, 5])),
            checks: [(format!("{}/alive", alloc.job_id().name()), passing)].into(),
        }
    }
}

pub(super) fn at(now: u64, command: Command) -> Envelope {
    Envelope { proposed_at: Timestamp::from_secs(now), feature_level: features::INITIAL, command }
}

/// Parses `web`, or `web@dev` for a job in another namespace.
pub(super) fn job_id(text: &str) -> JobId {
    let (namespace, name) = model::namespace::split(text);
    JobId::new(namespace, name)
}

pub(super) fn node_id(n: u128) -> NodeId {
    NodeId::from_random(n)
}

pub(super) fn alloc_id(n: u128) -> AllocId {
    AllocId::from_random(n)
}

pub(super) fn bootstrap(alloc_range: &str, vip_range: &str) -> Command {
    Command::Bootstrap {
        authority: CertificateAuthority { certificate_der: vec![1], sealed_key: vec![2] },
        alloc_range: alloc_range.parse().unwrap(),
        vip_range: vip_range.parse().unwrap(),
    }
}

pub(super) fn status(node: u128, epoch: u64, status: NodeStatus) -> Command {
    Command::SetNodeStatus { node_id: node_id(node), epoch: Epoch(epoch), status, evals: Vec::new() }
}

pub(super) fn eval(n: u128, job: &str) -> Evaluation {
    Evaluation::pending(EvalId::from_random(n), job_id(job), 50, EvalTrigger::JobRegister, Timestamp::NEVER)
}

pub(super) fn node(n: u128, name: &str) -> Node {
    Node {
        id: node_id(n),
        name: name.to_owned(),
        address: IpAddr::from([10, 77, 0, 10 + n as u8]),
        resources: NodeResources { cpu_mhz: 4000, memory_mb: 8000, disk_mb: 8000 },
        drivers: BTreeMap::from([(
            "exec".to_owned(),
            DriverStatus { detected: true, healthy: true, description: String::new() },
        )]),
        status: NodeStatus::Initializing,
        version: "0.1.0".to_owned(),
        ..fixtures::node()
    }
}

/// A job with a group `main`, a task `main`, and a service with a check that has the job's name.
pub(super) fn job(name: &str, count: u32) -> Job {
    let second = Duration::from_secs(1);
    let check = Check::named("alive", CheckKind::Tcp, second, second);
    let service = Service { checks: vec![check], ..Service::named(name, Some("http")) };
    let port = PortRequest { label: "http".to_owned(), static_port: None, to: Some(8080), host_network: None };
    let group = TaskGroup {
        count,
        network: Some(Network::of(NetworkMode::Bridge, vec![port])),
        services: vec![service],
        tasks: vec![task()],
        disk_mb: 10,
        ..TaskGroup::named("main")
    };
    Job { groups: vec![group], ..Job::named(name) }
}

fn task() -> Task {
    let config = ExecConfig { command: "/bin/true".to_owned(), ..ExecConfig::default() };
    let resources = Resources { cpu_mhz: 200, memory_mb: 64, ..Resources::default() };
    Task { resources, ..Task::named("main", TaskDriver::Exec(config)) }
}
