//! Services and checks that programs have registered at their node's agent, in addition to those of allocations.

use crate::store::invalid;
use crate::{ApplyContext, Catalog};
use model::ValidationError;
use model::service::node_service::worst_health;
use model::{AllocId, Epoch, Health, Instance, Node, NodeCheck, NodeId, NodeService, Refusal, validation};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

impl Catalog {
    /// The services registered at the node.
    pub fn node_services(&self, id: NodeId) -> impl Iterator<Item = &Arc<NodeService>> {
        let ids = self.node_services_by_node.get(&id).into_iter().flatten();
        ids.filter_map(|id| self.node_services.get(id))
    }

    /// The registration behind an instance; `None` if the instance belongs to an allocation.
    pub fn node_service(&self, instance: &Instance) -> Option<&Arc<NodeService>> {
        self.node_services.get(&instance.alloc_id)
    }

    /// The node-level checks, except for liveness.
    pub fn node_checks(&self, id: NodeId) -> &[NodeCheck] {
        self.node_checks.get(&id).map_or(&[], |checks| checks)
    }

    /// As in Consul, an instance is no healthier than its node.
    pub(crate) fn node_health(&self, id: NodeId) -> Health {
        worst_health(self.node_checks(id))
    }

    pub(crate) fn set_node_services(
        &mut self,
        at: ApplyContext,
        id: NodeId,
        epoch: Epoch,
        services: &[NodeService],
        checks: &[NodeCheck],
    ) -> Result<(), Refusal> {
        let node = Arc::clone(self.current_node(id, epoch)?);
        validation::node_checks(checks).map_err(|reason| invalid(&node.name, reason.as_str()))?;
        self.check_node_services(&node, services)?;
        self.assign_vips_to(services.iter().map(|service| Cow::Borrowed(service.service.as_str())).collect())?;
        self.put_node_checks(at, id, checks);
        self.put_node_services(at, id, services.iter().map(|service| Arc::new(service.clone())).collect());
        self.invalidate_sessions_of_failed_checks(at, id);
        Ok(())
    }

    /// Replaces the node-level checks, on which the health of its instances depends.
    pub(crate) fn put_node_checks(&mut self, at: ApplyContext, id: NodeId, checks: &[NodeCheck]) {
        if self.node_checks(id) == checks {
            return;
        }
        match checks {
            [] => drop(self.node_checks.remove(&id)),
            checks => drop(self.node_checks.insert(id, checks.into())),
        }
        self.refresh_instances_of_node(at, id);
        self.bump_node_health_indexes(at, id);
    }

    /// Replaces all services registered at the node.
    pub(crate) fn put_node_services(&mut self, at: ApplyContext, id: NodeId, services: Vec<Arc<NodeService>>) {
        let existing = self.node_services.clone();
        let before = self.node_services_by_node.remove(&id).unwrap_or_default();
        before.iter().for_each(|id| drop(self.node_services.remove(id)));
        let after: BTreeSet<AllocId> = services.iter().map(|service| service.instance_id()).collect();
        services.into_iter().for_each(|service| self.insert_node_service(service));
        for id in before.into_iter().chain(after) {
            self.refresh_instances(at, id);
            if existing.get(&id) != self.node_services.get(&id) {
                self.bump_health_index(at, id);
            }
        }
    }

    pub(crate) fn insert_node_service(&mut self, service: Arc<NodeService>) {
        let id = service.instance_id();
        self.node_services_by_node.entry(service.node_id).or_default().insert(id);
        self.node_services.insert(id, service);
    }

    fn check_node_services(&self, node: &Node, services: &[NodeService]) -> Result<(), Refusal> {
        if services.len() > validation::NODE_SERVICES_MAX {
            let reason =
                format!("{} services exceed the limit of {} per node", services.len(), validation::NODE_SERVICES_MAX);
            return Err(invalid(&node.name, &reason));
        }
        if let Some(duplicate) = validation::duplicate(services.iter().map(|service| service.id.as_str())) {
            return Err(invalid(duplicate, "is registered twice"));
        }
        services.iter().try_for_each(|service| {
            self.check_node_service(node, service).map_err(|reason| invalid(&service.id, reason.as_str()))
        })
    }

    /// Checks whether the node can have this service.
    pub fn check_node_service(&self, node: &Node, service: &NodeService) -> Result<(), ValidationError> {
        if service.node_id != node.id {
            return Err(ValidationError::new("belongs to another node"));
        }
        validation::node_service(service)?;
        let unreachable = service.address.and_then(|address| self.unroutable_from(node, address));
        unreachable.map_or(Ok(()), |reason| Err(ValidationError::new(reason)))
    }

    /// Checks whether a program that registers itself at the node may use the address.
    pub fn check_address(&self, node: &Node, address: IpAddr) -> Result<(), ValidationError> {
        let Some(reason) = self.unroutable_from(node, address) else { return Ok(()) };
        Err(ValidationError::new(match self.nodes().find(|other| other.address == address) {
            Some(other) => {
                format!("{address} belongs to node {}; register the service at that node's agent", other.name)
            }
            None => format!("{address} {reason}"),
        }))
    }

    fn unroutable_from(&self, node: &Node, address: IpAddr) -> Option<&'static str> {
        let is_own = address == node.address || node.blocks.iter().any(|block| block.contains(&address));
        if is_own { None } else { self.unroutable(address) }
    }
}
