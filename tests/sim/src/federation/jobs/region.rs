//! One region: a catalog, its leader's duties, and a large node whose tasks start and stop at once.

use catalog::Catalog;
use cluster_state::{
    CatalogImage, CertificateAuthority, Command, Envelope, EvalStatus, EvalTrigger, Evaluation, FEATURE_LEVEL,
    JobRecord, ScalingEvent,
};
use model::{
    AllocId, AllocUpdate, Allocation, ClientStatus, DesiredStatus, DriverStatus, Epoch, EvalId, Index, Job, JobId,
    Node, NodeResources, NodeStatus, TaskPhase, TaskState, Timestamp,
};
use multiregion::{Decision, Peers};
use scheduler::{ClusterState, ClusterView, RegionalView};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

/// The key in a job's meta that names the region in which its tasks fail.
pub(super) const BROKEN: &str = "broken";
const EPOCH: Epoch = Epoch(1);

pub(super) struct Region {
    pub name: String,
    pub catalog: Catalog,
    pub peers: Peers,
    time: Timestamp,
    evals: u128,
}

impl Region {
    pub fn new(name: &str) -> Self {
        let catalog = Catalog::from_image(CatalogImage { feature_level: FEATURE_LEVEL, ..CatalogImage::default() });
        let time = Timestamp::from_secs(1_700_000_000);
        let mut region = Self { name: name.to_owned(), catalog, peers: Peers::default(), time, evals: 0 };
        let bootstrap = Command::Bootstrap {
            authority: CertificateAuthority { certificate_der: Vec::new(), sealed_key: Vec::new() },
            alloc_range: "10.64.0.0/11".parse().expect("a range"),
            vip_range: "10.43.0.0/16".parse().expect("a range"),
        };
        let ready =
            Command::SetNodeStatus { node_id: node().id, epoch: EPOCH, status: NodeStatus::Ready, evals: Vec::new() };
        for command in [bootstrap, Command::RegisterNode(Box::new(node())), ready] {
            region.apply(command).expect("a new cluster accepts its first node");
        }
        region
    }

    pub fn record(&self, id: &JobId) -> Option<&JobRecord> {
        self.catalog.jobs().record(id).map(AsRef::as_ref)
    }

    /// The job version of each running allocation.
    pub fn versions(&self, id: &JobId) -> Vec<u64> {
        self.running(id).map(|alloc| alloc.job.version).collect()
    }

    pub fn running(&self, id: &JobId) -> impl Iterator<Item = &Arc<Allocation>> {
        self.catalog.allocs().of_job(id).filter(|alloc| alloc.is_live() && alloc.desired == DesiredStatus::Run)
    }

    pub fn register(&mut self, job: &Job) -> Result<(), String> {
        let own = job.for_region(&self.name).ok_or("the job does not name the region")?;
        let eval = self.eval(&job.id);
        self.apply(Command::RegisterJob { job: Box::new(own), eval, enforce_index: None })
    }

    /// Does nothing where a user would be refused.
    pub fn scale(&mut self, id: &JobId, count: u32) -> Result<(), String> {
        if self.record(id).is_none_or(JobRecord::is_held) {
            return Ok(());
        }
        let event = ScalingEvent {
            group: "g".to_owned(),
            count: Some(count),
            previous_count: 0,
            message: String::new(),
            is_error: false,
            meta: String::new(),
            eval_id: None,
            at: Timestamp::NEVER,
            index: Index(0),
        };
        let eval = self.eval(id);
        self.apply(Command::ScaleJob { job_id: id.clone(), event, eval, enforce_index: None })
    }

    pub fn step(&mut self, now: Duration) -> Result<(), String> {
        self.time = self.time.plus(Duration::from_secs(1));
        let ids: Vec<JobId> = self.catalog.jobs().iter().map(|job| job.id.clone()).collect();
        for id in &ids {
            self.schedule(id)?;
            self.coordinate(id, now)?;
            self.run_tasks(id)?;
            self.watch_deployment(id)?;
            let held = self.record(id).filter(|stored| stored.is_held()).map(|stored| stored.newest().version);
            if held.is_some_and(|version| self.versions(id).contains(&version)) {
                return Err(format!("{id} runs in {} before its turn", self.name));
            }
        }
        Ok(())
    }

    fn coordinate(&mut self, id: &JobId, now: Duration) -> Result<(), String> {
        let decisions = self.record(id).map(|stored| multiregion::decide(&self.catalog, stored, &self.peers, now));
        for decision in decisions.unwrap_or_default() {
            let is_settled = self.catalog.deployments().latest(id).is_some_and(|latest| !latest.is_active());
            let kept = (is_settled && matches!(decision, Decision::SetTakeover(_))).then(|| self.own_allocs(id));
            let command = decision.into_command(self.eval(id));
            self.apply(command)?;
            self.schedule(id)?;
            if kept.is_some_and(|kept| !kept.is_subset(&self.own_allocs(id))) {
                return Err(format!("a takeover has replaced allocations of {id} in {}", self.name));
            }
        }
        Ok(())
    }

    fn own_allocs(&self, id: &JobId) -> BTreeSet<AllocId> {
        let is_own = |alloc: &&Arc<Allocation>| alloc.task_group().is_some_and(|group| alloc.slot < group.count);
        let count = self.catalog.jobs().get(id).map_or(0, |job| job.groups[0].count);
        self.running(id).filter(is_own).filter(|alloc| alloc.slot < count).map(|alloc| alloc.id).collect()
    }

    fn schedule(&mut self, id: &JobId) -> Result<(), String> {
        let pending = self.catalog.evals().of_job(id).filter(|eval| eval.status == EvalStatus::Pending);
        let (Some(eval), Some(stored)) = (pending.max_by_key(|eval| eval.created_at_index), self.record(id)) else {
            return Ok(());
        };
        let live = self.catalog.allocs().iter().filter(|alloc| alloc.is_live());
        let state = ClusterState::of(self.catalog.index(), self.catalog.nodes().iter(), live);
        let allocs = self.catalog.allocs().of_job(id).map(AsRef::as_ref).collect();
        let deployment = self.catalog.deployments().latest(id).map(AsRef::as_ref);
        let view = ClusterView::new(&state, &stored.versions, allocs, deployment);
        let view = ClusterView { regional: RegionalView::of(stored), ..view };
        let plan = scheduler::plan(&view, eval, Some(stored.newest().as_ref()), self.time, 0);
        self.apply(Command::ApplyPlan { plan: Box::new(plan), follow_up: None })
    }

    fn run_tasks(&mut self, id: &JobId) -> Result<(), String> {
        let update = |alloc: &Arc<Allocation>| {
            let (client, phase) = match (alloc.desired, alloc.client) {
                (DesiredStatus::Run, ClientStatus::Running) => return None,
                (DesiredStatus::Run, _) if alloc.job.meta.get(BROKEN) == Some(&self.name) => {
                    (ClientStatus::Failed, TaskPhase::Dead)
                }
                (DesiredStatus::Run, _) => (ClientStatus::Running, TaskPhase::Running),
                _ => (ClientStatus::Complete, TaskPhase::Dead),
            };
            Some(AllocUpdate {
                alloc_id: alloc.id,
                client,
                task_states: [("t".to_owned(), TaskState { phase, started_at: self.time, ..TaskState::default() })]
                    .into(),
                ..fixtures::alloc_update()
            })
        };
        let updates: Vec<_> =
            self.catalog.allocs().of_job(id).filter(|alloc| alloc.is_live()).filter_map(update).collect();
        if updates.is_empty() {
            return Ok(());
        }
        let evals = vec![self.eval(id)];
        self.apply(Command::UpdateAllocs { node_id: node().id, epoch: EPOCH, updates, evals })
    }

    fn watch_deployment(&mut self, id: &JobId) -> Result<(), String> {
        let Some(deployment) = self.catalog.deployments().latest(id).filter(|latest| latest.is_active()) else {
            return Ok(());
        };
        let allocs = self.catalog.allocs().of_job(id).map(AsRef::as_ref);
        let update =
            scheduler::watch_deployment(deployment, self.catalog.jobs().versions(id), allocs, |_| None, self.time);
        if update.changes_nothing() {
            return Ok(());
        }
        let eval = self.eval(id);
        self.apply(Command::UpdateDeployment { update, eval })
    }

    fn eval(&mut self, id: &JobId) -> Evaluation {
        self.evals += 1;
        Evaluation::pending(EvalId::from_random(self.evals), id.clone(), 50, EvalTrigger::JobRegister, self.time)
    }

    fn apply(&mut self, command: Command) -> Result<(), String> {
        let envelope = Envelope { proposed_at: self.time, feature_level: command.feature_level(), command };
        let applied = self.catalog.apply(self.catalog.index().next(), &envelope);
        match applied.map_err(|refusal| format!("{} refused a command: {refusal}", self.name))?.dropped.len() {
            0 => Ok(()),
            dropped => Err(format!("{} dropped {dropped} changes of a current plan", self.name)),
        }
    }
}

fn node() -> Node {
    let healthy = DriverStatus { detected: true, healthy: true, description: String::new() };
    Node {
        address: Ipv4Addr::new(10, 77, 0, 1).into(),
        resources: NodeResources { cpu_mhz: 1_000_000, memory_mb: 1_000_000, disk_mb: 1_000_000 },
        drivers: BTreeMap::from([("exec".to_owned(), healthy)]),
        status: NodeStatus::Initializing,
        epoch: EPOCH,
        ..fixtures::node()
    }
}
