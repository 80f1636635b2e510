//! What this node's tasks, checks and registered services say about its instances.

use crate::Sources;
use agent_allocs::Allocs;
use agent_core::cluster::AllocReports;
use avoidance::{Cause, InstanceKey, LocalHealth};
use model::{
    AddressMode, AllocUpdate, Allocation, Health, NetworkMode, Node, RegistrationSet, Service, TaskPhase, namespace,
};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Minimum time between two listings, each of which copies all allocations.
const LISTING_INTERVAL_MIN: Duration = Duration::from_millis(250);

pub struct HealthSource {
    reports: watch::Receiver<AllocReports>,
    registered: watch::Receiver<RegistrationSet>,
    definitions: watch::Receiver<Vec<Definition>>,
}

/// What one instance depends on.
#[derive(PartialEq)]
struct Definition {
    key: InstanceKey,
    tasks: Vec<String>,
    checks: Vec<String>,
}

impl HealthSource {
    pub async fn start(sources: &Sources, tasks: &mut JoinSet<()>) -> Self {
        let allocs = sources.allocs.clone();
        let node = sources.node.clone();
        let (publisher, definitions) = watch::channel(list(&allocs, &node).await);
        let mut reports = allocs.reports();
        tasks.spawn(async move {
            while reports.changed().await.is_ok() {
                let listed = list(&allocs, &node).await;
                if *publisher.borrow() != listed {
                    publisher.send_replace(listed);
                }
                tokio::time::sleep(LISTING_INTERVAL_MIN).await;
            }
        });
        Self { reports: sources.allocs.reports(), registered: sources.registered.clone(), definitions }
    }

    pub fn has_allocs(&self) -> bool {
        !self.reports.borrow().is_empty()
    }

    pub async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.reports.changed() => {}
            Ok(()) = self.registered.changed() => {}
            Ok(()) = self.definitions.changed() => {}
            else => std::future::pending().await,
        }
    }

    pub fn current(&mut self) -> LocalHealth {
        let reports = Arc::clone(&self.reports.borrow_and_update());
        let registered = self.registered.borrow_and_update().clone();
        let is_node_critical = registered.checks.iter().any(|check| check.health == Health::Critical);
        let mut health = LocalHealth::default();
        health
            .present
            .extend(reports.values().filter(|report| !report.client.is_terminal()).map(|report| report.alloc_id));
        for definition in self.definitions.borrow_and_update().iter() {
            let report = reports.get(&definition.key.alloc);
            let failure = report.and_then(|report| definition.failure(report));
            if let Some(cause) = failure.or(is_node_critical.then_some(Cause::CheckFailed)) {
                health.failing.insert(definition.key.clone(), cause);
            } else if report.is_some_and(|report| definition.is_covered_by(report)) {
                health.passing.insert(definition.key.clone());
            }
        }

        for service in registered.services.values() {
            let alloc = service.instance_id();
            health.present.insert(alloc);
            let key = InstanceKey { service: service.service.clone(), alloc, port: service.port };
            if is_node_critical || service.health() == Health::Critical {
                health.failing.insert(key, Cause::CheckFailed);
            } else {
                health.passing.insert(key);
            }
        }
        health
    }
}

impl Definition {
    /// What the report lacks is no failure, because the definition may be of another version.
    fn failure(&self, report: &AllocUpdate) -> Option<Cause> {
        let mut tasks = self.tasks.iter().filter_map(|name| report.task_states.get(name));
        if tasks.clone().any(|task| task.phase != TaskPhase::Running || task.leaving) {
            let has_running = tasks.any(|task| task.phase == TaskPhase::Running);
            return Some(if has_running { Cause::Restarting } else { Cause::Stopped });
        }
        let mut checks = self.checks.iter().filter_map(|id| report.checks.get(id));
        checks.any(|check| check.health == Health::Critical).then_some(Cause::CheckFailed)
    }

    /// Whether the report has a state for each of its tasks, and a result for each of its checks.
    fn is_covered_by(&self, report: &AllocUpdate) -> bool {
        self.tasks.iter().all(|name| report.task_states.get(name).is_some())
            && self.checks.iter().all(|id| report.checks.get(id).is_some())
    }

    /// One for each port at which the servers may list the service.
    fn of(alloc: &Allocation, node: &Node, service: &Service, tasks: Vec<String>) -> Vec<Self> {
        let Some((group, name)) = alloc.task_group().zip(alloc.service_name(node, service)) else { return Vec::new() };
        let port = service.port_label.as_ref().and_then(|label| alloc.service_port(label));
        let ports = match (port, group.network_mode()) {
            (None, _) => vec![0],
            (Some(port), NetworkMode::Bridge) => vec![port.to],
            (Some(port), NetworkMode::Cni) if service.address_mode == AddressMode::Alloc => vec![port.to],
            // That depends on whether the container is attached to the overlay.
            (Some(port), _) if group.serves_in_overlay(service) => vec![port.to, port.host_port],
            (Some(port), _) => vec![port.host_port],
        };
        let name = namespace::key(alloc.job_id().namespace(), &name).into_owned();
        let checks: Vec<String> = service.checks.iter().map(|check| check.id(&service.name)).collect();
        let key = |port| InstanceKey { service: name.clone(), alloc: alloc.id, port };
        ports.into_iter().map(|port| Self { key: key(port), tasks: tasks.clone(), checks: checks.clone() }).collect()
    }
}

async fn list(allocs: &Allocs, node: &watch::Receiver<Arc<Node>>) -> Vec<Definition> {
    let listed = allocs.list().await;
    let node = Arc::clone(&node.borrow());
    let mut definitions = Vec::new();
    for alloc in listed.iter().filter(|one| !one.report.client.is_terminal()).map(|one| &one.alloc) {
        let Some(group) = alloc.task_group() else { continue };
        let backing = group.tasks.iter().filter(|task| task.backs_group_services()).map(|task| task.name.clone());
        for service in &group.services {
            definitions.extend(Definition::of(alloc, &node, service, backing.clone().collect()));
        }
        for task in &group.tasks {
            for service in &task.services {
                definitions.extend(Definition::of(alloc, &node, service, vec![task.name.clone()]));
            }
        }
    }
    definitions
}
