//! What one server does for a job of 2,000 allocations apart from Raft: planning it, and decoding
//! and applying the two commands. Three servers in one process need at least three times the latter.

use catalog::{Catalog, Change, Feed, Row};
use cluster_state::{BootstrapRecord, CatalogImage, CertificateAuthority, Command, Envelope, FEATURE_LEVEL};
use model::{ExecConfig, Index, Job, Node, Resources, Task, TaskDriver, TaskGroup, Timestamp};
use scheduler::{ClusterState, ClusterView};
use std::sync::Arc;
use std::time::{Duration, Instant};

const COUNT: u32 = 2000;

/// Time spent on a job, by activity.
#[derive(Clone, Copy, Default)]
pub struct Spent {
    pub planned: Duration,
    pub read: Duration,
    pub applied: Duration,
    pub notified: Duration,
}

impl Spent {
    /// Microseconds per placement for this many jobs.
    pub fn each(span: Duration, jobs: u32) -> f64 {
        span.as_secs_f64() * 1e6 / f64::from(jobs * COUNT)
    }
}

pub struct Replay {
    catalog: Catalog,
    state: ClusterState,
    feed: Feed,
}

impl Replay {
    pub fn on(nodes: Vec<Node>) -> Self {
        let authority = CertificateAuthority { certificate_der: Vec::new(), sealed_key: Vec::new() };
        let alloc_range = "10.64.0.0/11".parse().unwrap();
        let vip_range = "10.43.0.0/16".parse().unwrap();
        let founding = Some(BootstrapRecord { authority, alloc_range, vip_range });
        let index = Index(1);
        let feature_level = FEATURE_LEVEL;
        let nodes = nodes.into_iter().map(Arc::new).collect();
        let catalog = Catalog::from_image(CatalogImage {
            index,
            feature_level,
            bootstrap: founding,
            nodes,
            ..CatalogImage::default()
        });
        let state = ClusterState::of(index, catalog.nodes().iter(), []);
        Self { catalog, state, feed: Feed::new(8192) }
    }

    pub fn job(&mut self, number: u32, spent: &mut Spent) {
        let job = job(number);
        let eval = super::evaluation(job.id.name());
        self.apply(Command::RegisterJob { job: Box::new(job), eval: eval.clone(), enforce_index: None }, spent);
        let began = Instant::now();
        let view = ClusterView::new(&self.state, &[], Vec::new(), None);
        let mut plan = scheduler::plan(&view, &eval, self.catalog.jobs().get(&eval.job_id).map(AsRef::as_ref), NOW, 7);
        spent.planned += began.elapsed();
        assert_eq!(plan.placements.len(), COUNT as usize);
        plan.placements.iter_mut().for_each(|alloc| alloc.node_name.clear());
        self.apply(Command::ApplyPlan { plan: Box::new(plan), follow_up: None }, spent);
    }

    fn apply(&mut self, command: Command, spent: &mut Spent) {
        let bytes = wire::command::encode(&Envelope { proposed_at: NOW, feature_level: FEATURE_LEVEL, command });
        let began = Instant::now();
        let envelope = wire::command::decode(&bytes).unwrap();
        spent.read += began.elapsed();
        let before = self.catalog.clone();
        let began = Instant::now();
        let applied = self.catalog.apply(before.index().next(), &envelope).unwrap();
        drop(envelope);
        spent.applied += began.elapsed();
        assert_eq!(applied.dropped, []);
        let began = Instant::now();
        let batch = self.feed.record(&before, &self.catalog, bytes.len()).unwrap();
        drop(before);
        spent.notified += began.elapsed();
        let began = Instant::now();
        for change in &batch.changes {
            if let Change::Allocation(Row { before, after }) = change {
                self.state.change_alloc(before.as_ref(), after.as_ref());
            }
        }
        self.state.index = self.catalog.index();
        spent.planned += began.elapsed();
    }
}

const NOW: Timestamp = Timestamp(1_700_000_000_000_000_000);

fn job(number: u32) -> Job {
    let config = ExecConfig { command: "/bin/true".to_owned(), ..ExecConfig::default() };
    let resources = Resources { cpu_mhz: 1, memory_mb: 10, ..Resources::default() };
    let task = Task { resources, ..Task::named("t", TaskDriver::Exec(config)) };
    let group = TaskGroup { count: COUNT, disk_mb: 10, tasks: vec![task], ..TaskGroup::named("g") };
    Job { groups: vec![group], ..Job::named(&format!("replay-{number}")) }
}
