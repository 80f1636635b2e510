//! Resolves what a `service` block leaves to each allocation: its name, addresses and ports. The servers and the
//! allocation's agent both need these values.

use crate::alloc::environment::{References, Scope};
use crate::alloc::{AllocatedPort, Allocation};
use crate::interpolation::{has_references, may_resolve_to};
use crate::node::Node;
use crate::service::AddressMode;
use crate::service::check::Check;
use crate::service::instance::{Advertised, Instance};
use crate::service::{Service, TaggedAddress};
use crate::validation;
use ordered::CollectMap;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

impl Allocation {
    /// The service block from which the instance is derived.
    pub fn declared_service(&self, instance: &Instance) -> Option<&Service> {
        let name = instance.service_name();
        if let Some(service) = self.services_at_port_of(instance).find(|service| service.name == name) {
            return Some(service);
        }
        self.services_at_port_of(instance).find(|service| may_resolve_to(&service.name, name))
    }

    fn services_at_port_of(&self, instance: &Instance) -> impl Iterator<Item = &Service> {
        let all = self.task_group().into_iter().flat_map(|group| group.all_services());
        all.filter(move |service| self.backend_port(service, instance.address) == Some(instance.port))
    }

    /// The port of the service at an address; zero if it registers no port.
    pub fn backend_port(&self, service: &Service, address: IpAddr) -> Option<u16> {
        let Some(label) = &service.port_label else { return Some(0) };
        let port = self.service_port(label)?;
        let own = self.container_at_port(label).map(|container| container.address).or(self.address);
        Some(if own == Some(address) { port.to } else { port.host_port })
    }

    /// The port that a service or a check names: one of the allocation's, or a port of the node by its number.
    pub fn service_port(&self, label: &str) -> Option<Cow<'_, AllocatedPort>> {
        self.port(label).map(Cow::Borrowed).or_else(|| {
            let number = self.task_group()?.unreserved_port(label)?;
            Some(Cow::Owned(AllocatedPort { label: label.to_owned(), host_port: number, to: number, address: None }))
        })
    }

    /// The ports that lead from the node to the allocation's own network. One that a service names only by its number has a
    /// port of the node reserved, but opens it only if a service or a check uses the node's address.
    pub fn published_ports(&self) -> Vec<AllocatedPort> {
        let mut inner = BTreeSet::new();
        let mut at_node = BTreeSet::new();
        for service in self.task_group().into_iter().flat_map(|group| group.all_services()) {
            let is_at_node = service.address_mode == AddressMode::Host || service.address.is_some();
            let of_checks = service.checks.iter().map(|check| {
                (
                    check.port_label.as_ref().or(service.port_label.as_ref()),
                    is_at_node || check.address_mode == AddressMode::Host,
                )
            });
            for (label, is_at_node) in of_checks.chain([(service.port_label.as_ref(), is_at_node)]) {
                if is_at_node { at_node.extend(label) } else { inner.extend(label) }
            }
        }
        let is_static = |label: &str| {
            let mut requests = self.task_group().into_iter().flat_map(|group| group.ports());
            requests.any(|request| request.label == label && request.static_port.is_some())
        };
        let is_private = |port: &AllocatedPort| {
            port.label == port.to.to_string()
                && inner.contains(&port.label)
                && !at_node.contains(&port.label)
                && !is_static(&port.label)
        };
        self.ports.iter().filter(|port| !is_private(port)).cloned().collect()
    }

    /// The values that the references in one of the allocation's service blocks have.
    pub fn service_references(&self, node: &Node, service: &Service) -> References {
        let mut tasks = self.task_group().into_iter().flat_map(|group| &group.tasks);
        let task = tasks.find(|task| task.services.contains(service));
        References::of(&Scope { node, alloc: self, task, address: self.address })
    }

    /// The service's name in this allocation. `None` if its references do not resolve to a name on this node.
    pub fn service_name<'a>(&self, node: &Node, service: &'a Service) -> Option<Cow<'a, str>> {
        if !has_references(&service.name) {
            return Some(Cow::Borrowed(&service.name));
        }
        let name = self.service_references(node, service).interpolate(&service.name);
        validation::is_host_name(&name).then_some(Cow::Owned(name))
    }

    /// Where the service asks to be advertised. `None` if its `address` does not resolve to one on this node.
    pub fn explicit_address(&self, node: &Node, service: &Service) -> Option<Advertised> {
        let written = service.address.as_ref()?;
        let text = self.address_references(node, service).interpolate(written);
        let port =
            service.port_label.as_ref().and_then(|label| self.service_port(label)).map_or(0, |port| port.host_port);
        match text.parse() {
            Ok(address) => Some(Advertised::Address(SocketAddr::new(address, port))),
            Err(_) if self.job.interpolates_fully && validation::is_host_name(&text) => {
                Some(Advertised::Host { name: text.into(), port })
            }
            Err(_) => None,
        }
    }

    /// The tagged addresses that the service declares, except those that do not resolve to an address on this node.
    pub fn tagged_addresses(
        &self,
        node: &Node,
        service: &Service,
        instance: &Instance,
    ) -> BTreeMap<String, TaggedAddress> {
        if service.tagged_addresses.is_empty() {
            return BTreeMap::new();
        }
        let references = self.service_references(node, service);
        let read = |(name, text): (&String, &String)| {
            let address = TaggedAddress::parse(&references.interpolate(text), instance.advertised_addr().port())?;
            Some((references.interpolate(name), address))
        };
        service.tagged_addresses.iter().filter_map(read).collect_map()
    }

    /// Older servers resolve `address` without the variables of the service's task.
    fn address_references(&self, node: &Node, service: &Service) -> References {
        if self.job.interpolates_fully {
            self.service_references(node, service)
        } else {
            References::of(&Scope { node, alloc: self, task: None, address: self.address })
        }
    }

    /// The port at which the service mesh exposes this check.
    pub fn exposed_port(&self, service: &Service, check: &Check) -> Option<u16> {
        let mut exposed = self.task_group()?.exposed_checks();
        exposed.find(|(of, known, _)| *known == check && *of == service).map(|(_, _, port)| port)
    }

    /// The port at which the mesh accepts connections to the service.
    pub fn connect_port(&self, service: &Service) -> Option<u16> {
        let found = self.task_group()?.connect_services().find(|(known, ..)| *known == service);
        let (_, connect, port) = found?;
        connect.port_label.as_ref().map_or(Some(port), |label| Some(self.port(label)?.to))
    }

    /// The port at which the mesh proxy accepts connections for the service. `None` if it has no address to forward
    /// them to.
    pub fn inbound_port(&self, service: &Service) -> Option<u16> {
        let of_sidecar = self.connect_port(service).filter(|_| self.local_service_addr(service).is_some());
        of_sidecar.or_else(|| self.task_group()?.terminating_port(service))
    }

    /// Where the service listens for the mesh. `None`: it only has upstreams.
    pub fn local_service_addr(&self, service: &Service) -> Option<SocketAddr> {
        let connect = service.connect.as_ref()?;
        let own = || Some(self.port(service.port_label.as_ref()?)?.to);
        let address = connect.local_address.unwrap_or(Ipv4Addr::LOCALHOST.into());
        Some(SocketAddr::new(address, connect.local_port.or_else(own)?))
    }

    /// The service's meta as written in the job. Canaries may have their own.
    pub fn meta_of<'a>(&self, service: &'a Service) -> &'a BTreeMap<String, String> {
        if self.is_canary() && !service.canary_meta.is_empty() { &service.canary_meta } else { &service.meta }
    }

    /// The service's tags as they are written for this allocation.
    pub fn tags_of<'a>(&self, service: &'a Service) -> &'a [String] {
        service.canary_tags.as_ref().filter(|_| self.is_canary()).unwrap_or(&service.tags)
    }
}
