//! The routing data for agents, kept up to date incrementally: the cost of an update depends only
//! on what changed. Only the first update reads the whole catalog.

mod regions;
mod scaling;

use crate::features;
use crate::mesh::intention_key;
use crate::services::vip_ports;
use crate::watch::changes::diff_rows;
use crate::{ApplyContext, Catalog, Row};
use cluster_state::JobRecord;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use model::discovery::builtin::RoutedServers;
use model::{
    AllocId, ExternalNode, Generation, MappedIpv6Prefix, MeshDelta, Node, NodeId, NodeStatus, PreparedQuery,
    RoutedAlloc, RoutedNode, RoutingDelta, RoutingSnapshot, ServiceDelta, VipPort,
};
use regions::{DeclaringJobs, RegionRouting};
use route_tags::Overrides;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// Routing data: all nodes, and all services that are declared or have instances.
#[derive(Default)]
pub struct Routing {
    state: RoutingSnapshot,
    /// The catalog from which `state` was made.
    seen: Catalog,
    declared: DeclaringJobs,
    regions: RegionRouting,
    scaled: scaling::ScaledServices,
}

impl Catalog {
    /// Builds the routing data from scratch. To do so repeatedly, keep a [`Routing`] instead.
    pub fn routing(&self) -> RoutingSnapshot {
        let mut routing = Routing::default();
        routing.update(self);
        routing.state
    }

    /// The last index at which the result of [`Catalog::routing`] changed.
    pub fn routing_generation(&self) -> Generation {
        Generation(self.indexes.routing.0)
    }

    /// The route overrides in those of their keys that are wanted.
    pub fn route_overrides(&self, is_wanted: impl Fn(&str) -> bool) -> Overrides {
        let entries = self.store().kv_prefix(Overrides::KEY);
        let entries = entries.filter(|entry| Overrides::is_key(&entry.key) && is_wanted(&entry.key));
        let texts: Vec<_> = entries.map(|entry| (entry.key.as_str(), String::from_utf8_lossy(&entry.value))).collect();
        Overrides::parse(texts.iter().map(|(key, text)| (*key, &**text)))
    }

    pub fn routed_servers(&self) -> RoutedServers {
        RoutedServers {
            addresses: self.cluster.servers().map(|server| (server.name.clone(), server.rpc_address)).collect(),
            serves_nomad: self.nodes.iter().any(|node| node.runs_tasks()),
        }
    }

    /// Advances the routing if the servers are part of it.
    pub(crate) fn on_routed_servers_changed(&mut self, at: ApplyContext) {
        if self.routes_servers() {
            self.indexes.routing = at.index;
        }
    }

    fn route_node(&self, node: &Node) -> RoutedNode {
        let is_awaited = node.status == NodeStatus::Suspect && self.nodes.is_awaiting_rejoin(node.id);
        RoutedNode { is_awaited, further_addresses: self.further_addresses(node), ..routed_node(node) }
    }

    /// Those that agents are told of.
    pub(crate) fn further_addresses(&self, node: &Node) -> Vec<IpAddr> {
        let listed = node.attributes.get(RoutedNode::FURTHER_ADDRESSES_ATTRIBUTE);
        let addresses = listed.filter(|_| self.routes_further_addresses()).into_iter().flat_map(|list| list.split(','));
        addresses.filter_map(|address| address.parse().ok()).take(RoutedNode::FURTHER_ADDRESSES_MAX).collect()
    }

    pub(crate) fn routes_further_addresses(&self) -> bool {
        self.feature_level >= features::CLOSED_BY_DEFAULT
    }

    fn routes_servers(&self) -> bool {
        self.feature_level >= features::ROUTED_SERVERS && !self.nodes.table().is_empty()
    }
}

impl Routing {
    pub fn state(&self) -> &RoutingSnapshot {
        &self.state
    }

    /// Updates the routing data to the catalog's state, and returns the difference.
    pub fn update(&mut self, catalog: &Catalog) -> RoutingDelta {
        let mut delta = RoutingDelta {
            base: self.state.generation,
            generation: catalog.routing_generation(),
            ipv6_prefix: catalog.cluster.first_certificate_der().map(MappedIpv6Prefix::of_cluster),
            ..RoutingDelta::default()
        };
        (delta.nodes, delta.removed_nodes) = self.nodes(catalog);

        // A service is routed while it has a virtual address and is declared, has instances, or is held or redirected.
        for (name, allocs) in self.affected_services(catalog) {
            let exists = self.declared.contains_key(&name)
                || catalog.services.instances_of(&name).next().is_some()
                || catalog.held_routes_of_service(&name).is_some()
                || catalog.is_redirected(&name);
            if let Some(vip) = catalog.services.vip(&name).filter(|_| exists) {
                if let Some(change) = self.service(catalog, name, vip, allocs) {
                    delta.services.push(change);
                }
            } else if self.state.services.contains_key(&name) {
                delta.removed_services.push(name);
            }
        }

        (delta.allocs, delta.removed_allocs) = self.allocs(catalog);
        diff_rows(
            self.seen.services.prepared_query_table(),
            catalog.services.prepared_query_table(),
            |Row { before, after }| match after {
                Some(query) => delta.queries.push(PreparedQuery::clone(&query)),
                None => delta.removed_queries.extend(before.map(|query| query.id)),
            },
        );
        (delta.external_nodes, delta.removed_external_nodes) = self.external_nodes(catalog);
        delta.mesh = self.mesh(catalog);
        delta.addresses = (*catalog.addresses() != self.state.addresses).then(|| Arc::clone(catalog.addresses()));
        delta.slots = (*catalog.mesh.slots() != self.state.slots).then(|| Arc::clone(catalog.mesh.slots()));

        // Other regions and the servers come last, because their part depends on the changes of nodes and services.
        let mut federation = self.state.federation.clone();
        self.regions.update(&mut federation, &self.seen, catalog, &delta, &self.declared);
        delta.federation = self.state.federation.delta_to(&federation);
        let have_nodes_changed = !delta.nodes.is_empty() || !delta.removed_nodes.is_empty();
        let is_same_level = self.seen.feature_level == catalog.feature_level;
        if have_nodes_changed || !is_same_level || self.seen.cluster.server_table() != catalog.cluster.server_table() {
            let servers = if catalog.routes_servers() { catalog.routed_servers() } else { RoutedServers::default() };
            delta.servers = (servers != *self.state.servers).then(|| Arc::new(servers));
        }

        self.state.apply(delta.clone());
        self.seen = catalog.clone();
        delta
    }

    /// The new or changed nodes, and the ids of those that are gone.
    fn nodes(&self, catalog: &Catalog) -> (Vec<RoutedNode>, Vec<NodeId>) {
        let mut changed = Vec::new();
        let mut removed = Vec::new();
        if self.seen.routes_further_addresses() != catalog.routes_further_addresses() {
            changed.extend(catalog.nodes.iter().map(|node| catalog.route_node(node)));
            changed.retain(|node| self.state.nodes.get(node.id) != Some(node));
            removed.extend(self.state.nodes.iter().map(|node| node.id).filter(|id| catalog.nodes.get(*id).is_none()));
            return (changed, removed);
        }

        diff_rows(self.seen.nodes.table(), catalog.nodes.table(), |Row { before, after }| {
            match (before.map(|node| self.seen.route_node(&node)), after.map(|node| catalog.route_node(&node))) {
                (Some(before), None) => removed.push(before.id),
                (before, Some(after)) if before.as_ref() != Some(&after) => changed.push(after),
                _ => {}
            }
        });
        (changed, removed)
    }

    /// The new or changed external nodes, and the names of those that are gone.
    fn external_nodes(&self, catalog: &Catalog) -> (Vec<ExternalNode>, Vec<String>) {
        let routed = |of: &Catalog| {
            if of.routes_external_nodes() { of.registrations.external_node_table().clone() } else { OrdMap::new() }
        };
        let mut changed = Vec::new();
        let mut removed = Vec::new();
        diff_rows(&routed(&self.seen), &routed(catalog), |Row { before, after }| match after {
            Some(node) => changed.push(ExternalNode::clone(&node)),
            None => removed.extend(before.map(|node| node.name.clone())),
        });
        (changed, removed)
    }

    /// The new or changed allocations, and the ids of those that are gone. When no caller may be refused
    /// any more, all allocations count as gone.
    fn allocs(&self, catalog: &Catalog) -> (Vec<RoutedAlloc>, Vec<AllocId>) {
        let mut changed = Vec::new();
        let mut removed = Vec::new();
        if !catalog.routes_allocs() {
            return (changed, self.state.allocs.keys().copied().collect());
        }
        // When other allocations than before are to be routed, all are compared with what agents have.
        if !self.seen.routes_allocs() || self.seen.restrictions().apply != catalog.restrictions().apply {
            changed.extend(catalog.allocs.iter().flat_map(|alloc| catalog.routed_alloc(alloc)));
            let routed: BTreeSet<AllocId> = changed.iter().map(|alloc| alloc.id).collect();
            removed.extend(self.state.allocs.keys().filter(|id| !routed.contains(id)));
            changed.retain(|alloc| self.state.allocs.get(&alloc.id).is_none_or(|known| **known != *alloc));
            return (changed, removed);
        }

        diff_rows(self.seen.allocs.table(), catalog.allocs.table(), |Row { before, after }| {
            let before = before.map(|alloc| catalog.routed_alloc(&alloc)).unwrap_or_default();
            let after = after.map(|alloc| catalog.routed_alloc(&alloc)).unwrap_or_default();
            removed.extend(before.iter().map(|old| old.id).filter(|id| after.iter().all(|new| new.id != *id)));
            changed.extend(after.into_iter().filter(|new| !before.contains(new)));
        });
        (changed, removed)
    }

    fn mesh(&self, catalog: &Catalog) -> MeshDelta {
        let seen = &self.seen;
        let mut mesh = self.state.mesh.clone();
        if seen.mesh.settings() != catalog.mesh.settings()
            || seen.mesh.rollout() != catalog.mesh.rollout()
            || seen.restrictions() != catalog.restrictions()
        {
            mesh.policy = catalog.mesh.policy();
        }
        mesh.entries = catalog.mesh.config_entries().clone();

        // A table that is not routed counts as empty, so that agents get all of it when it begins to be.
        let intentions =
            |of: &Catalog| if of.routes_intentions() { of.mesh.intention_table().clone() } else { OrdMap::new() };
        diff_rows(&intentions(seen), &intentions(catalog), |Row { before, after }| match (before, after) {
            (_, Some(new)) => {
                mesh.intentions.insert(intention_key(&new), Arc::new(new.as_ref().into()));
            }
            (Some(old), None) => {
                mesh.intentions.remove(&intention_key(&old));
            }
            (None, None) => {}
        });

        if !catalog.routes_mesh() {
            mesh.allocs = Default::default();
            return self.state.mesh.delta_to(&mesh);
        }

        // Find the allocations that may have changed, and then derive each of them again.
        let allocs = if seen.routes_mesh() { seen.allocs.table().clone() } else { OrdMap::new() };
        let mut changed = Vec::new();
        diff_rows(&allocs, catalog.allocs.table(), |row| changed.extend(row.after.or(row.before)));
        // A service's name may interpolate attributes of its node, so a changed node may rename its allocations.
        diff_rows(seen.nodes.table(), catalog.nodes.table(), |row| {
            changed.extend(row.after.iter().flat_map(|node| catalog.allocs.of_node(node.id)).cloned());
        });
        for alloc in changed {
            let routed = catalog.allocs.get(alloc.id).map(|alloc| catalog.nodes.routed_in_mesh(alloc));
            let routed = routed.unwrap_or_default();
            for id in alloc.network_ids().filter(|id| routed.iter().all(|network| network.id != *id)) {
                mesh.allocs.remove(&id);
            }
            for network in routed {
                if mesh.allocs.get(&network.id).is_none_or(|known| **known != network) {
                    mesh.allocs.insert(network.id, Arc::new(network));
                }
            }
        }
        self.state.mesh.delta_to(&mesh)
    }

    /// Services that may have changed, each with the allocations whose instances changed.
    fn affected_services(&mut self, catalog: &Catalog) -> BTreeMap<String, BTreeSet<AllocId>> {
        let mut affected = self.redeclared_services(catalog);
        for name in self.scaled.update(&self.seen, catalog) {
            affected.entry(name).or_default();
        }

        for name in catalog.services_with_changed_holds(&self.seen) {
            affected.entry(name.clone()).or_default();
        }

        for change in self.seen.services.vip_table().diff(catalog.services.vip_table()) {
            let name = match change {
                DiffItem::Add(name, _) | DiffItem::Remove(name, _) | DiffItem::Update { new: (name, _), .. } => name,
            };
            affected.entry(name.clone()).or_default();
        }

        // Which services are redirected depends on the config entries, and on whether any region exports services.
        let is_linked = |of: &Catalog| !of.regions.imports().regions.is_empty();
        if self.seen.mesh.config_index() != catalog.mesh.config_index() || is_linked(&self.seen) != is_linked(catalog) {
            for name in self.seen.redirected_services().chain(catalog.redirected_services()) {
                affected.entry(name.clone()).or_default();
            }
        }

        diff_rows(self.seen.services.instance_table(), catalog.services.instance_table(), |row| {
            for instance in row.before.iter().chain(&row.after).flat_map(|instances| instances.iter()) {
                affected.entry(instance.service.clone()).or_default().insert(instance.alloc_id);
            }
        });
        affected
    }

    /// Services whose declaration by a job was added, changed its ports or was removed since the last update.
    fn redeclared_services(&mut self, catalog: &Catalog) -> BTreeMap<String, BTreeSet<AllocId>> {
        let mut affected = BTreeMap::new();
        diff_rows(self.seen.jobs.table(), catalog.jobs.table(), |row| {
            let Some(record) = row.before.as_ref().or(row.after.as_ref()) else { return };
            let job = record.newest().id.clone();
            let before = declared_by(row.before);
            let after = declared_by(row.after);
            for name in before.keys().chain(after.keys()).filter(|name| before.get(*name) != after.get(*name)) {
                let jobs = self.declared.entry(name.clone()).or_default();
                match after.get(name) {
                    Some(ports) => {
                        jobs.insert(job.clone(), ports.clone());
                    }
                    None => {
                        jobs.remove(&job);
                    }
                }
                if jobs.is_empty() {
                    self.declared.remove(name);
                }
                affected.insert(name.clone(), BTreeSet::new());
            }
        });
        affected
    }

    /// The change of one service; `None` if nothing changed.
    fn service(
        &self,
        catalog: &Catalog,
        name: String,
        vip: IpAddr,
        mut allocs: BTreeSet<AllocId>,
    ) -> Option<ServiceDelta> {
        let declared = self.declared.get(&name).into_iter().flat_map(|jobs| jobs.values());
        let ports: BTreeSet<VipPort> = declared.flatten().copied().collect();
        let ports = Vec::from_iter(ports);
        let scaling = self.scaled.of(&name);
        let held = catalog.held_routes_of_service(&name).unwrap_or_default();

        match self.state.services.get(&name) {
            Some(known)
                if (known.vip, &known.ports, &known.scaling, &known.held) == (vip, &ports, &scaling, &held)
                    && allocs.is_empty() =>
            {
                return None;
            }
            Some(_) => {}
            // Agents do not know the service yet, so they need all of its instances.
            None => allocs = catalog.services.instances_of(&name).map(|instance| instance.alloc_id).collect(),
        }

        // An allocation that has no instance of the service any more is listed as removed.
        let mut delta = ServiceDelta {
            name,
            vip,
            instances: Vec::new(),
            removed: Vec::new(),
            is_full: false,
            ports,
            scaling,
            held,
        };
        for id in allocs {
            let instances =
                catalog.services.instances_of_alloc(id).iter().filter(|instance| instance.service == delta.name);
            let count_before = delta.instances.len();
            delta.instances.extend(instances.cloned().map(Arc::new));
            if delta.instances.len() == count_before {
                delta.removed.push(id);
            }
        }
        Some(delta)
    }
}

/// The services that the newest version declares, unless the job is stopped.
fn declared_by(record: Option<Arc<JobRecord>>) -> BTreeMap<String, BTreeSet<VipPort>> {
    let newest = record.as_ref().map(|record| record.newest()).filter(|job| !job.stopped);
    newest.map(|job| vip_ports(job)).unwrap_or_default()
}

pub(crate) fn routed_node(node: &Node) -> RoutedNode {
    RoutedNode {
        id: node.id,
        name: node.name.clone(),
        datacenter: node.datacenter.clone(),
        address: node.address,
        blocks: node.blocks.clone(),
        status: node.status,
        zone: node.meta.get("zone").cloned().unwrap_or_default(),
        meta: node.meta.clone(),
        mtu: node.attributes.get(RoutedNode::MTU_ATTRIBUTE).and_then(|mtu| mtu.parse().ok()),
        is_awaited: false,
        further_addresses: Vec::new(),
    }
}
