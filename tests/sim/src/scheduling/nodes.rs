//! The simulated nodes: their resources, and their reports about allocations.

use super::World;
use super::jobs::is_broken;
use cluster_state::{Command, EvalTrigger};
use model::{
    AllocUpdate, Allocation, ClientStatus, DesiredStatus, Device, DeviceName, DriverStatus, Epoch, HostVolume,
    Inventory, JobId, Node, NodeId, NodeResources, NodeStatus, TaskPhase, TaskState, Timestamp,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

impl World {
    /// Reachable nodes start and stop allocations with a short delay; some tasks fail.
    pub(super) fn report(&mut self) {
        let nodes: Vec<Arc<Node>> =
            self.catalog.nodes().iter().filter(|node| node.status == NodeStatus::Ready).cloned().collect();
        for node in nodes {
            let live: Vec<Arc<Allocation>> =
                self.catalog.allocs().of_node(node.id).filter(|alloc| alloc.is_live()).cloned().collect();
            let updates: Vec<AllocUpdate> = live.iter().filter_map(|alloc| self.next_of(alloc)).collect();
            if updates.is_empty() {
                continue;
            }
            let jobs: BTreeSet<JobId> = live.iter().map(|alloc| alloc.job_id().clone()).collect();
            let evals = jobs.iter().map(|job| self.eval(job, EvalTrigger::AllocUpdate)).collect();
            let _ = self.apply(Command::UpdateAllocs { node_id: node.id, epoch: node.epoch, updates, evals });
        }
    }

    fn next_of(&mut self, alloc: &Allocation) -> Option<AllocUpdate> {
        let fails = self.trouble && self.chance(1);
        let client = match (alloc.desired, alloc.client) {
            (DesiredStatus::Stop, _) => ClientStatus::Complete,
            (_, ClientStatus::Running) if fails => ClientStatus::Failed,
            (_, ClientStatus::Running) if alloc.job.kind.is_batch() => ClientStatus::Complete,
            (_, ClientStatus::Pending) if is_broken(&alloc.job) => ClientStatus::Failed,
            (_, ClientStatus::Pending) => ClientStatus::Running,
            _ => return None,
        };
        self.chance(40).then(|| {
            let mut update = update(alloc, client, self.now);
            update.adjust_for_clock_skew(Some(alloc), self.now, self.wall);
            update
        })
    }
}

pub(super) fn node_id(number: u64) -> NodeId {
    NodeId::from_random(u128::from(number) + 1)
}

pub(super) fn gpu() -> DeviceName {
    DeviceName { vendor: "nvidia".to_owned(), kind: "gpu".to_owned(), model: "a".to_owned() }
}

pub(super) fn node(number: u64, epoch: u64) -> Node {
    let healthy = DriverStatus { detected: true, healthy: true, description: String::new() };
    let cards = Device { units: (0..2).map(|unit| format!("u{unit}")).collect(), attributes: BTreeMap::new() };
    let inventory = Inventory {
        cores: (0..4).collect(),
        devices: if number.is_multiple_of(2) { BTreeMap::from([(gpu(), cards)]) } else { BTreeMap::new() },
        volumes: BTreeMap::from([("data".to_owned(), HostVolume { path: "/srv".to_owned(), read_only: false })]),
        ..Inventory::default()
    };
    Node {
        id: node_id(number),
        name: format!("n{number}"),
        address: IpAddr::from([10, 0, 0, number as u8 + 1]),
        resources: NodeResources { cpu_mhz: 2000, memory_mb: 4000, disk_mb: 4000 },
        inventory,
        drivers: BTreeMap::from([("exec".to_owned(), healthy)]),
        status: NodeStatus::Initializing,
        epoch: Epoch(epoch),
        version: String::new(),
        ..fixtures::node()
    }
}

fn update(alloc: &Allocation, client: ClientStatus, now: Timestamp) -> AllocUpdate {
    let phase = match client {
        ClientStatus::Pending => TaskPhase::Pending,
        ClientStatus::Running => TaskPhase::Running,
        _ => TaskPhase::Dead,
    };
    let finished_at = if client.is_terminal() { now } else { Timestamp::NEVER };
    let state = TaskState { phase, finished_at, started_at: now, ..TaskState::default() };
    AllocUpdate {
        alloc_id: alloc.id,
        client,
        task_states: [("main".to_owned(), state)].into(),
        ..fixtures::alloc_update()
    }
}
