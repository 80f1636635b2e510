//! What nodes know about a service whose group is scaled by its traffic.

use super::RoutedService;
use crate::{AllocId, Balancing, Health, Index, Instance, InstanceNetwork, JobId, NodeId};
use ipnet::IpNet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ServiceScaling {
    /// No autoscaler looks at the service's traffic.
    #[default]
    Fixed,
    /// Nodes report its load every second.
    ByLoad,
    /// The same, and it stops when it is idle.
    ToZero(Arc<Standby>),
}

/// What a job declares about a service, so that its routes stay while it has no instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standby {
    pub tags: Vec<String>,
    /// The clients that `mesh.allow` lists; empty for all.
    pub allow: Vec<IpNet>,
    /// How long a proxy holds a request.
    pub wake_timeout: Duration,
}

impl Standby {
    /// What lookups get in place of an instance: the virtual address, at which a connection wakes the service.
    pub fn placeholder(&self, service: &str, vip: IpAddr, port: u16, datacenter: &str) -> Instance {
        Instance {
            service: service.to_owned(),
            job_id: JobId::in_default(""),
            alloc_id: AllocId::from_random(0),
            node_id: NodeId::from_random(0),
            node_name: String::new(),
            datacenter: datacenter.to_owned(),
            address: vip,
            port,
            vip_port: Some(port),
            tags: self.tags.clone(),
            meta: Default::default(),
            weight: 1,
            network: InstanceNetwork::Bridge,
            health: Health::Passing,
            draining: false,
            modified_at_index: Index::default(),
            balancing: Balancing::default(),
            advertised_addr: None,
            connect_port: None,
        }
    }
}

impl RoutedService {
    /// A [`Standby::placeholder`] for each port of a service that scales to zero, whether or not it has an instance.
    pub fn placeholders(&self, datacenter: &str) -> Vec<Instance> {
        let ServiceScaling::ToZero(standby) = &self.scaling else { return Vec::new() };
        self.ports.iter().map(|declared| standby.placeholder(&self.name, self.vip, declared.port, datacenter)).collect()
    }

    pub fn scales_to_zero(&self) -> bool {
        matches!(self.scaling, ServiceScaling::ToZero(_))
    }

    /// `Some` while a service that scales to zero has no instance that takes new clients. They then wait for one.
    pub fn standby(&self) -> Option<&Standby> {
        match &self.scaling {
            ServiceScaling::ToZero(standby) if !self.instances.iter().any(|one| one.is_active()) => Some(standby),
            _ => None,
        }
    }
}
