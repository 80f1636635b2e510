//! Routing data for agents, from which they answer DNS queries and fill the data path: a consistent picture
//! of one generation.

pub mod addresses;
mod awaited;
pub mod held;
pub mod journal;
pub mod limits;
pub mod mapped_ipv6;
pub mod node;
pub mod nodes;
pub mod scaling;
pub mod slots;

use crate::diff::changed;
use crate::discovery::builtin::RoutedServers;
use crate::discovery::external::ExternalNode;
use crate::discovery::prepared_query::PreparedQuery;
use crate::federation::routed::{FederationDelta, RoutedFederation};
use crate::ids::{AllocId, Generation, NodeId, QueryId};
use crate::mesh::guard::RoutedAlloc;
use crate::mesh::routed::{MeshDelta, RoutedMesh};
use crate::node::NodeStatus;
use crate::routing::addresses::Addresses;
use crate::routing::held::HeldRoutes;
use crate::routing::mapped_ipv6::MappedIpv6Prefix;
use crate::routing::node::RoutedNode;
use crate::routing::nodes::{NodeChange, RoutedNodes};
use crate::routing::scaling::ServiceScaling;
use crate::routing::slots::Slots;
use crate::service::instance::Instance;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

/// Cheap to clone: unchanged parts are shared with the next state.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct RoutingSnapshot {
    pub generation: Generation,
    pub nodes: RoutedNodes,
    pub services: RoutedServices,
    /// Allocations with services. Empty while no service wants intentions enforced.
    pub allocs: RoutedAllocs,
    /// The prepared queries, which DNS answers.
    pub queries: RoutedQueries,
    /// Nodes without an agent, by name. Only DNS uses them.
    pub external_nodes: OrdMap<String, Arc<ExternalNode>>,
    /// Only DNS uses them.
    pub servers: Arc<RoutedServers>,
    pub addresses: Arc<Addresses>,
    pub slots: Arc<Slots>,
    pub mesh: RoutedMesh,
    pub federation: RoutedFederation,
    /// `None` from a server without IPv6 support; agents then use no IPv6.
    pub ipv6_prefix: Option<MappedIpv6Prefix>,
}

/// Services by name.
pub type RoutedServices = OrdMap<String, Arc<RoutedService>>;

pub type RoutedQueries = OrdMap<QueryId, Arc<PreparedQuery>>;

pub type RoutedAllocs = OrdMap<AllocId, Arc<RoutedAlloc>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoutedService {
    pub name: String,
    /// The service's virtual address, which does not change while the service's name is known.
    pub vip: IpAddr,
    /// All registered instances, including critical and draining ones, ordered by allocation and port.
    pub instances: Vec<Arc<Instance>>,
    /// The ports that jobs declare, even if no instance has them.
    pub ports: Vec<VipPort>,
    pub scaling: ServiceScaling,
    pub held: HeldRoutes,
}

/// A port of a service's virtual address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VipPort {
    /// [`crate::EVERY_PORT`] stands for all ports.
    pub port: u16,
    /// Whether the port also accepts UDP.
    pub accepts_udp: bool,
}

/// The difference between two states.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct RoutingDelta {
    /// The generation that the delta applies to.
    pub base: Generation,
    pub generation: Generation,
    /// New or changed nodes.
    pub nodes: Vec<RoutedNode>,
    pub removed_nodes: Vec<NodeId>,
    /// Changes of new or changed services.
    pub services: Vec<ServiceDelta>,
    pub removed_services: Vec<String>,
    /// New or changed allocations.
    pub allocs: Vec<RoutedAlloc>,
    pub removed_allocs: Vec<AllocId>,
    /// New or changed queries.
    pub queries: Vec<PreparedQuery>,
    pub removed_queries: Vec<QueryId>,
    /// New or changed external nodes.
    pub external_nodes: Vec<ExternalNode>,
    pub removed_external_nodes: Vec<String>,
    /// Set if they have changed.
    pub servers: Option<Arc<RoutedServers>>,
    /// Likewise.
    pub addresses: Option<Arc<Addresses>>,
    /// Likewise.
    pub slots: Option<Arc<Slots>>,
    pub mesh: MeshDelta,
    pub federation: FederationDelta,
    /// Never changes, but is repeated for agents that got the base from an older server.
    pub ipv6_prefix: Option<MappedIpv6Prefix>,
    /// The digest of the resulting state, if the agent has to check its own.
    pub digest: Option<u64>,
}

/// The changes of one service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceDelta {
    pub name: String,
    pub vip: IpAddr,
    /// All instances of every allocation that has a new or changed one.
    pub instances: Vec<Arc<Instance>>,
    /// Allocations that no longer have instances.
    pub removed: Vec<AllocId>,
    /// `instances` is the complete list.
    pub is_full: bool,
    /// All ports that jobs declare.
    pub ports: Vec<VipPort>,
    pub scaling: ServiceScaling,
    pub held: HeldRoutes,
}

impl RoutedService {
    /// `instances` must be sorted already.
    pub fn new(name: impl Into<String>, vip: impl Into<IpAddr>, instances: impl IntoIterator<Item = Instance>) -> Self {
        let instances = instances.into_iter().map(Arc::new).collect();
        Self {
            name: name.into(),
            vip: vip.into(),
            instances,
            ports: Vec::new(),
            scaling: ServiceScaling::Fixed,
            held: HeldRoutes::default(),
        }
    }

    pub fn by_name(services: impl IntoIterator<Item = Self>) -> RoutedServices {
        services.into_iter().map(|service| (service.name.clone(), Arc::new(service))).collect()
    }

    /// The instances from which settings for the whole service may come. One that does not serve yet counts only while
    /// there is no other, so that a service's restrictions hold from its first moment.
    pub fn deciding_instances(&self) -> impl Iterator<Item = &Arc<Instance>> + Clone {
        // Nothing records whether a registered instance has ever served.
        let is_proven = |one: &Instance| !one.balancing.is_starting && (!one.is_registered() || one.is_active());
        let has_proven = self.instances.iter().any(|one| is_proven(one));
        self.instances.iter().filter(move |one| !has_proven || is_proven(one))
    }

    /// The settings of the whole service. They follow the stable version until its canaries are promoted.
    pub fn balancing(&self) -> crate::Balancing {
        let has_stable = self.deciding_instances().any(|instance| !instance.balancing.is_canary);
        let deciding = self.deciding_instances().filter(|instance| !has_stable || !instance.balancing.is_canary);
        let requested = deciding.map(|instance| instance.balancing.clone());
        let mut merged = requested.reduce(crate::Balancing::merge).unwrap_or_default();
        if let Some(standby) = self.standby() {
            merged.allow.clone_from(&standby.allow);
        } else if !self.held.allow.is_empty() && self.instances.iter().all(|one| one.balancing.is_starting) {
            merged.allow.clone_from(&self.held.allow);
        }
        merged
    }

    fn delta_from(&self, older: &[Arc<Instance>]) -> ServiceDelta {
        let is_new = |of_alloc: &&[Arc<Instance>]| instances_of(older, of_alloc[0].alloc_id) != *of_alloc;
        let removed = by_alloc(older).map(|of_alloc| of_alloc[0].alloc_id);
        ServiceDelta {
            name: self.name.clone(),
            vip: self.vip,
            instances: by_alloc(&self.instances).filter(is_new).flatten().cloned().collect(),
            removed: removed.filter(|id| instances_of(&self.instances, *id).is_empty()).collect(),
            is_full: false,
            ports: self.ports.clone(),
            scaling: self.scaling.clone(),
            held: self.held.clone(),
        }
    }

    fn apply(&mut self, delta: ServiceDelta) {
        let changed: BTreeSet<AllocId> =
            delta.instances.iter().map(|instance| instance.alloc_id).chain(delta.removed).collect();
        self.vip = delta.vip;
        self.ports = delta.ports;
        self.scaling = delta.scaling;
        self.held = delta.held;
        let mut new = delta.instances;
        new.sort_by_key(|instance| (instance.alloc_id, instance.port));
        let current = if delta.is_full { Vec::new() } else { std::mem::take(&mut self.instances) };
        self.instances = Vec::with_capacity(current.len() + new.len());
        // Merge the two sorted lists. A binary search finds each changed allocation, so the thousands of instances
        // between them are not read.
        let mut current = current.into_iter();
        let mut new = new.into_iter();
        for id in changed {
            let unchanged = current.as_slice().partition_point(|instance| instance.alloc_id < id);
            self.instances.extend(current.by_ref().take(unchanged));
            // Skip the allocation's old instances, and take its new ones.
            while current.as_slice().first().is_some_and(|instance| instance.alloc_id == id) {
                current.next();
            }
            let added = new.as_slice().iter().take_while(|instance| instance.alloc_id == id).count();
            self.instances.extend(new.by_ref().take(added));
        }
        self.instances.extend(current);
    }
}

impl RoutingSnapshot {
    /// All nodes, except dead ones whose name another machine has taken over. Those stay known for a while.
    pub fn named_nodes(&self) -> impl Iterator<Item = &RoutedNode> {
        let is_alive = |node: &&RoutedNode| node.status != NodeStatus::Down;
        let nodes = self.nodes.iter().map(Arc::as_ref);
        let taken: BTreeSet<&str> = nodes.clone().filter(is_alive).map(|node| node.name.as_str()).collect();
        nodes.filter(move |node| is_alive(node) || !taken.contains(node.name.as_str()))
    }

    /// The number of nodes, allocations, services, instances and other entries.
    pub fn rows(&self) -> usize {
        self.nodes.len()
            + self.external_nodes.len()
            + self.allocs.len()
            + self.mesh.allocs.len()
            + self.mesh.entries.len()
            + self.mesh.intentions.len()
            + self.federation.imports.len()
            + self.services.values().map(|service| 1 + service.instances.len()).sum::<usize>()
    }

    /// The delta that turns `self` into `newer`.
    pub fn delta_to(&self, newer: &RoutingSnapshot) -> RoutingDelta {
        let (nodes, removed_nodes) = difference(&self.nodes, &newer.nodes);
        let mut services = Vec::new();
        let mut removed_services = Vec::new();
        for (old, new) in self.services_changed(newer) {
            match new {
                Some(new) => services.push(new.delta_from(old.map_or(&[], |old| &old.instances))),
                None => removed_services.extend(old.map(|old| old.name.clone())),
            }
        }
        let (allocs, removed_allocs) = changed(&self.allocs, &newer.allocs);
        let (queries, removed_queries) = changed(&self.queries, &newer.queries);
        let (external_nodes, removed_external_nodes) = changed(&self.external_nodes, &newer.external_nodes);
        RoutingDelta {
            base: self.generation,
            generation: newer.generation,
            nodes,
            removed_nodes,
            services,
            removed_services,
            allocs,
            removed_allocs,
            queries,
            removed_queries,
            external_nodes,
            removed_external_nodes,
            servers: (self.servers != newer.servers).then(|| Arc::clone(&newer.servers)),
            addresses: (self.addresses != newer.addresses).then(|| Arc::clone(&newer.addresses)),
            slots: (self.slots != newer.slots).then(|| Arc::clone(&newer.slots)),
            mesh: self.mesh.delta_to(&newer.mesh),
            federation: self.federation.delta_to(&newer.federation),
            ipv6_prefix: newer.ipv6_prefix,
            digest: None,
        }
    }

    /// The services that differ, before and after. Skips everything that both states share.
    pub fn services_changed<'a>(
        &'a self,
        newer: &'a RoutingSnapshot,
    ) -> impl Iterator<Item = (Option<&'a RoutedService>, Option<&'a RoutedService>)> {
        self.services.diff(&newer.services).map(|change| match change {
            DiffItem::Add(_, new) => (None, Some(&**new)),
            DiffItem::Update { old: (_, old), new: (_, new) } => (Some(&**old), Some(&**new)),
            DiffItem::Remove(_, old) => (Some(&**old), None),
        })
    }

    /// Applies a delta. Returns false and changes nothing if the delta has another base.
    pub fn apply(&mut self, delta: RoutingDelta) -> bool {
        if delta.base != self.generation {
            return false;
        }
        for id in delta.removed_nodes {
            self.nodes.remove(id);
        }
        for node in delta.nodes {
            self.nodes.insert(Arc::new(node));
        }
        for name in &delta.removed_services {
            self.services.remove(name);
        }
        for service in delta.services {
            let unknown = || Arc::new(RoutedService::new(&service.name, service.vip, []));
            let known = self.services.entry(service.name.clone()).or_insert_with(unknown);
            Arc::make_mut(known).apply(service);
        }
        for id in &delta.removed_allocs {
            self.allocs.remove(id);
        }
        self.allocs.extend(delta.allocs.into_iter().map(|alloc| (alloc.id, Arc::new(alloc))));
        for id in &delta.removed_queries {
            self.queries.remove(id);
        }
        self.queries.extend(delta.queries.into_iter().map(|query| (query.id, Arc::new(query))));
        for name in &delta.removed_external_nodes {
            self.external_nodes.remove(name);
        }
        self.external_nodes.extend(delta.external_nodes.into_iter().map(|node| (node.name.clone(), Arc::new(node))));
        if let Some(servers) = delta.servers {
            self.servers = servers;
        }
        if let Some(addresses) = delta.addresses {
            self.addresses = addresses;
        }
        if let Some(slots) = delta.slots {
            self.slots = slots;
        }
        self.mesh.apply(delta.mesh);
        self.federation.apply(delta.federation);
        self.generation = delta.generation;
        self.ipv6_prefix = delta.ipv6_prefix.or(self.ipv6_prefix);
        true
    }
}

impl RoutingDelta {
    /// How many of [`RoutingSnapshot::rows`] it changes.
    pub fn rows(&self) -> usize {
        let services = self.services.iter().map(|service| 1 + service.instances.len() + service.removed.len());
        let allocs = self.allocs.len() + self.removed_allocs.len();
        let nodes = self.nodes.len() + self.removed_nodes.len();
        let external_nodes = self.external_nodes.len() + self.removed_external_nodes.len();
        let others = self.mesh.rows() + self.federation.rows() + self.removed_services.len();
        services.sum::<usize>() + allocs + nodes + external_nodes + others
    }
}

/// Changed nodes, and ids of removed ones.
fn difference(older: &RoutedNodes, newer: &RoutedNodes) -> (Vec<RoutedNode>, Vec<NodeId>) {
    let mut changed = Vec::new();
    let mut removed = Vec::new();
    for change in NodeChange::between(older, newer) {
        match change.new {
            Some(node) => changed.push(node.clone()),
            None => removed.push(change.id),
        }
    }
    (changed, removed)
}

fn by_alloc(instances: &[Arc<Instance>]) -> impl Iterator<Item = &[Arc<Instance>]> {
    instances.chunk_by(|one, next| one.alloc_id == next.alloc_id)
}

/// The instances of one allocation, in a list sorted by allocation.
fn instances_of(instances: &[Arc<Instance>], id: AllocId) -> &[Arc<Instance>] {
    let from = instances.partition_point(|instance| instance.alloc_id < id);
    let count = instances[from..].partition_point(|instance| instance.alloc_id == id);
    &instances[from..from + count]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Index, JobId};
    use crate::service::balancing::Balancing;
    use crate::service::check::Health;
    use crate::service::instance::InstanceNetwork;
    use std::collections::BTreeMap;
    use std::net::Ipv4Addr;

    const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 43, 0, 1));

    fn instance(alloc: u128, port: u16) -> Arc<Instance> {
        Arc::new(Instance {
            service: "web".to_owned(),
            job_id: JobId::new("", "web"),
            alloc_id: AllocId::from_random(alloc),
            node_id: NodeId::from_random(1),
            node_name: String::new(),
            datacenter: String::new(),
            address: VIP,
            port,
            vip_port: None,
            tags: Vec::new(),
            meta: BTreeMap::new(),
            weight: 1,
            network: InstanceNetwork::Bridge,
            health: Health::Passing,
            draining: false,
            modified_at_index: Index(1),
            balancing: Balancing::default(),
            advertised_addr: None,
            connect_port: None,
        })
    }

    fn delta(base: u64, instances: Vec<Arc<Instance>>, removed: &[u128]) -> RoutingDelta {
        let removed = removed.iter().map(|alloc| AllocId::from_random(*alloc)).collect();
        let ports = vec![VipPort { port: 80, accepts_udp: base == 0 }];
        let web = ServiceDelta {
            name: "web".to_owned(),
            vip: VIP,
            instances,
            removed,
            is_full: false,
            ports,
            scaling: crate::ServiceScaling::Fixed,
            held: HeldRoutes::default(),
        };
        let generation = Generation(base + 1);
        let base = Generation(base);
        RoutingDelta { base, generation, services: vec![web], ..RoutingDelta::default() }
    }

    #[test]
    fn a_change_of_one_node_copies_no_other() {
        let node = |number, status| RoutedNode {
            id: NodeId::from_random(number),
            name: format!("n{number}"),
            datacenter: String::new(),
            address: VIP,
            blocks: Vec::new(),
            status,
            zone: String::new(),
            meta: BTreeMap::new(),
            mtu: None,
            is_awaited: false,
            further_addresses: Vec::new(),
        };
        let nodes = [1, 2, 3].map(|number| Arc::new(node(number, NodeStatus::Ready))).into();
        let before = RoutingSnapshot { nodes, ..RoutingSnapshot::default() };
        let nodes = vec![node(1, NodeStatus::Down)];
        let removed_nodes = vec![NodeId::from_random(2)];
        let mut after = before.clone();
        let delta = RoutingDelta { nodes, removed_nodes, ..RoutingDelta::default() };
        assert!(after.apply(delta.clone()));
        assert_eq!(before.delta_to(&after), delta);
        assert!(Arc::ptr_eq(before.nodes.iter().nth(2).unwrap(), after.nodes.iter().nth(1).unwrap()));
    }

    #[test]
    fn a_delta_applies_only_to_its_base() {
        let mut state = RoutingSnapshot::default();
        assert!(state.apply(delta(0, vec![instance(1, 80), instance(1, 81), instance(3, 80)], &[])));
        assert!(!state.apply(delta(0, Vec::new(), &[3])));
        assert!(state.apply(delta(1, vec![instance(2, 80), instance(1, 82)], &[3])));
        assert_eq!(state.services["web"].instances, [instance(1, 82), instance(2, 80)]);
        let mut second = RoutingSnapshot::default();
        assert!(second.apply(delta(0, vec![instance(1, 80), instance(3, 80)], &[])));
        assert_eq!(second.delta_to(&state).services, delta(1, vec![instance(1, 82), instance(2, 80)], &[3]).services);
        let removed = vec!["web".to_owned()];
        let base = state.generation;
        let generation = Generation(9);
        assert!(state.apply(RoutingDelta { base, generation, removed_services: removed, ..RoutingDelta::default() }));
        assert_eq!(state, RoutingSnapshot { generation, ..RoutingSnapshot::default() });
    }
}
