//! Services and checks that have no allocation. Programs register them at their node's agent, or users write them to
//! the catalog API for external nodes.
//!
//! The instance of such a service has an id that is derived from the registration, in place of an allocation id.

mod external;
mod node_services;
mod verbatim;

pub(crate) use external::record_bytes;

use cluster_state::store::lock::LockSession;
use cluster_state::{CatalogImage, ExternalCheck};
use imbl::{OrdMap, OrdSet};
use model::{AllocId, ExternalNode, ExternalService, Health, NodeCheck, NodeId, NodeService};
use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;

/// The registrations at agents and at external nodes.
#[derive(Clone, Debug, Default)]
pub struct Registrations {
    /// Keyed by instance id.
    node_services: OrdMap<AllocId, Arc<NodeService>>,
    /// Node-level checks. Has entries only for the nodes that have any.
    node_checks: OrdMap<NodeId, Arc<[NodeCheck]>>,
    external_nodes: OrdMap<String, Arc<ExternalNode>>,
    /// Keyed by instance id.
    external_services: OrdMap<AllocId, Arc<ExternalService>>,
    /// Keyed by node name and check id.
    external_checks: OrdMap<(String, String), Arc<ExternalCheck>>,
    // The fields below are derived from the services.
    node_services_by_node: OrdMap<NodeId, OrdSet<AllocId>>,
    external_by_node: OrdMap<String, OrdSet<AllocId>>,
}

impl Registrations {
    /// A check of the session that is critical or that its node does not have.
    pub(crate) fn failed_check_of<'a>(&self, session: &'a LockSession) -> Option<&'a String> {
        let at_agent = session.node_id.map(|id| self.non_critical_checks(id)).unwrap_or_default();
        let works_in_catalog = |id: &str| {
            let check = session.details.external_node.as_ref().and_then(|node| self.external_check(node, id));
            check.is_some_and(|one| one.check.health != Health::Critical)
        };
        session.checks.iter().find(|id| !at_agent.contains(id.as_str()) && !works_in_catalog(id))
    }

    /// The ids of the non-critical checks that are registered at the node's agent.
    pub(crate) fn non_critical_checks(&self, id: NodeId) -> BTreeSet<&str> {
        let of_services = self.node_services(id).flat_map(|service| &service.checks);
        let all = self.node_checks(id).iter().chain(of_services);
        all.filter(|check| check.health != Health::Critical).map(|check| check.id.as_str()).collect()
    }

    /// Moves this subject's records out of the image.
    pub(crate) fn take_from(image: &mut CatalogImage) -> Self {
        let mut registrations = Self {
            node_checks: take(&mut image.node_checks).into_iter().map(|(id, checks)| (id, Arc::from(checks))).collect(),
            external_nodes: take(&mut image.external_nodes)
                .into_iter()
                .map(|node| (node.name.clone(), Arc::new(node)))
                .collect(),
            external_checks: take(&mut image.external_checks).into_iter().map(external::keyed).collect(),
            ..Self::default()
        };
        for external in take(&mut image.external_services) {
            registrations.insert_external(external);
        }
        for service in take(&mut image.node_services) {
            registrations.insert_node_service(Arc::new(service));
        }
        registrations
    }
}

#[cfg(test)]
impl Registrations {
    /// The secondary index of the agents' services, for tests of its consistency.
    pub(crate) fn instance_ids_by_node(&self) -> &OrdMap<NodeId, OrdSet<AllocId>> {
        &self.node_services_by_node
    }
}
