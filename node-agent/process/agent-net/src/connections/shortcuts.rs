//! The shortcuts at this node's slots (see the crate `slots`), and the end of their connections when one closes.

use agent_daemons::ingress::RouteOverrides;
use dataplane::{SlotInstance, SlotShortcut};
use ipnet::IpNet;
use model::{Instance, NodeId, RoutingSnapshot};
use route_tags::Overrides;
use slots::{Backend, BackendState, NodeSlots, RouteTable};
use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

#[derive(Clone, Debug)]
pub struct SlotSettings {
    /// Empty on a node without slots.
    pub ports: Vec<u16>,
    /// The load balancer's addresses.
    pub clients: Vec<IpNet>,
    /// `None` until a server has sent them.
    pub overrides: watch::Receiver<Option<Arc<RouteOverrides>>>,
}

impl Default for SlotSettings {
    fn default() -> Self {
        Self { ports: Vec::new(), clients: Vec::new(), overrides: watch::channel(None).1 }
    }
}

#[derive(Default)]
pub struct Shortcuts {
    table: RouteTable,
    slots: NodeSlots,
}

impl Shortcuts {
    /// Returns whether the kernel's maps have to change.
    pub fn update(&mut self, node: NodeId, settings: &SlotSettings, routing: &RoutingSnapshot) -> bool {
        let has_own = routing.slots.assigned.iter().any(|slot| settings.ports.contains(&slot.port));
        if !has_own && self.slots.backends.is_empty() {
            *self = Self::default();
            return false;
        }
        let overrides = settings.overrides.borrow().clone();
        self.table.update(routing, overrides.as_ref().map_or(&Overrides::default(), |known| &known.parsed));

        let next = self.slots.next(&self.table, node, &settings.ports, overrides.is_some());
        for (port, way @ (service, reason)) in &next.ways {
            match reason {
                _ if self.slots.ways.get(port) == Some(way) => {}
                None => tracing::info!(port, service, "the kernel serves a slot"),
                Some(reason) => tracing::info!(port, service, %reason, "the ingress serves a slot"),
            }
        }
        std::mem::replace(&mut self.slots, next).backends != self.slots.backends
    }

    /// Removes the instances whose connections from the load balancer are to be reset now.
    pub fn take_cut(&mut self) -> Vec<SocketAddrV4> {
        self.slots
            .backends
            .extract_if(.., |_, backend| backend.state == BackendState::Cut)
            .map(|((_, at), _)| at)
            .collect()
    }

    /// The instances that are losing their connections from the load balancer, with how long one may be idle.
    pub fn closing(&self) -> BTreeMap<SocketAddrV4, Duration> {
        let idle_max = |(&(_, at), backend): (&(u16, SocketAddrV4), &Backend)| match backend.state {
            BackendState::Closing(idle_max) => Some((at, idle_max)),
            _ => None,
        };
        self.slots.backends.iter().filter_map(idle_max).collect()
    }

    /// Forgets one of [`Self::closing`] that has lost them all.
    pub fn on_closed(&mut self, instance: SocketAddrV4) {
        self.slots
            .backends
            .retain(|(_, at), backend| *at != instance || !matches!(backend.state, BackendState::Closing(_)));
    }

    /// What the kernel's maps are to have. Without an instance, the port is simply the ingress's.
    pub fn for_kernel(&self, settings: &SlotSettings) -> Vec<SlotShortcut> {
        let mut by_slot: BTreeMap<u16, SlotShortcut> = BTreeMap::new();
        for (&(port, address), Backend { service, network, state, .. }) in &self.slots.backends {
            let clients = settings.clients.clone();
            let empty = SlotShortcut { port, service: service.clone(), clients, instances: Vec::new() };
            let instance = SlotInstance { address, network: *network, takes_connections: *state == BackendState::Open };
            by_slot.entry(port).or_insert(empty).instances.push(instance);
        }
        by_slot.into_values().collect()
    }

    /// The routing for the service mesh, whose strict ports admit the clients of an instance's kernel ports.
    pub fn with_kernel_ports(&self, routing: &RoutingSnapshot) -> RoutingSnapshot {
        self.changed(routing, |instance, port, _| instance.tags.push(format!("urlprefix-:{port} proto=tcp")))
    }

    /// The routing for [`super::Connections`], which then moves the balancer's connections between two requests.
    pub fn with_connection_policies(&self, routing: &RoutingSnapshot) -> RoutingSnapshot {
        self.changed(routing, |instance, _, state| {
            instance.meta.insert("mesh.app_protocol".to_owned(), "http".to_owned());
            // The age applies to the ingress's connections too, which must stay of some use.
            let age_max = match state {
                BackendState::Open | BackendState::Idle | BackendState::Cut => return,
                BackendState::Paused => "5s",
                BackendState::Closing(_) => "1s",
            };
            instance.meta.insert("mesh.max_connection_age".to_owned(), age_max.to_owned());
        })
    }

    fn changed(&self, routing: &RoutingSnapshot, change: impl Fn(&mut Instance, u16, BackendState)) -> RoutingSnapshot {
        let mut routing = routing.clone();
        for (&(port, address), backend) in &self.slots.backends {
            let Some(service) = routing.services.get_mut(&backend.service) else { continue };
            let mut instances = Arc::make_mut(service).instances.iter_mut();
            if let Some(found) = instances.find(|one| one.alloc_id == backend.alloc_id && one.port == address.port()) {
                change(Arc::make_mut(found), port, backend.state);
            }
        }
        routing
    }
}

pub fn is_of_balancer(socket: &bpf_loader::AcceptedSocket, balancers: &[IpNet]) -> bool {
    balancers.iter().any(|range| range.contains(&socket.client.ip().to_canonical()))
}
