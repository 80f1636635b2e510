//! Rules for registrations that are stored as given: which of them are routed, and how writes to the catalog meet the
//! registrations of an agent on the same node.

use crate::features;
use crate::refusals::invalid;
use crate::{ApplyContext, Catalog};
use cluster_state::{ExternalCheck, ExternalId, ExternalRecord, Refusal};
use model::discovery::validation;
use model::discovery::verbatim::VERBATIM_BYTES_MAX;
use model::node::consul_node::{ID_KEY, LIVENESS_CHECK_ID};
use model::{
    CatalogEntry, ExternalNode, ExternalService, Health, Index, Instance, Node, NodeCheck, NodeService,
    ValidationError, Verbatim,
};
use std::net::IpAddr;
use std::sync::Arc;

impl Catalog {
    pub(crate) fn keeps_verbatim_registrations(&self) -> bool {
        self.feature_level >= features::VERBATIM_REGISTRATIONS
    }

    /// A service that its agent reports, in the form in which this catalog is to store it.
    pub fn admit_node_service(&self, mut service: NodeService) -> NodeService {
        if !self.keeps_verbatim_registrations() {
            return NodeService { verbatim: None, ..service };
        }

        // Tags that the catalog has overridden stay for as long as the agent reports the same tags as before.
        let may_be_overridden = |one: &&mut Arc<Verbatim>| one.enable_tag_override && one.overridden_tags.is_none();
        let Some(verbatim) = service.verbatim.as_mut().filter(may_be_overridden) else { return service };
        let has_override = |stored: &&Arc<NodeService>| {
            stored.verbatim.as_ref().is_some_and(|stored| stored.overridden_tags.as_ref() == Some(&service.tags))
        };
        if let Some(stored) = self.registrations.node_service_by_id(service.node_id, &service.id).filter(has_override) {
            let reported = std::mem::replace(&mut service.tags, stored.tags.clone());
            Arc::make_mut(verbatim).overridden_tags = Some(reported);
        }
        service
    }

    pub(crate) fn node_service_instance(&self, service: &NodeService, node: &Node, modified: Index) -> Instance {
        let instance = service.instance(node, self.registrations.node_health(node.id), modified);
        let is_unroutable = |address| self.cluster.unroutable_from(node, address).is_some();
        match &service.verbatim {
            Some(verbatim) if service.address.is_some_and(is_unroutable) => instance.unrouted(&verbatim.address),
            _ => instance,
        }
    }

    /// Builds the instance of an external service. A service without an address of its own uses that of its node.
    pub fn external_instance(&self, external: &ExternalService, health: Health, modified: Index) -> Instance {
        let node = external.catalog_entry.as_ref().and_then(|entry| self.registrations.external_node(&entry.node));
        let Some((verbatim, node)) = external.verbatim().zip(node) else { return external.instance(health, modified) };

        // The instance is unrouted if its address is a host name or cannot be routed, or if it has no port.
        let text = if verbatim.address.is_empty() { &node.address } else { &verbatim.address };
        let is_routed = |address: &IpAddr| external.port > 0 && self.cluster.unroutable(*address).is_none();
        let placed = ExternalService { datacenter: node.datacenter.clone(), ..external.clone() };
        let instance = match text.parse().ok().filter(is_routed) {
            Some(address) => ExternalService { address, ..placed }.instance(health, modified),
            None => placed.instance(health, modified).unrouted(text),
        };
        Instance { node_name: node.name.clone(), ..instance }
    }

    /// The service that the agent of the node with this name has registered under `id`.
    pub(super) fn agent_service(&self, node: &str, id: &str) -> Option<&Arc<NodeService>> {
        self.registrations.node_service_by_id(self.agent_node(node)?.id, id)
    }

    /// Replaces the tags of an agent's service, which is all that a write to the catalog can change of it.
    pub(super) fn override_tags(
        &mut self,
        at: ApplyContext,
        stored: &NodeService,
        tags: &[String],
    ) -> Result<(), Refusal> {
        let Some(verbatim) = stored.verbatim.as_deref().filter(|verbatim| verbatim.enable_tag_override) else {
            let reason = "is registered with the node's agent; change it there, or register it with EnableTagOverride";
            return Err(invalid(&stored.id, reason));
        };

        // A further override still remembers the agent's own tags, not those of the previous override.
        let reported = verbatim.overridden_tags.clone().unwrap_or_else(|| stored.tags.clone());
        let verbatim = Verbatim { overridden_tags: Some(reported), ..verbatim.clone() };
        let service = NodeService { tags: tags.to_vec(), verbatim: Some(Arc::new(verbatim)), ..stored.clone() };
        validation::node_service(&service).map_err(|reason| invalid(&service.id, reason.as_str()))?;
        self.put_node_service(at, &service);
        Ok(())
    }

    /// Removes the external node that was written to the catalog for this agent's node. It is recognized by the agent's
    /// node id in its metadata.
    pub(super) fn remove_external_record_of(&mut self, at: ApplyContext, node: &Node) {
        let is_its_own = |record: &Arc<ExternalNode>| record.meta.get(ID_KEY) == Some(&node.id.to_string());
        if self.keeps_verbatim_registrations() && self.registrations.external_node(&node.name).is_some_and(is_its_own) {
            self.remove_external_node(at, &node.name);
        }
    }

    /// What an agent has registered, in the form of the records that transactions read.
    pub(super) fn agent_record(&self, id: &ExternalId) -> Option<ExternalRecord> {
        let (ExternalId::Node { name } | ExternalId::Service { node: name, .. } | ExternalId::Check { node: name, .. }) =
            id;
        let node = self.agent_node(name)?;
        let modified = |service: &NodeService| {
            let instance = self.services.instances_of_alloc(service.instance_id()).first();
            instance.map_or(node.modified_at_index, |instance| instance.modified_at_index)
        };
        Some(match id {
            ExternalId::Node { .. } => ExternalRecord::Node(Arc::new(as_external_node(node))),
            ExternalId::Service { id, .. } => {
                let service = self.registrations.node_service_by_id(node.id, id)?;
                ExternalRecord::Service { service: as_external(node, service), modified_at_index: modified(service) }
            }
            ExternalId::Check { id, .. } => {
                let (check, service) = self.agent_check(name, id)?;
                let index = service.map_or(node.modified_at_index, |service| modified(service));
                let check = ExternalCheck {
                    node: node.name.clone(),
                    service_id: service.map(|service| service.id.clone()).unwrap_or_default(),
                    check,
                    definition: String::new(),
                    created_at_index: index,
                    modified_at_index: index,
                };
                ExternalRecord::Check { check: Arc::new(check), service: service.map(|one| as_external(node, one)) }
            }
        })
    }

    /// The check that an agent has under this id, with its service.
    pub(super) fn agent_check(&self, node: &str, id: &str) -> Option<(NodeCheck, Option<&Arc<NodeService>>)> {
        let node = self.agent_node(node)?;
        if id == LIVENESS_CHECK_ID {
            return Some((node.liveness_check(), None));
        }
        if let Some(check) = self.registrations.node_checks(node.id).iter().find(|check| check.id == id) {
            return Some((check.clone(), None));
        }
        for service in self.registrations.node_services(node.id) {
            if let Some(check) = service.checks.iter().find(|check| check.id == id) {
                return Some((check.clone(), Some(service)));
            }
        }
        None
    }

    fn agent_node(&self, name: &str) -> Option<&Arc<Node>> {
        self.nodes.named(name).filter(|_| self.keeps_verbatim_registrations())
    }
}

pub(super) fn check_size(verbatim: &Verbatim) -> Result<(), ValidationError> {
    if verbatim.bytes() > VERBATIM_BYTES_MAX {
        return Err(ValidationError::new("Address, Proxy and similar fields exceed the limit of 16 KiB"));
    }
    Ok(())
}

fn as_external_node(node: &Node) -> ExternalNode {
    ExternalNode {
        id: node.consul_id(),
        name: node.name.clone(),
        address: node.address.to_string(),
        datacenter: node.consul_datacenter().to_owned(),
        meta: node.meta.clone(),
        tagged_addresses: Default::default(),
        created_at_index: node.created_at_index,
        modified_at_index: node.modified_at_index,
    }
}

fn as_external(node: &Node, service: &NodeService) -> Arc<ExternalService> {
    Arc::new(ExternalService {
        service: service.service.clone(),
        address: service.address.unwrap_or(node.address),
        port: service.port,
        vip_port: service.port,
        tags: service.tags.clone(),
        weights: service.weights,
        datacenter: node.consul_datacenter().to_owned(),
        catalog_entry: Some(CatalogEntry {
            node: node.name.clone(),
            id: service.id.clone(),
            meta: service.meta.clone(),
            tagged_addresses: service.tagged_addresses.clone(),
            verbatim: Some(service.verbatim_or_default()),
        }),
    })
}
