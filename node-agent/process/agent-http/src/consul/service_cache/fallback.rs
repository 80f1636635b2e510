//! The last resort while no server is reachable and the node has no copy of a server's answer: a list built from the
//! routing, as DNS has it.
//!
//! Addresses, ports, tags, meta and health are exact. The routing has no single checks, no indexes, no tagged addresses
//! and no ids that programs have chosen, so the response is marked.

use agent_core::cluster::SessionStatus;
use consul_api::{HealthCheck, InstanceDetails, Node, Service, ServiceEntry};
use model::{Health, Index, Instance, RoutedNode, RoutedService, RoutingSnapshot, Weights};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// Lower than any index of a server that has the service, so that a blocking query ends when servers are back.
pub const INDEX: u64 = 1;

/// What the node knew when its last session ended.
#[derive(Default)]
pub struct LastSession(Mutex<Option<Ended>>);

#[derive(Clone, Copy)]
pub struct Ended {
    pub at: Instant,
    /// The servers had said that they need no tokens.
    pub is_acl_disabled: bool,
}

impl LastSession {
    /// `None` during a session, and before the first.
    pub fn ended(&self) -> Option<Ended> {
        *self.0.lock()
    }

    /// Follows the sessions for as long as the agent runs. `is_acl_disabled` asks a server.
    pub async fn follow<F: Future<Output = bool>>(
        &self,
        mut session: watch::Receiver<SessionStatus>,
        is_acl_disabled: impl Fn() -> F,
    ) {
        while session.wait_for(|session| session.connected_to.is_some()).await.is_ok() {
            *self.0.lock() = None;
            let is_acl_disabled = is_acl_disabled().await;
            let _ = session.wait_for(|session| session.connected_to.is_none()).await;
            *self.0.lock() = Some(Ended { at: Instant::now(), is_acl_disabled });
        }
    }
}

/// The instances that the catalog lists for the service, whose name is not case-sensitive.
pub fn entries(routing: &RoutingSnapshot, name: &str) -> Vec<ServiceEntry> {
    let has_instances = |service: &&RoutedService| !service.instances.is_empty();
    let exact = routing.services.get(name).map(AsRef::as_ref).filter(has_instances);
    let mut all = routing.services.values().map(AsRef::as_ref).filter(has_instances);
    let Some(service) = exact.or_else(|| all.find(|service| service.name.eq_ignore_ascii_case(name))) else {
        return Vec::new();
    };
    let listed = service.instances.iter().filter(|instance| !instance.draining);
    listed.map(|instance| entry(routing, service, instance)).collect()
}

fn entry(routing: &RoutingSnapshot, service: &RoutedService, instance: &Instance) -> ServiceEntry {
    let routed = routing.nodes.get(instance.node_id);
    let node = node(routed, instance);
    let weights = match instance.health {
        Health::Passing => Weights { passing: instance.weight, ..Weights::default() },
        Health::Warning => Weights { warning: instance.weight, ..Weights::default() },
        Health::Critical => Weights::default(),
    };
    let id = instance.id();
    let datacenter = &node.datacenter;
    let vip = Some(service.vip);
    let check = HealthCheck {
        node: node.node.clone(),
        check_id: format!("service:{id}"),
        name: "Last known health".to_owned(),
        status: instance.health.as_str().to_owned(),
        output: "no server is reachable; this check stands for all checks of the instance and its node".to_owned(),
        ..HealthCheck::default()
    };
    let checks = vec![check.for_service(&id, &instance.service, &instance.tags).in_catalog(Index(INDEX))];
    let details = InstanceDetails { id, datacenter, weights, tagged_addresses: Default::default(), vip };
    let service = Service::from_instance(instance, details);
    ServiceEntry { node, service, checks }
}

/// A machine without an agent is known only by the instance's address.
fn node(routed: Option<&RoutedNode>, instance: &Instance) -> Node {
    let address = routed.map_or_else(|| instance.advertised_text(), |node| node.address.to_string());
    Node {
        id: routed.map(RoutedNode::consul_id).unwrap_or_default(),
        node: routed.map_or_else(|| address.clone(), |node| node.name.clone()),
        datacenter: routed.map_or(instance.datacenter.as_str(), RoutedNode::consul_datacenter).to_owned(),
        tagged_addresses: Node::default_addresses(&address).into(),
        address,
        meta: routed.map(|node| Node::meta_of(&node.meta, false)).unwrap_or_default().into(),
        locality: None,
        create_index: INDEX,
        modify_index: INDEX,
    }
}
