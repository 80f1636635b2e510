//! The shortcuts at this node's slots (see the crate `slots`), and the end of their connections when one closes.

use agent_daemons::ingress::RouteOverrides;
use dataplane::{SlotInstance, SlotShortcut};
use ipnet::IpNet;
use model::{AllocId, Instance, NodeId, RoutingSnapshot, Slot};
use route_tags::Overrides;
use slots::{ProxyReason, RouteTable, Shortcut};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// When a path goes to another service, a connection is reset once it has been silent for this long after a response has
/// begun. It may be idle, and its next request would go astray.
const CONTESTED_IDLE_MAX: Duration = Duration::from_millis(500);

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
    /// By the slot's port and the instance's address.
    backends: BTreeMap<(u16, SocketAddrV4), Backend>,
    /// The last state that was logged, by port.
    logged: BTreeMap<u16, (String, Option<ProxyReason>)>,
}

#[derive(Clone, PartialEq, Eq)]
struct Backend {
    service: String,
    alloc_id: AllocId,
    network: model::InstanceNetwork,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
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

impl Shortcuts {
    /// Returns whether the kernel's maps have to change.
    pub fn update(&mut self, node: NodeId, settings: &SlotSettings, routing: &RoutingSnapshot) -> bool {
        let own_slots = || routing.slots.assigned.iter().filter(|slot| settings.ports.contains(&slot.port));
        if own_slots().next().is_none() && self.backends.is_empty() {
            *self = Self::default();
            return false;
        }
        let overrides = settings.overrides.borrow().clone();
        self.table.update(routing, overrides.as_ref().map_or(&Overrides::default(), |known| &known.parsed));

        let mut backends = BTreeMap::new();
        let mut reasons = BTreeMap::new();
        for slot in own_slots() {
            let (instances, reason) = match slots::shortcut(&self.table, slot, node) {
                // An override may have added a guard.
                Shortcut::Open(instances) if overrides.is_none() => (instances, Some(ProxyReason::RulesChanging)),
                Shortcut::Open(instances) => (instances, None),
                Shortcut::Paused(instances, reason) => (instances, Some(reason)),
                Shortcut::Closed(reason) => (Vec::new(), Some(reason)),
            };
            backends.extend(instances.into_iter().filter_map(|one| backend(slot, one, reason.is_none())));
            reasons.insert(slot.port, (slot.service.clone(), reason));
        }

        // What is no longer listed has to lose its connections. For a guard, no further request may pass.
        for (key @ (port, _), old) in &self.backends {
            let state = match reasons.get(port) {
                Some((_, Some(ProxyReason::ForeignRule))) => State::Cut,
                _ if self.table.check_unguarded(&old.service).is_err() => State::Cut,
                _ if routing.slots.at(*port).is_some_and(|slot| self.table.is_contested(slot)) => {
                    State::Closing(CONTESTED_IDLE_MAX)
                }
                _ if matches!(old.state, State::Closing(_)) => old.state,
                _ => State::Closing(model::ConnectionPolicy::default().drain_timeout),
            };
            let instances = routing.services.get(&old.service).into_iter().flat_map(|service| &service.instances);
            if instances.clone().any(|one| one.alloc_id == old.alloc_id) {
                backends.entry(*key).or_insert_with(|| Backend { state, ..old.clone() });
            }
        }
        self.log(reasons);
        std::mem::replace(&mut self.backends, backends) != self.backends
    }

    /// Removes the instances whose connections from the load balancer are to be reset now.
    pub fn take_cut(&mut self) -> Vec<SocketAddrV4> {
        self.backends.extract_if(.., |_, backend| backend.state == State::Cut).map(|((_, at), _)| at).collect()
    }

    /// The instances that are losing their connections from the load balancer, with how long one may be idle.
    pub fn closing(&self) -> BTreeMap<SocketAddrV4, Duration> {
        let idle_max = |(&(_, at), backend): (&(u16, SocketAddrV4), &Backend)| match backend.state {
            State::Closing(idle_max) => Some((at, idle_max)),
            _ => None,
        };
        self.backends.iter().filter_map(idle_max).collect()
    }

    /// Forgets one of [`Self::closing`] that has lost them all.
    pub fn on_closed(&mut self, instance: SocketAddrV4) {
        self.backends.retain(|(_, at), backend| *at != instance || !matches!(backend.state, State::Closing(_)));
    }

    /// What the kernel's maps are to have. Without an instance, the port is simply the ingress's.
    pub fn for_kernel(&self, settings: &SlotSettings) -> Vec<SlotShortcut> {
        let mut by_slot: BTreeMap<u16, SlotShortcut> = BTreeMap::new();
        for (&(port, address), Backend { service, network, state, .. }) in &self.backends {
            let clients = settings.clients.clone();
            let empty = SlotShortcut { port, service: service.clone(), clients, instances: Vec::new() };
            let instance = SlotInstance { address, network: *network, takes_connections: *state == State::Open };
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
                State::Open | State::Idle | State::Cut => return,
                State::Paused => "5s",
                State::Closing(_) => "1s",
            };
            instance.meta.insert("mesh.max_connection_age".to_owned(), age_max.to_owned());
        })
    }

    fn changed(&self, routing: &RoutingSnapshot, change: impl Fn(&mut Instance, u16, State)) -> RoutingSnapshot {
        let mut routing = routing.clone();
        for (&(port, address), backend) in &self.backends {
            let Some(service) = routing.services.get_mut(&backend.service) else { continue };
            let mut instances = Arc::make_mut(service).instances.iter_mut();
            if let Some(found) = instances.find(|one| one.alloc_id == backend.alloc_id && one.port == address.port()) {
                change(Arc::make_mut(found), port, backend.state);
            }
        }
        routing
    }

    fn log(&mut self, reasons: BTreeMap<u16, (String, Option<ProxyReason>)>) {
        for (port, state @ (service, reason)) in &reasons {
            match reason {
                _ if self.logged.get(port) == Some(state) => {}
                None => tracing::info!(port, service, "the kernel serves a slot"),
                Some(reason) => tracing::info!(port, service, %reason, "the ingress serves a slot"),
            }
        }
        self.logged = reasons;
    }
}

pub fn is_of_balancer(socket: &bpf_loader::AcceptedSocket, balancers: &[IpNet]) -> bool {
    balancers.iter().any(|range| range.contains(&socket.client.ip().to_canonical()))
}

fn backend(slot: &Slot, instance: &Instance, is_open: bool) -> Option<((u16, SocketAddrV4), Backend)> {
    let IpAddr::V4(address) = instance.address else { return None };
    // An instance that has not passed the probe has never had a connection from the balancer.
    let state = match instance.is_active() && instance.weight > 0 && instance.balancing.keeps_idle_connections {
        true if is_open => State::Open,
        true => State::Paused,
        false => State::Idle,
    };
    let Instance { alloc_id, network, port, .. } = *instance;
    let backend = Backend { service: slot.service.clone(), alloc_id, network, state };
    Some(((slot.port, SocketAddrV4::new(address, port)), backend))
}
