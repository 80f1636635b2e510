//! Services and checks that programs have registered at their node's agent, in addition to those of allocations.

use super::Registrations;
use crate::refusals::invalid;
use crate::{ApplyContext, Catalog};
use cluster_state::Refusal;
use imbl::OrdSet;
use model::discovery::node_service::worst_health;
use model::discovery::validation;
use model::service::balancing::check_registration;
use model::{
    AllocId, Epoch, Health, Instance, Node, NodeCheck, NodeId, NodeService, RegistrationChanges, ValidationError,
};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

impl Registrations {
    /// The services registered at the node.
    pub fn node_services(&self, id: NodeId) -> impl Iterator<Item = &Arc<NodeService>> {
        let ids = self.node_services_by_node.get(&id).into_iter().flatten();
        ids.filter_map(|id| self.node_services.get(id))
    }

    /// The registration behind an instance; `None` if the instance belongs to an allocation.
    pub fn node_service(&self, instance: &Instance) -> Option<&Arc<NodeService>> {
        self.node_services.get(&instance.alloc_id)
    }

    /// The service with this id at the node.
    pub fn node_service_by_id(&self, node_id: NodeId, id: &str) -> Option<&Arc<NodeService>> {
        self.node_services.get(&NodeService::instance_id_of(node_id, id))
    }

    /// The node-level checks, except for liveness.
    pub fn node_checks(&self, id: NodeId) -> &[NodeCheck] {
        self.node_checks.get(&id).map_or(&[], |checks| checks)
    }

    pub(crate) fn node_service_by_instance(&self, instance_id: AllocId) -> Option<&Arc<NodeService>> {
        self.node_services.get(&instance_id)
    }

    /// The instance ids of the services registered at the node; `None` if there are none.
    pub(crate) fn instance_ids_on(&self, id: NodeId) -> Option<&OrdSet<AllocId>> {
        self.node_services_by_node.get(&id)
    }

    pub(crate) fn all_node_services(&self) -> impl Iterator<Item = &Arc<NodeService>> {
        self.node_services.values()
    }

    /// The node-level checks of all nodes, in the form in which an image has them.
    pub(crate) fn node_check_records(&self) -> impl Iterator<Item = (NodeId, Vec<NodeCheck>)> {
        self.node_checks.iter().map(|(id, checks)| (*id, checks.to_vec()))
    }

    /// The worst result of the node-level checks. As in Consul, an instance is no healthier than its node.
    pub(crate) fn node_health(&self, id: NodeId) -> Health {
        worst_health(self.node_checks(id))
    }

    pub(super) fn insert_node_service(&mut self, service: Arc<NodeService>) {
        let id = service.instance_id();
        self.node_services_by_node.entry(service.node_id).or_default().insert(id);
        self.node_services.insert(id, service);
    }
}

impl Catalog {
    /// Checks whether the node can have this service.
    pub fn check_node_service(&self, node: &Node, service: &NodeService) -> Result<(), ValidationError> {
        if service.node_id != node.id {
            return Err(ValidationError::new("belongs to another node"));
        }
        validation::node_service(service)?;
        // A registration that is stored as given may have an address that cannot be routed.
        if let Some(verbatim) = &service.verbatim {
            return super::verbatim::check_size(verbatim);
        }
        if let Some(address) = service.address
            && let Some(reason) = self.cluster.unroutable_from(node, address)
        {
            return Err(ValidationError::new(reason));
        }
        Ok(())
    }

    /// Like [`Self::check_node_service`], for what a node reports. A new registration must not take a share of a job's service.
    pub fn check_reported_service(&self, node: &Node, service: &NodeService) -> Result<(), ValidationError> {
        self.check_node_service(node, service)?;
        let name = &service.service;
        if self.registrations.node_service_by_id(node.id, &service.id).is_some_and(|stored| stored.service == *name) {
            return Ok(());
        }
        // DNS cannot tell names apart that differ only in case.
        let name = self.services.registered_name(name);
        check_registration(name, self.services.instances_of(name), self.held_routes_of_service(name).is_some())
    }

    /// Checks whether a program that registers itself at the node may use the address.
    pub fn check_address(&self, node: &Node, address: IpAddr) -> Result<(), ValidationError> {
        let Some(reason) = self.cluster.unroutable_from(node, address) else { return Ok(()) };
        Err(ValidationError::new(match self.nodes.iter().find(|other| other.address == address) {
            Some(other) => {
                format!("{address} belongs to node {}; register the service at that node's agent", other.name)
            }
            None => format!("{address} {reason}"),
        }))
    }

    pub(crate) fn set_node_services(
        &mut self,
        at: ApplyContext,
        id: NodeId,
        epoch: Epoch,
        services: &[NodeService],
        checks: &[NodeCheck],
    ) -> Result<(), Refusal> {
        let node = Arc::clone(self.nodes.at_epoch(id, epoch)?);
        validation::node_checks(checks).map_err(|reason| invalid(&node.name, reason.as_str()))?;
        self.check_node_services(&node, services)?;

        self.assign_vips_to(services.iter().map(|service| Cow::Borrowed(service.service.as_str())).collect())?;
        self.put_node_checks(at, id, checks);
        self.put_node_services(at, id, services.iter().map(|service| Arc::new(service.clone())).collect());
        self.invalidate_sessions_of_failed_checks(at, id);
        Ok(())
    }

    /// Has the effect of [`Catalog::set_node_services`] with the resulting list, but its cost depends only on the
    /// number of changes.
    pub(crate) fn change_node_services(
        &mut self,
        at: ApplyContext,
        id: NodeId,
        epoch: Epoch,
        changes: &RegistrationChanges,
    ) -> Result<(), Refusal> {
        let RegistrationChanges { services, removed, checks } = changes;
        let node = Arc::clone(self.nodes.at_epoch(id, epoch)?);
        if let Some(checks) = checks.as_deref() {
            validation::node_checks(checks).map_err(|reason| invalid(&node.name, reason.as_str()))?;
        }
        self.check_node_services(&node, services)?;
        let ids = || services.iter().map(|service| &service.id).chain(removed).map(String::as_str);
        if let Some(duplicate) = job_validation::duplicate(ids()) {
            return Err(invalid(duplicate, "is changed twice"));
        }

        // The limit applies to the resulting list. Each id that exists now is either replaced or removed.
        let replaced =
            ids().filter(|service_id| self.registrations.node_service_by_id(id, service_id).is_some()).count();
        let before = self.registrations.node_services_by_node.get(&id).map_or(0, |ids| ids.len());
        check_count(&node, before + services.len() - replaced)?;

        self.assign_vips_to(services.iter().map(|service| Cow::Borrowed(service.service.as_str())).collect())?;
        if let Some(checks) = checks {
            self.put_node_checks(at, id, checks);
        }
        for service_id in removed {
            self.remove_node_service(at, id, service_id);
        }
        for service in services {
            self.put_node_service(at, service);
        }

        // A new service cannot fail a session, whose checks all existed before.
        if replaced > 0 || checks.is_some() {
            self.invalidate_sessions_of_failed_checks(at, id);
        }
        Ok(())
    }

    /// Keeps the services that programs registered at their nodes, because a restore does not change them.
    pub(crate) fn keep_node_services(&mut self, at: ApplyContext, before: &Catalog) {
        for id in before.registrations.node_services_by_node.keys() {
            let services: Vec<_> = before.registrations.node_services(*id).cloned().collect();
            let names = services.iter().map(|service| Cow::Borrowed(service.service.as_str())).collect();
            // If no virtual address is free, the services are kept without one. Agents soon report all of them
            // again.
            let _ = self.assign_vips_to(names);
            self.put_node_services(at, *id, services);
        }
    }

    /// Removes everything that was registered at or for a node that is being removed.
    pub(crate) fn remove_registrations_of(&mut self, at: ApplyContext, node: &Node) {
        self.put_node_services(at, node.id, Vec::new());
        self.remove_external_record_of(at, node);
        self.registrations.node_checks.remove(&node.id);
    }

    pub(super) fn put_node_service(&mut self, at: ApplyContext, service: &NodeService) {
        let id = service.instance_id();
        if self.registrations.node_services.get(&id).is_none_or(|existing| **existing != *service) {
            self.registrations.insert_node_service(Arc::new(service.clone()));
            self.refresh_instances(at, id);
            self.services.bump_health_index(at, id);
        }
    }

    fn remove_node_service(&mut self, at: ApplyContext, node_id: NodeId, service_id: &str) {
        let id = NodeService::instance_id_of(node_id, service_id);
        let Some(of_node) = self.registrations.node_services_by_node.get_mut(&node_id) else { return };
        if of_node.remove(&id).is_none() {
            return;
        }
        if of_node.is_empty() {
            self.registrations.node_services_by_node.remove(&node_id);
        }
        self.registrations.node_services.remove(&id);
        self.refresh_instances(at, id);
    }

    /// Replaces the node-level checks, on which the health of its instances depends.
    fn put_node_checks(&mut self, at: ApplyContext, id: NodeId, checks: &[NodeCheck]) {
        if self.registrations.node_checks(id) == checks {
            return;
        }
        if checks.is_empty() {
            self.registrations.node_checks.remove(&id);
        } else {
            self.registrations.node_checks.insert(id, checks.into());
        }
        self.refresh_instances_of_node(at, id);
        self.bump_node_health_indexes(at, id);
    }

    /// Replaces all services registered at the node.
    fn put_node_services(&mut self, at: ApplyContext, id: NodeId, services: Vec<Arc<NodeService>>) {
        let existing = self.registrations.node_services.clone();
        let before = self.registrations.node_services_by_node.remove(&id).unwrap_or_default();
        for id in &before {
            self.registrations.node_services.remove(id);
        }
        let after: BTreeSet<AllocId> = services.iter().map(|service| service.instance_id()).collect();
        for service in services {
            self.registrations.insert_node_service(service);
        }

        // A registration's checks are not part of its instance, so the records are compared, too.
        for id in before.into_iter().chain(after) {
            self.refresh_instances(at, id);
            if existing.get(&id) != self.registrations.node_services.get(&id) {
                self.services.bump_health_index(at, id);
            }
        }
    }

    fn check_node_services(&self, node: &Node, services: &[NodeService]) -> Result<(), Refusal> {
        check_count(node, services.len())?;
        if let Some(duplicate) = job_validation::duplicate(services.iter().map(|service| service.id.as_str())) {
            return Err(invalid(duplicate, "is registered twice"));
        }
        for service in services {
            self.check_node_service(node, service).map_err(|reason| invalid(&service.id, reason.as_str()))?;
        }
        Ok(())
    }
}

fn check_count(node: &Node, count: usize) -> Result<(), Refusal> {
    if count > validation::NODE_SERVICES_MAX {
        let reason = format!("{count} services exceed the limit of {} per node", validation::NODE_SERVICES_MAX);
        return Err(invalid(&node.name, &reason));
    }
    Ok(())
}
