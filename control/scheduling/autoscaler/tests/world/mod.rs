//! Builds catalogs with autoscaled jobs, for tests and the benchmark.

use catalog::Catalog;
use cluster_state::{BootstrapRecord, CatalogImage, CertificateAuthority, JobRecord, features};
use model::{
    AllocId, Allocation, Autoscaling, ClientStatus, EvalId, ExecConfig, Index, Job, Network, NetworkMode, Node, NodeId,
    NodeStatus, PortRequest, Scaling, Service, Task, TaskDriver, TaskGroup, TaskPhase, TaskState, Timestamp,
};
use std::sync::Arc;

/// A job whose group and service have its name.
pub fn job(name: &str, count: u32, min: u32, auto: Autoscaling) -> Job {
    let auto = Some(Box::new(auto));
    let port = PortRequest { label: "http".to_owned(), static_port: None, to: None, host_network: None };
    let group = TaskGroup {
        count,
        scaling: Some(Scaling { min, max: 20, enabled: true, policy: "{}".to_owned(), keeps_count: true, auto }),
        network: Some(Network { mode: NetworkMode::Host, ports: vec![port], hostname: None, dns: None, cni: None }),
        services: vec![Service::named(name, Some("http"))],
        tasks: vec![Task::named("app", TaskDriver::Exec(ExecConfig::default()))],
        ..TaskGroup::named(name)
    };
    Job { groups: vec![group], ..Job::named(name) }
}

pub fn node_id(number: usize) -> NodeId {
    NodeId::from_random(number as u128 + 1)
}

/// A cluster in which all jobs run with their counts.
pub fn catalog(nodes: usize, jobs: impl IntoIterator<Item = Job>) -> Catalog {
    let mut image = CatalogImage { index: Index(1), feature_level: features::FEATURE_LEVEL, ..CatalogImage::default() };
    image.bootstrap = Some(BootstrapRecord {
        authority: CertificateAuthority { certificate_der: vec![1], sealed_key: vec![2] },
        alloc_range: "10.64.0.0/11".parse().expect("a range"),
        vip_range: "10.43.0.0/16".parse().expect("a range"),
    });
    for number in 0..nodes {
        let name = format!("n{number}");
        image.nodes.push(Arc::new(Node { id: node_id(number), name, status: NodeStatus::Ready, ..fixtures::node() }));
    }
    for job in jobs.into_iter().map(Arc::new) {
        let group = &job.groups[0];
        for slot in 0..group.count {
            let number = image.allocs.len();
            let id = AllocId::from_random(number as u128 + 1);
            let eval = EvalId::from_random(1);
            let pending =
                Allocation::pending(id, eval, node_id(number % nodes), job.clone(), &group.name, Timestamp(1));
            let running = TaskState { phase: TaskPhase::Running, ..TaskState::default() };
            let task_states = [("app".into(), running)].into_iter().collect();
            image.allocs.push(Arc::new(Allocation { slot, client: ClientStatus::Running, task_states, ..pending }));
        }
        image.jobs.push(record(job));
    }
    Catalog::from_image(image)
}

fn record(job: Arc<Job>) -> Arc<JobRecord> {
    Arc::new(JobRecord {
        recovery_hold: None,
        versions: vec![job],
        purge: false,
        created_at_index: Index(1),
        modified_at_index: Index(1),
        job_modified_at_index: Index(1),
        last_launch: Timestamp::NEVER,
        scaling_events: Vec::new(),
        sources: Default::default(),
        tags: Default::default(),
        changes: Vec::new(),
        regional: Default::default(),
    })
}
