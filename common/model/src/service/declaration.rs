//! Relates an instance to the service block of its allocation. Servers and the allocation's agent both need that.

use crate::job::environment::{References, Scope};
use crate::{Allocation, Instance, Node, Service, TaggedAddress};
use std::collections::BTreeMap;
use std::net::IpAddr;

impl Allocation {
    /// The service block from which the instance is derived.
    pub fn declared_service(&self, instance: &Instance) -> Option<&Service> {
        let matches = |service: &&Service| {
            service.name == instance.service_name()
                && self.backend_port(service, instance.address) == Some(instance.port)
        };
        self.task_group()?.all_services().find(matches)
    }

    /// The port of the service at an address; zero if it registers no port.
    pub fn backend_port(&self, service: &Service, address: IpAddr) -> Option<u16> {
        let Some(label) = &service.port_label else { return Some(0) };
        let port = self.port(label)?;
        Some(if self.address == Some(address) { port.to } else { port.host_port })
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
        let references = References::of(&Scope { node, alloc: self, task: None, address: self.address });
        let read =
            |text: &String| TaggedAddress::parse(&references.interpolate(text), instance.advertised_addr().port());
        service.tagged_addresses.iter().filter_map(|(name, text)| Some((name.clone(), read(text)?))).collect()
    }
}
