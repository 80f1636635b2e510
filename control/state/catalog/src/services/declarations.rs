//! What jobs declare about their services, as opposed to the instances that run.

use crate::Catalog;
use model::interpolation::has_references;
use model::{Allocation, Instance, Job, Service, TaggedAddress, TaskGroup, VipPort, namespace};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// The allocation and the service block that an instance comes from.
#[derive(Clone, Debug)]
pub struct Declaration<'a> {
    pub alloc: &'a Allocation,
    pub service: &'a Service,
}

impl Catalog {
    /// The service block behind an instance; `None` for an instance without an allocation.
    pub fn declaration(&self, instance: &Instance) -> Option<Declaration<'_>> {
        let alloc = self.allocs.get(instance.alloc_id)?;
        Some(Declaration { alloc, service: alloc.declared_service(instance)? })
    }

    /// The tagged addresses that the instance's service declares, without the default ones.
    pub fn tagged_addresses(&self, instance: &Instance) -> BTreeMap<String, TaggedAddress> {
        if let Some(service) = self.registrations.node_service(instance) {
            return service.tagged_addresses.clone();
        }
        if let Some(entry) =
            self.registrations.external_service(instance).and_then(|external| external.catalog_entry.as_ref())
        {
            return entry.tagged_addresses.clone();
        }
        let Some(Declaration { alloc, service }) = self.declaration(instance) else { return BTreeMap::new() };
        let Some(node) = self.nodes.get(instance.node_id) else { return BTreeMap::new() };
        alloc.tagged_addresses(node, service, instance)
    }
}

/// The ports of the job's services on their virtual addresses, by cluster-wide service name. Tags
/// and meta are used as written in the job, because there may be no instance yet.
pub(crate) fn vip_ports(job: &Job) -> BTreeMap<String, BTreeSet<VipPort>> {
    let mut ports: BTreeMap<String, BTreeSet<VipPort>> = BTreeMap::new();
    for group in &job.groups {
        for service in group.all_services().filter(|service| !has_references(&service.name)) {
            let accepts_udp =
                service.tags.iter().flat_map(|tag| tag.split_whitespace()).any(|word| word == "proto=udp");
            let port = group.vip_port(service, &service.meta).map(|port| VipPort { port, accepts_udp });
            let name = namespace::key(job.id.namespace(), &service.name).into_owned();
            ports.entry(name).or_default().extend(port);
        }
    }
    ports
}

/// The cluster-wide names of the job's services, except those that each allocation resolves for itself.
pub(super) fn service_keys(job: &Job) -> impl Iterator<Item = Cow<'_, str>> {
    let services = job.groups.iter().flat_map(TaskGroup::all_services).filter(|service| !has_references(&service.name));
    services.map(|service| namespace::key(job.id.namespace(), &service.name))
}
