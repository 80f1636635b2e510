//! Access restrictions on the ports of services. Intentions may apply to every connection, not only to those through
//! the service mesh (`mesh.intentions = "enforce"`), and `mesh.allow` names clients.

use crate::alloc::{Allocation, ClientStatus};
use crate::ids::{AllocId, NodeId};
use crate::job::NetworkMode;
use crate::namespace::key;
use crate::service::{EVERY_PORT, Service, balancing};
use ipnet::IpNet;
use std::net::{IpAddr, Ipv4Addr};

/// An allocation or a container with an address of its own, reduced to what is needed to enforce intentions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoutedAlloc {
    /// For a container, its [`Allocation::network_id`].
    pub id: AllocId,
    /// Unspecified for tasks in their node's network, which only announce ports.
    pub address: IpAddr,
    /// The [`key()`]s of all its services, sorted.
    pub services: Vec<String>,
    pub guarded: Vec<GuardedPort>,
    /// Empty if it is not known.
    pub namespace: String,
    /// See [`Allocation::open_ports`].
    pub open_ports: Vec<u16>,
    /// The servers have given it up, so another allocation may have its address by now.
    pub is_lost: bool,
    pub announced_ports: Vec<AnnouncedPort>,
}

/// Where a service will listen. Its instance is listed only after its task has started, which is too late to refuse callers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnnouncedPort {
    /// A [`key()`].
    pub service: String,
    pub port: u16,
    pub node_id: NodeId,
    /// At the node's own address.
    pub host_port: Option<u16>,
    pub is_static: bool,
}

/// A port that accepts only clients that an intention allows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GuardedPort {
    /// [`EVERY_PORT`] stands for all ports.
    pub port: u16,
    /// A [`key()`].
    pub service: String,
    /// See [`Service::only_protocol`].
    pub only_protocol: Option<u8>,
}

/// In a service's `meta`: `tcp` or `udp`. Compose sets it for a published port.
pub const ONLY_PROTOCOL_KEY: &str = "meshctl_only_protocol";
pub const IPPROTO_TCP: u8 = 6;
pub const IPPROTO_UDP: u8 = 17;

impl Service {
    /// The number of the only protocol that this service opens its port for. About the other one, the allocation's service
    /// with all ports decides.
    pub fn only_protocol(&self) -> Option<u8> {
        match self.meta.get(ONLY_PROTOCOL_KEY)?.as_str() {
            "tcp" => Some(IPPROTO_TCP),
            "udp" => Some(IPPROTO_UDP),
            _ => None,
        }
    }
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
    /// One for each of its overlay addresses.
    pub fn routed(&self) -> Vec<RoutedAlloc> {
        let Some(group) = self.task_group() else { return Vec::new() };
        let name = |service: &Service| key(self.job_id().namespace(), &service.name).into_owned();
        let mut services: Vec<String> = group.all_services().map(name).collect();
        services.sort_unstable();
        services.dedup();

        let mut networks = Vec::new();
        if group.network_mode() == NetworkMode::Bridge {
            networks.extend(self.address.map(|address| (self.id, address, None)));
        }
        for container in self.attached_containers() {
            let task = container.task.name.as_str();
            networks.push((self.network_id(task), container.address, Some(task)));
        }
        let mut routed = Vec::new();
        for (id, address, container) in networks {
            let guarded = self.services_in(container).filter(|service| service.is_guarded());
            let guarded = guarded.filter_map(|service| self.guarded_port(service));
            routed.push(RoutedAlloc {
                id,
                address,
                services: services.clone(),
                guarded: guarded.collect(),
                namespace: self.job_id().namespace().to_owned(),
                open_ports: self.open_ports(container),
                is_lost: self.client == ClientStatus::Lost,
                announced_ports: self.announced_ports(container),
            });
        }
        routed
    }

    /// Announces the ports of the services whose tasks are in their node's network, if there are any.
    pub fn routed_in_node(&self) -> Option<RoutedAlloc> {
        self.task_group().filter(|group| group.network_mode() == NetworkMode::Host)?;
        let mut announced_ports = Vec::new();
        for service in self.services_in(None) {
            let port = service.port_label.as_ref().and_then(|label| self.port(label));
            announced_ports.extend(port.filter(|port| port.address.is_none()).map(|port| AnnouncedPort {
                service: key(self.job_id().namespace(), &service.name).into_owned(),
                port: port.host_port,
                node_id: self.node_id,
                host_port: Some(port.host_port),
                is_static: self.has_static_port(service),
            }));
        }
        (!announced_ports.is_empty()).then(|| RoutedAlloc {
            id: self.id,
            address: Ipv4Addr::UNSPECIFIED.into(),
            services: Vec::new(),
            guarded: Vec::new(),
            namespace: self.job_id().namespace().to_owned(),
            open_ports: Vec::new(),
            is_lost: false,
            announced_ports,
        })
    }

    fn announced_ports(&self, container: Option<&str>) -> Vec<AnnouncedPort> {
        let published = self.published_ports();
        let mut ports = Vec::new();
        for service in self.services_in(container) {
            let Some(port) = service.port_label.as_ref().and_then(|label| self.service_port(label)) else { continue };
            let at_node = published.iter().find(|one| one.label == port.label && one.address.is_none());
            ports.push(AnnouncedPort {
                service: key(self.job_id().namespace(), &service.name).into_owned(),
                port: port.to,
                node_id: self.node_id,
                host_port: at_node.map(|one| one.host_port),
                is_static: self.has_static_port(service),
            });
        }
        ports
    }

    /// The ports of a container, or with `None` of the group's own network, to which a host port leads and that are no service's.
    /// Every machine can reach those, so no namespace is kept from them.
    pub fn open_ports(&self, container: Option<&str>) -> Vec<u16> {
        let Some(group) = self.task_group() else { return Vec::new() };
        let of_services: Vec<u16> = self
            .services_in(container)
            .filter_map(|service| Some(self.service_port(service.port_label.as_ref()?)?.to))
            .collect();
        let mut ports = self.published_ports();
        ports.retain(|port| group.container_at_port(&port.label).map(|task| task.name.as_str()) == container);
        ports.into_iter().map(|port| port.to).filter(|port| !of_services.contains(port)).collect()
    }

    /// Whether the job has chosen the number of the node's port that leads to the service.
    pub fn has_static_port(&self, service: &Service) -> bool {
        let mut requests = self.task_group().into_iter().flat_map(|group| group.ports());
        requests.any(|request| Some(&request.label) == service.port_label.as_ref() && request.static_port.is_some())
    }

    /// The access restrictions of [`Self::services_in`] a network, for its own node: routing data has them only while
    /// instances are registered. A `mesh.allow` that refers to node attributes is resolved by the servers only.
    pub fn port_guards(&self, container: Option<&str>) -> Vec<PortGuard> {
        let guards = self.services_in(container).filter_map(|service| {
            let at = self.guarded_port(service)?;
            let allow = balancing::allowed_clients(self.meta_of(service));
            Some(PortGuard { at, is_enforced: service.is_guarded(), allow })
        });
        guards.filter(|guard| guard.is_enforced || !guard.allow.is_empty()).collect()
    }

    fn guarded_port(&self, service: &Service) -> Option<GuardedPort> {
        let port = self.port(service.port_label.as_ref()?)?.to;
        Some(GuardedPort {
            port: if service.has_every_port() { EVERY_PORT } else { port },
            service: key(self.job_id().namespace(), &service.name).into_owned(),
            only_protocol: service.only_protocol(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alloc::AllocatedPort;
    use crate::ids::EvalId;
    use crate::job::{Job, TaskGroup};
    use crate::time::Timestamp;
    use std::sync::Arc;

    #[test]
    fn a_port_that_a_service_names_by_number_is_published_only_for_the_nodes_address() {
        let at_node =
            Service { address_mode: crate::service::AddressMode::Host, ..Service::named("old", Some("9000")) };
        let services = vec![Service::named("db", Some("5432")), Service::named("web", Some("http")), at_node];
        let group = TaskGroup { services, ..TaskGroup::named("web") };
        let job = Arc::new(Job { groups: vec![group], ..Job::named("shop") });
        let ports = [("5432", 5432), ("http", 80), ("9000", 9000)].map(|(label, to)| AllocatedPort {
            label: label.to_owned(),
            host_port: 20_000 + to,
            to,
            address: None,
        });
        let pending = Allocation::pending(
            AllocId::from_random(1),
            EvalId::from_random(1),
            NodeId::from_random(1),
            job,
            "web",
            Timestamp::from_secs(1),
        );
        let alloc = Allocation { ports: ports.to_vec(), ..pending };
        assert_eq!(alloc.published_ports(), ports[1..]);
    }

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
            at: GuardedPort { port, service: service.to_owned(), only_protocol: None },
            is_enforced,
            allow: allow.iter().map(|range| range.parse().expect("a range")).collect(),
        };
        let expected = [guard(EVERY_PORT, "office", false, &["192.0.2.0/24"]), guard(8080, "db", true, &[])];
        assert_eq!(alloc.port_guards(None), expected);
    }
}
