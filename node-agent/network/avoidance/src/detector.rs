//! Passes events to the three sources of verdicts, and combines what they find.

use crate::instances::Instances;
use crate::nodes::Nodes;
use crate::reports::{self, Reports};
use crate::verdict;
use crate::{Action, Body, Cause, Context, FailedConnections, InstanceKey, LocalHealth, Message, PortState, Verdicts};
use model::{Health, Instance, InstanceNetwork, NodeId, RoutedService, RoutingSnapshot};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// The kernel reports a failed handshake within this many ticks, and cannot tell this node's own probes from others.
const ECHO_TICKS: u64 = 2;

pub struct Detector {
    context: Context,
    nodes: Nodes,
    instances: Instances,
    reports: Reports,
    /// The instances that the routing lists on this node, by service.
    listed: BTreeMap<String, Vec<Arc<Instance>>>,
    /// The silent nodes and their instances, as of the last tick or routing.
    silent: (BTreeSet<NodeId>, Vec<InstanceKey>),
    /// When each port was last probed, unless it has accepted since.
    probed_at: BTreeMap<SocketAddr, u64>,
    /// Own instances that the routing lists as critical, and whose checks have passed while no server could hear of it.
    recovered: BTreeSet<InstanceKey>,
    actions: Vec<Action>,
}

impl Detector {
    /// `secret` must be random.
    pub fn new(own: NodeId, secret: u64) -> Self {
        Self {
            context: Context { own, routing: RoutingSnapshot::default(), now: 0, secret },
            nodes: Nodes::default(),
            instances: Instances::default(),
            reports: Reports::default(),
            listed: BTreeMap::new(),
            silent: Default::default(),
            probed_at: BTreeMap::new(),
            recovered: BTreeSet::new(),
            actions: Vec::new(),
        }
    }

    pub fn routing(&self) -> &RoutingSnapshot {
        &self.context.routing
    }

    pub fn own_instances(&self) -> impl Iterator<Item = &Arc<Instance>> {
        self.listed.values().flatten()
    }

    /// Of several causes, an instance gets the one that says most.
    pub fn verdicts(&self) -> Verdicts {
        let mut verdicts = Verdicts::new();
        verdicts.extend(self.instances.verdicts());
        for (key, reported) in self.reports.verdicts() {
            let cause = verdicts.entry(key).or_insert(reported);
            if reported != Cause::Restarting || *cause == Cause::Probation {
                *cause = reported;
            }
        }
        verdicts.extend(self.silent.1.iter().map(|key| (key.clone(), Cause::NodeSilent)));
        verdicts
    }

    /// The routing by which the node is to forward.
    pub fn effective_routing(&self, verdicts: &Verdicts) -> RoutingSnapshot {
        verdict::apply(&verdict::with_recovered(&self.context.routing, &self.recovered), verdicts)
    }

    /// Looks for own instances that have recovered, and returns whether they have changed. With a session, the servers soon
    /// list them as passing, so only those of the time without it are kept until then.
    pub fn review_recovered(&mut self, has_session: bool) -> bool {
        let critical = self.own_instances().filter(|instance| instance.health == Health::Critical);
        let recovered: BTreeSet<InstanceKey> = critical
            .map(|instance| InstanceKey::of(instance))
            .filter(|key| self.reports.health.passing.contains(key) && (!has_session || self.recovered.contains(key)))
            .collect();
        let has_changed = recovered != self.recovered;
        self.recovered = recovered;
        has_changed
    }

    pub fn take_actions(&mut self) -> Vec<Action> {
        for action in &self.actions {
            if let Action::Connect(address) = action {
                self.probed_at.insert(as_kernel_sees(*address), self.context.now);
            }
        }
        std::mem::take(&mut self.actions)
    }

    pub fn take_failed_connections(&mut self) -> BTreeMap<InstanceKey, FailedConnections> {
        std::mem::take(&mut self.instances.failed)
    }

    pub fn on_routing(&mut self, mut routing: RoutingSnapshot) {
        if routing.nodes.get(self.context.own).is_some_and(|own| !own.status.is_reachable()) {
            self.keep_own_instances(&mut routing);
        }
        let before = std::mem::replace(&mut self.context.routing, routing);
        for (old, new) in before.services_changed(&self.context.routing) {
            if let Some(old) = old {
                self.listed.remove(&old.name);
            }
            for own in new.iter().flat_map(|new| &new.instances).filter(|one| one.node_id == self.context.own) {
                self.listed.entry(own.service.clone()).or_default().push(Arc::clone(own));
            }
        }
        if before.nodes != self.context.routing.nodes {
            self.nodes.on_nodes_changed(&self.context);
        }
        self.instances.on_routing(&self.context);
        self.reports.on_routing(&self.context);
        self.list_silent();
    }

    /// The servers take the instances of a node that its peers do not reach out of the routing. Its own clients reach them.
    fn keep_own_instances(&self, routing: &mut RoutingSnapshot) {
        for (name, own) in &self.listed {
            let Some(before) = self.context.routing.services.get(name) else { continue };
            let present = own.iter().filter(|instance| self.reports.health.present.contains(&instance.alloc_id));
            let mut service = match routing.services.get(name) {
                Some(now) => RoutedService::clone(now),
                None => RoutedService { instances: Vec::new(), ..RoutedService::clone(before) },
            };
            service.instances.retain(|instance| instance.node_id != self.context.own);
            service.instances.extend(present.cloned());
            service.instances.sort_by_key(|instance| (instance.alloc_id, instance.port));
            if !service.instances.is_empty() {
                routing.services.insert(name.clone(), Arc::new(service));
            }
        }
    }

    /// Goes on with an earlier agent's verdicts, after the first routing.
    pub fn restore(&mut self, verdicts: Verdicts) {
        for (key, cause) in verdicts {
            let Some(instance) = key.find_active(&self.context.routing) else { continue };
            match cause {
                Cause::CheckFailed if instance.node_id != self.context.own => {
                    self.reports.restore(&self.context, key, cause)
                }
                Cause::Refused | Cause::Unanswered => self.instances.put_on_probation(&self.context, instance),
                _ => self.put_on_probation(&[key]),
            }
        }
    }

    /// Also due after a new routing, which `health` must not be older than.
    pub fn on_local_health(&mut self, health: LocalHealth) {
        self.reports.health = health;
        let recovered = self.reports.compare(&self.context, self.listed.values().flatten(), &mut self.actions);
        self.put_on_probation(&recovered);
    }

    /// `attempts` are the addresses with handshakes that have not completed, each with its number of forwarded SYNs.
    pub fn on_tick(&mut self, mut attempts: BTreeMap<SocketAddr, u64>) {
        self.context.now += 1;
        self.probed_at.retain(|_, at| *at + ECHO_TICKS >= self.context.now);
        attempts.retain(|address, syns| *syns > 0 || !self.probed_at.contains_key(address));

        if attempts.values().any(|syns| *syns > 0) {
            self.nodes.on_client(&self.context);
        } else if !attempts.is_empty() {
            self.nodes.on_local_caller();
        }
        let returned = self.nodes.on_tick(&self.context, &mut self.actions);
        // A node may return from a reboot, and its hints have not arrived meanwhile.
        let of_returned = self.instances_on(&returned);
        self.put_on_probation(&of_returned);
        reports::query(&self.context, of_returned, &mut self.actions);
        if self.silent.0 != self.nodes.silent() {
            self.list_silent();
        }

        let expired = self.reports.on_tick(&self.context, &mut self.actions);
        self.put_on_probation(&expired);
        if !attempts.is_empty() {
            self.on_attempts(&attempts);
        }
        self.instances.on_tick(&self.context, &mut self.nodes, &mut self.actions);
    }

    fn on_attempts(&mut self, attempts: &BTreeMap<SocketAddr, u64>) {
        let context = &self.context;
        let mut suspects = Vec::new();
        for instance in context.routing.services.values().flat_map(|service| &service.instances) {
            // Callers that have looked the instance up connect to its host port.
            let addresses = [SocketAddr::new(instance.address, instance.port), instance.advertised_addr()];
            let Some(syns) = addresses.iter().find_map(|address| attempts.get(address)) else { continue };
            let key = InstanceKey::of(instance);
            if instance.is_active() && !self.reports.is_conclusive(&key) {
                self.instances.suspect(context, instance, *syns);
                suspects.push(key);
            }
        }
        reports::query(context, suspects, &mut self.actions);

        // This also covers the ports of mesh proxies, and instances that cannot be examined.
        let addresses: BTreeSet<IpAddr> = attempts.keys().map(SocketAddr::ip).collect();
        for node in crate::peers(&context.routing, context.own) {
            let mut in_blocks =
                node.blocks.iter().flat_map(|block| addresses.range(block.network()..=block.broadcast()));
            if addresses.contains(&node.address) || in_blocks.next().is_some() {
                self.nodes.suspect(context, node.id, &mut self.actions);
            }
        }
    }

    pub fn on_probe_answer(&mut self, from: IpAddr, nonce: u64) {
        if self.context.asked_at(nonce).is_some() {
            self.nodes.on_probe_answer(&self.context, from);
        }
    }

    pub fn on_port_answer(&mut self, from: SocketAddr, state: PortState) {
        if state == PortState::Open {
            self.probed_at.remove(&as_kernel_sees(from));
        }
        self.nodes.on_port_answer(&self.context, from);
        self.instances.on_port_answer(&self.context, from, state, &mut self.actions);
    }

    /// The caller has checked that the message is from the address of the node that it names.
    pub fn on_message(&mut self, Message { from, body }: Message) {
        match body {
            Body::NodeSilent(id) => self.nodes.suspect(&self.context, id, &mut self.actions),
            Body::InstancesFailed(keys) => {
                let keys = keys.iter().map(|key| key.as_known_on(from, &self.context.routing));
                let keys = keys.filter(|key| !self.reports.has_verdict(key));
                reports::query(&self.context, keys, &mut self.actions);
            }
            Body::Query { nonce, instances } => {
                self.actions.push(Action::Send(from, self.reports.answer(&self.context, nonce, instances)));
            }
            Body::Answer { nonce, instances } => {
                let Some(asked_at) = self.context.asked_at(nonce) else { return };
                self.instances.on_agent_answer(from);
                let recovered = self.reports.on_answer(&self.context, from, asked_at, instances);
                self.put_on_probation(&recovered);
            }
            Body::GenerationQuery | Body::Generation(_) | Body::Sources(_) => {}
        }
    }

    /// A task without checks runs before it listens, so even its own agent's word does not bring an instance back.
    fn put_on_probation(&mut self, keys: &[InstanceKey]) {
        for instance in keys.iter().filter_map(|key| key.find_active(&self.context.routing)) {
            // An outside address may be silent to TCP for good.
            if instance.network != InstanceNetwork::External {
                self.instances.put_on_probation(&self.context, instance);
            }
        }
    }

    fn list_silent(&mut self) {
        let nodes = self.nodes.silent();
        let instances = self.instances_on(&nodes);
        self.silent = (nodes, instances);
    }

    fn instances_on(&self, nodes: &BTreeSet<NodeId>) -> Vec<InstanceKey> {
        if nodes.is_empty() {
            return Vec::new();
        }
        let all = self.context.routing.services.values().flat_map(|service| &service.instances);
        // A program may register another machine's address, which outlives the node.
        let on_nodes = all.filter(|one| {
            nodes.contains(&one.node_id) && !(one.is_registered() && one.network == InstanceNetwork::External)
        });
        on_nodes.filter(|instance| instance.is_active()).map(|instance| InstanceKey::of(instance)).collect()
    }
}

/// The kernel knows an IPv6 address of the overlay by the IPv4 address inside it.
fn as_kernel_sees(address: SocketAddr) -> SocketAddr {
    match address.ip() {
        IpAddr::V4(_) => address,
        IpAddr::V6(mapped) => (std::net::Ipv4Addr::from_bits(mapped.to_bits() as u32), address.port()).into(),
    }
}
