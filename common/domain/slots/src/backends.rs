//! The instances behind a node's slots, and how their connections end when a shortcut closes.

use crate::{ProxyReason, RouteTable, Shortcut, shortcut};
use model::{AllocId, ConnectionPolicy, Instance, InstanceNetwork, NodeId, Slot};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddrV4};
use std::time::Duration;

/// When a path goes to another service, a connection is reset once it has been silent for this long after a response has
/// begun. It may be idle, and its next request would go astray.
const CONTESTED_IDLE_MAX: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeSlots {
    /// By the slot's port and the instance's address.
    pub backends: BTreeMap<(u16, SocketAddrV4), Backend>,
    /// By port: the slot's service, and why the ingress gets its new connections.
    pub ways: BTreeMap<u16, (String, Option<ProxyReason>)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backend {
    pub service: String,
    pub alloc_id: AllocId,
    pub network: InstanceNetwork,
    pub state: BackendState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackendState {
    Open,
    /// It keeps its connections, and gets no new ones.
    Idle,
    /// Its connections move to the ingress as they are used.
    Paused,
    /// Each connection closes after its next response, or is reset when it has been idle for this long.
    Closing(Duration),
    /// Its connections are to be reset now.
    Cut,
}

impl NodeSlots {
    /// The state after this one, for a node that listens on `ports`.
    pub fn next(&self, table: &RouteTable, node: NodeId, ports: &[u16], knows_overrides: bool) -> Self {
        let routing = table.routing();
        let mut next = Self::default();
        for slot in routing.slots.assigned.iter().filter(|slot| ports.contains(&slot.port)) {
            let (instances, reason) = match shortcut(table, slot, node) {
                // An override may have added a guard.
                Shortcut::Open(instances) if !knows_overrides => (instances, Some(ProxyReason::RulesChanging)),
                Shortcut::Open(instances) => (instances, None),
                Shortcut::Paused(instances, reason) => (instances, Some(reason)),
                Shortcut::Closed(reason) => (Vec::new(), Some(reason)),
            };
            next.backends.extend(instances.into_iter().filter_map(|one| backend(slot, one, reason.is_none())));
            next.ways.insert(slot.port, (slot.service.clone(), reason));
        }

        // What is no longer listed has to lose its connections. For a guard, no further request may pass.
        for (key @ (port, _), old) in &self.backends {
            let state = match next.ways.get(port) {
                Some((_, Some(ProxyReason::ForeignRule))) => BackendState::Cut,
                _ if table.check_unguarded(&old.service).is_err() => BackendState::Cut,
                _ if routing.slots.at(*port).is_some_and(|slot| table.is_contested(slot)) => {
                    BackendState::Closing(CONTESTED_IDLE_MAX)
                }
                _ if matches!(old.state, BackendState::Closing(_)) => old.state,
                _ => BackendState::Closing(ConnectionPolicy::default().drain_timeout),
            };
            let mut instances = routing.services.get(&old.service).into_iter().flat_map(|service| &service.instances);
            if instances.any(|one| one.alloc_id == old.alloc_id) {
                next.backends.entry(*key).or_insert_with(|| Backend { state, ..old.clone() });
            }
        }
        next
    }
}

fn backend(slot: &Slot, instance: &Instance, is_open: bool) -> Option<((u16, SocketAddrV4), Backend)> {
    let IpAddr::V4(address) = instance.address else { return None };
    // An instance that has not passed the probe has never had a connection from the balancer.
    let state = match instance.is_active() && instance.weight > 0 && instance.balancing.keeps_idle_connections {
        true if is_open => BackendState::Open,
        true => BackendState::Paused,
        false => BackendState::Idle,
    };
    let Instance { alloc_id, network, port, .. } = *instance;
    let backend = Backend { service: slot.service.clone(), alloc_id, network, state };
    Some(((slot.port, SocketAddrV4::new(address, port)), backend))
}
