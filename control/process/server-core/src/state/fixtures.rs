//! Catalog records for unit tests, including those of `http-api`.

use cluster_state::JobRecord;
use model::{
    AllocId, Allocation, ClientStatus, Eligibility, Epoch, EvalId, Index, Job, Node, NodeId, NodeResources, NodeStatus,
    Timestamp,
};
use std::collections::BTreeMap;
use std::sync::Arc;

pub fn node(number: u128) -> Node {
    Node {
        id: NodeId::from_random(number),
        name: format!("n{number}"),
        datacenter: "dc1".to_owned(),
        pool: "default".to_owned(),
        class: String::new(),
        address: [10, 0, 0, number as u8].into(),
        attributes: BTreeMap::new(),
        meta: BTreeMap::new(),
        resources: NodeResources { cpu_mhz: 4000, memory_mb: 4000, disk_mb: 4000 },
        inventory: Default::default(),
        drivers: BTreeMap::new(),
        status: NodeStatus::Ready,
        eligibility: Eligibility::Eligible,
        drain: None,
        last_drain: None,
        pressure: Default::default(),
        events: Vec::new(),
        epoch: Epoch(1),
        blocks: Vec::new(),
        version: model::VERSION.to_owned(),
        status_changed_at: Timestamp::NEVER,
        created_at_index: Index(1),
        modified_at_index: Index(1),
    }
}

/// A registered job. The newest version comes first.
pub fn job_record(versions: Vec<Arc<Job>>) -> JobRecord {
    JobRecord {
        recovery_hold: None,
        versions,
        purge: false,
        created_at_index: Index(1),
        modified_at_index: Index(1),
        job_modified_at_index: Index(1),
        last_launch: Timestamp::NEVER,
        scaling_events: Vec::new(),
        sources: BTreeMap::new(),
        tags: BTreeMap::new(),
        changes: Vec::new(),
        regional: Default::default(),
    }
}

/// A running allocation of the job's first group.
pub fn alloc(number: u128, job: &Arc<Job>, node: &Node) -> Allocation {
    let id = AllocId::from_random(number);
    let eval_id = EvalId::from_random(number);
    Allocation {
        node_name: node.name.clone(),
        client: ClientStatus::Running,
        created_at_index: Index(1),
        modified_at_index: Index(1),
        ..Allocation::pending(id, eval_id, node.id, Arc::clone(job), &job.groups[0].name, Timestamp::NEVER)
    }
}
