//! The instance names of a service that is scaled to zero. They lead to its virtual address, where a connection wakes it.

use crate::name::ServiceLookup;
use crate::zone::Zone;
use model::{AllocId, Health, Index, Instance, InstanceNetwork, JobId, NodeId, RoutedService, Steering};

impl Zone {
    /// An instance for each port of the virtual address, if the service's job declares what the lookup asks for.
    pub(crate) fn standby_instances(&self, service: &RoutedService, lookup: &ServiceLookup) -> Vec<Instance> {
        let Some(standby) = service.standby().filter(|_| self.has_vips) else { return Vec::new() };
        if lookup.tag.as_ref().is_some_and(|tag| !standby.tags.iter().any(|own| own.eq_ignore_ascii_case(tag))) {
            return Vec::new();
        }
        let at_port = |port: u16| Instance {
            service: service.name.clone(),
            job_id: JobId::in_default(""),
            alloc_id: AllocId::from_random(0),
            node_id: NodeId::from_random(0),
            node_name: String::new(),
            datacenter: self.datacenter.clone(),
            address: service.vip,
            port,
            vip_port: Some(port),
            tags: Vec::new(),
            meta: Default::default(),
            weight: 1,
            network: InstanceNetwork::Bridge,
            health: Health::Passing,
            draining: false,
            modified_at_index: Index::default(),
            steering: Steering::default(),
            advertised_addr: None,
            connect_port: None,
        };
        service.ports.iter().map(|declared| at_port(declared.port)).collect()
    }
}
