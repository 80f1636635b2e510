//! Access restrictions on the ports of services. Intentions may apply to every connection, not only to those through
//! the service mesh (`mesh.intentions = "enforce"`), and `mesh.allow` names clients.

use crate::alloc::Allocation;
use crate::ids::AllocId;
use crate::job::{NetworkMode, TaskGroup};
use crate::namespace::key;
use crate::service::validation::requested_vip_port;
use crate::service::{EVERY_PORT, Service, balancing};
use ipnet::IpNet;
use std::net::IpAddr;

/// An allocation with an address of its own, reduced to what is needed to enforce intentions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoutedAlloc {
    pub id: AllocId,
    pub address: IpAddr,
    /// The [`key()`]s of all its services, sorted.
    pub services: Vec<String>,
    pub guarded: Vec<GuardedPort>,
}

/// A port that accepts only clients that an intention allows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GuardedPort {
    /// [`EVERY_PORT`] stands for all ports.
    pub port: u16,
    /// A [`key()`].
    pub service: String,
}

/// The access restrictions on a service's port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortGuard {
    pub at: GuardedPort,
    /// Intentions apply to all connections.
    pub is_enforced: bool,
    /// The only clients that may use the port from outside the overlay; empty for all.
    pub allow: Vec<IpNet>,
}

impl Allocation {
    /// `None` for allocations without services or an address of their own, and for ended ones.
    pub fn routed(&self) -> Option<RoutedAlloc> {
        let group = self.task_group().filter(|group| self.is_live() && group.network_mode() == NetworkMode::Bridge)?;
        let name = |service: &Service| key(self.job_id().namespace(), &service.name).into_owned();
        let mut services: Vec<String> = group.all_services().map(name).collect();
        services.sort_unstable();
        services.dedup();
        let guarded = group.all_services().filter(|service| service.is_guarded());
        let guarded = guarded
            .filter_map(|service| Some(GuardedPort { port: self.guarded_port(service)?, service: name(service) }));
        let guarded = guarded.collect();
        (!services.is_empty()).then_some(RoutedAlloc { id: self.id, address: self.address?, services, guarded })
    }

    /// The access restrictions of the allocation's services, for its own node: routing data has them only while
    /// instances are registered. A `mesh.allow` that refers to node attributes is resolved by the servers only.
    pub fn port_guards(&self) -> Vec<PortGuard> {
        let services = self.task_group().into_iter().flat_map(TaskGroup::all_services);
        let guards = services.filter_map(|service| {
            let name = key(self.job_id().namespace(), &service.name).into_owned();
            let at = GuardedPort { port: self.guarded_port(service)?, service: name };
            let allow = balancing::allowed_clients(self.meta_of(service));
            Some(PortGuard { at, is_enforced: service.is_guarded(), allow })
        });
        guards.filter(|guard| guard.is_enforced || !guard.allow.is_empty()).collect()
    }

    fn guarded_port(&self, service: &Service) -> Option<u16> {
        let port = self.port(service.port_label.as_ref()?)?.to;
        let serves_all = |meta| requested_vip_port(meta) == Ok(Some(EVERY_PORT));
        Some(if [&service.meta, &service.canary_meta].into_iter().any(serves_all) { EVERY_PORT } else { port })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alloc::AllocatedPort;
    use crate::ids::{EvalId, NodeId};
    use crate::job::Job;
    use crate::time::Timestamp;
    use std::sync::Arc;

    #[test]
    fn port_guards_are_known_without_instances() {
        let meta = |pairs: &[(&str, &str)]| pairs.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
        let service = |name, pairs| Service { meta: meta(pairs), ..Service::named(name, Some("http")) };
        let services = vec![
            service("open", &[]),
            service(
                "office",
                &[("mesh.allow", "192.0.2.0/24"), ("mesh.affinity", "${meta.affinity}"), ("vip_port", "any")],
            ),
            service("db", &[("mesh.intentions", "enforce")]),
        ];
        let group = TaskGroup { services, ..TaskGroup::named("web") };
        let job = Arc::new(Job { groups: vec![group], ..Job::named("shop") });
        let id = AllocId::from_random(1);
        let eval = EvalId::from_random(1);
        let node = NodeId::from_random(1);
        let ports = vec![AllocatedPort { label: "http".to_owned(), host_port: 20_001, to: 8080, address: None }];
        let alloc = Allocation { ports, ..Allocation::pending(id, eval, node, job, "web", Timestamp::from_secs(1)) };
        let guard = |port, service: &str, is_enforced, allow: &[&str]| PortGuard {
            at: GuardedPort { port, service: service.to_owned() },
            is_enforced,
            allow: allow.iter().map(|range| range.parse().expect("a range")).collect(),
        };
        let expected = [guard(EVERY_PORT, "office", false, &["192.0.2.0/24"]), guard(8080, "db", true, &[])];
        assert_eq!(alloc.port_guards(), expected);
    }
}
