//! Derives service instances from an allocation and its node, or from a registration.

use crate::features;
use crate::initial_level::LevelRules;
use crate::{ApplyContext, Catalog};
use model::interpolation::{has_references, within_budget};
use model::service::validation::SERVICE_BYTES_MAX;
use model::{
    AddressMode, Advertised, AllocId, AllocatedPort, Allocation, Balancing, ClientStatus, DesiredStatus, Families,
    Health, Index, Instance, InstanceNetwork, NetworkMode, Node, NodeId, Service, Task, TaskGroup, TaskPhase,
    Timestamp, namespace,
};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

impl Catalog {
    pub(crate) fn refresh_instances_of_node(&mut self, at: ApplyContext, id: NodeId) {
        if let Some(on_node) = self.allocs.on_node(id).cloned() {
            for alloc_id in &on_node.ids {
                self.refresh_instances(at, *alloc_id);
            }
        }
        if let Some(registered) = self.registrations.instance_ids_on(id).cloned() {
            for instance_id in registered {
                self.refresh_instances(at, instance_id);
            }
        }
    }

    /// Applies the rules of a feature level that has risen from `before` to the instances that exist.
    pub(crate) fn refresh_instances_for_level(&mut self, at: ApplyContext, before: u32) {
        if (before + 1..=self.feature_level).contains(&features::INDEPENDENT_SIDECARS) {
            self.review_route_owners(at);
            let inactive = self.services.instances().filter(|instance| !instance.is_active());
            for id in inactive.map(|instance| instance.alloc_id).collect::<BTreeSet<_>>() {
                self.refresh_instances(at, id);
            }
        }
        if (before + 1..=self.feature_level).contains(&features::CLOSED_BY_DEFAULT) {
            let has_static_port = |alloc: &&Arc<Allocation>| {
                let mut services = alloc.task_group().into_iter().flat_map(TaskGroup::all_services);
                alloc.is_live() && services.any(|service| alloc.has_static_port(service))
            };
            for id in self.allocs.iter().filter(has_static_port).map(|alloc| alloc.id).collect::<Vec<_>>() {
                self.refresh_instances(at, id);
            }
        }
    }

    /// Derives the allocation's instances again.
    pub(crate) fn refresh_instances(&mut self, at: ApplyContext, id: AllocId) {
        let mut derived = self.derive_instances(id, at.index);
        self.assign_vips_of_alloc(id, &derived);
        if self.addresses.record_instances(id, &derived) {
            self.assign_addresses(at);
        }

        // The instances take the hosts and ports that they may. Tags for any that their namespace lacks are refused.
        let has_new_owner = self.claim_for_instances(&derived);
        self.mark_refused_tags(&mut derived);
        self.route_owners.index_refusals(id, &derived);

        // If the tags change, a claim may become unused. That shows only once the new instances are stored.
        let before = self.services.instances_of_alloc(id);
        let mut holders = BTreeSet::new();
        let has_same_tags = before.iter().map(|old| &old.tags).eq(derived.iter().map(|new| &new.tags));
        if !has_same_tags {
            holders.extend(self.holders_of(before));
            holders.extend(self.holders_of(&derived));
        }
        let ports = before.iter().chain(&derived).flat_map(crate::route_owners::ports_of).collect();
        let lost = self.lost_routes(before, &derived);
        let job_id =
            self.allocs.get(id).map(|alloc| alloc.job_id()).or(lost.first().map(|route| &route.job_id)).cloned();
        self.services.replace_instances(at, &mut self.indexes, id, derived);
        if let Some(job_id) = job_id {
            self.update_held_routes(at, &job_id, lost, Some(id));
        }
        self.release_unused_claims(at, holders);
        if has_new_owner {
            self.review_refused(at);
        }
        self.pass_on_ports(at, &ports);
    }

    pub(crate) fn derive_instances(&self, id: AllocId, modified: Index) -> Vec<Instance> {
        if let Some(external) = self.registrations.external_service_by_id(id) {
            return vec![self.external_instance(external, self.registrations.external_health(external), modified)];
        }
        if let Some(service) = self.registrations.node_service_by_instance(id) {
            let Some(node) = self.nodes.get(service.node_id).filter(|node| node.status.is_reachable()) else {
                return Vec::new();
            };
            return vec![self.node_service_instance(service, node, modified)];
        }
        let Some(alloc) = self.allocs.get(id) else { return Vec::new() };
        let Some(node) = self.nodes.get(alloc.node_id) else { return Vec::new() };
        self.derive_alloc_instances(alloc, node, modified)
    }

    fn derive_alloc_instances(&self, alloc: &Arc<Allocation>, node: &Node, modified: Index) -> Vec<Instance> {
        let Some(group) = alloc.task_group() else { return Vec::new() };
        if !node.status.is_reachable() || alloc.client != ClientStatus::Running {
            return Vec::new();
        }

        let of_group = group.services.iter().filter(|_| serves(alloc, group, self.rules()));
        let running_tasks = group.tasks.iter().filter(|task| is_running(alloc, &task.name));
        let services = of_group.chain(running_tasks.flat_map(|task| &task.services));
        let node_health = self.registrations.node_health(node.id);

        // The vector is stored, and `collect` would allocate at least four entries.
        let mut instances = Vec::with_capacity(services.clone().count());
        instances.extend(
            services.filter_map(|service| instance(alloc, node, node_health, group, service, modified, self.rules())),
        );
        instances.sort_by(|a, b| (a.port, &a.service).cmp(&(b.port, &b.service)));
        instances
    }
}

/// Whether the allocation serves its group's services: once all of its long-running tasks run, and afterwards
/// as long as one of them runs while others restart. The running one may hold the open connections.
fn serves(alloc: &Allocation, group: &TaskGroup, rules: LevelRules) -> bool {
    let long_running = || group.tasks.iter().filter(|task| task.is_long_running());
    let runs = |task: &Task| is_running(alloc, &task.name);
    if long_running().all(runs) {
        return true;
    }
    rules.serves_during_restarts
        && long_running().any(runs)
        && long_running().all(|task| runs(task) || is_restarting(alloc, &task.name))
}

fn is_running(alloc: &Allocation, task: &str) -> bool {
    alloc.task_states.get(task).is_some_and(|state| state.phase == TaskPhase::Running)
}

fn is_restarting(alloc: &Allocation, task: &str) -> bool {
    let state = alloc.task_states.get(task);
    state.is_some_and(|state| state.phase == TaskPhase::Pending && state.started_at != Timestamp::NEVER)
}

/// Whether a task behind the service restarts, now or in a moment: the service's own task or, for a
/// service of the group, any that backs it.
fn is_leaving(alloc: &Allocation, group: &TaskGroup, service: &Service, rules: LevelRules) -> bool {
    let is_to_leave = |task: &Task| alloc.task_states.get(&task.name).is_some_and(|state| state.leaving);
    let leaves = |task: &Task| is_to_leave(task) || is_restarting(alloc, &task.name);
    match group.tasks.iter().find(|task| task.services.contains(service)) {
        Some(own) => leaves(own),
        None if rules.has_independent_sidecars => {
            group.tasks.iter().filter(|task| task.backs_group_services()).any(leaves)
        }
        None => group.tasks.iter().filter(|task| task.is_long_running()).any(leaves),
    }
}

/// Builds the service instance; `None` while its address or port is not known. `node_health` is the worst result of the
/// node-level checks.
fn instance(
    alloc: &Allocation,
    node: &Node,
    node_health: Health,
    group: &TaskGroup,
    service: &Service,
    modified: Index,
    rules: LevelRules,
) -> Option<Instance> {
    let (address, network) = match group.network_mode() {
        NetworkMode::Bridge => (alloc.address?, InstanceNetwork::Bridge),
        NetworkMode::Host if let Some(address) = container_address(alloc, service) => {
            (address, InstanceNetwork::Bridge)
        }
        // Others reach it at the node, whose ports the plugins map, unless the service asks for its own address.
        NetworkMode::Cni if service.address_mode == AddressMode::Alloc => (alloc.address?, InstanceNetwork::External),
        NetworkMode::Host | NetworkMode::Cni => host_address(alloc, node, service),
        // A group without a network cannot be reached.
        NetworkMode::None => return None,
    };

    let health = alloc.service_health(service).max(node_health);
    let (tags, meta) = tags_and_meta(alloc, node, service);
    let port = alloc.backend_port(service, address)?;

    // Unless the service is limited to one address family, it has those on which its port is seen to listen.
    let mut balancing = balancing(&meta, address, network);
    let container = alloc.container_of(service).filter(|container| container.address == address);
    if container.is_some_and(|container| !alloc.container_has_ipv6(&container.task.name)) {
        balancing.families = Families::Ipv4;
    } else if balancing.families == Families::Both {
        balancing.families = alloc.families_of_port((address, port).into()).unwrap_or_default();
    }
    balancing.is_starting =
        rules.marks_starting_instances && !alloc.has_served && alloc.service_health(service) == Health::Critical;
    balancing.is_canary = rules.marks_starting_instances && alloc.is_canary();
    balancing.has_static_port = rules.marks_static_ports && alloc.has_static_port(service);
    balancing.has_udp_socket = alloc.has_udp_socket((address, port).into());
    balancing.keeps_idle_connections = alloc.keeps_idle_connections((address, port).into());
    balancing.is_unbound = rules.gates_by_default
        && alloc.awaited_port().is_some()
        && alloc.families_of_port((address, port).into()).is_none()
        && tags.iter().any(|tag| route_tags::edge::enables_udp(tag));
    let advertised_addr = advertised_addr(alloc, node, group, service, network);
    if rules.gates_by_default && network == InstanceNetwork::Bridge {
        let published = service.port_label.as_ref().and_then(|label| alloc.port(label));
        let is_hidden = |port: &&AllocatedPort| {
            port.address.is_none() && advertised_addr != Some(Advertised::Address(port.socket_addr(node.address)))
        };
        balancing.hidden_host_port = published.filter(is_hidden).map(|port| port.host_port);
    }

    Some(Instance {
        service: namespace::key(alloc.job_id().namespace(), &alloc.service_name(node, service)?).into_owned(),
        job_id: alloc.job_id().clone(),
        alloc_id: alloc.id,
        node_id: node.id,
        node_name: node.name.clone(),
        datacenter: node.datacenter.clone(),
        address,
        port,
        vip_port: group.vip_port(service, &meta),
        tags: tags.into_owned(),
        weight: service.weights.of(health),
        network,
        health,
        draining: alloc.desired == DesiredStatus::Stop || is_leaving(alloc, group, service, rules),
        modified_at_index: modified,
        balancing: service.with_connect(balancing),
        meta: meta.into_owned(),
        advertised_addr,
        connect_port: alloc.inbound_port(service),
    })
}

/// The overlay address of the container that has the service's port. A port on loopback is meant for its node alone.
fn container_address(alloc: &Allocation, service: &Service) -> Option<IpAddr> {
    let container = alloc.container_of(service)?;
    let port = alloc.port(service.port_label.as_ref()?)?;
    port.address.is_none_or(|address| !address.is_loopback()).then_some(container.address)
}

/// The address of an instance in its node's network. An instance on a named host network counts as external,
/// because nodes know each other only by their main addresses.
fn host_address(alloc: &Allocation, node: &Node, service: &Service) -> (IpAddr, InstanceNetwork) {
    let port = service.port_label.as_ref().and_then(|label| alloc.port(label));
    match port.and_then(|port| port.address) {
        Some(address) => (address, InstanceNetwork::External),
        None => (node.address, node.instance_network()),
    }
}

fn balancing(meta: &BTreeMap<String, String>, address: IpAddr, network: InstanceNetwork) -> Balancing {
    // Interpolated values were never validated, so an invalid one is treated as absent.
    let requested = Balancing::parse(meta).unwrap_or_default();
    match network {
        InstanceNetwork::External => Balancing { families: Families::of_address(address), ..requested },
        _ => requested,
    }
}

/// The address at which clients outside the overlay reach the instance, if it differs: the one that the service names
/// or else the node's, for a container in the default network mode and with `address_mode` `host`.
fn advertised_addr(
    alloc: &Allocation,
    node: &Node,
    group: &TaskGroup,
    service: &Service,
    network: InstanceNetwork,
) -> Option<Advertised> {
    if let Some(explicit) = alloc.explicit_address(node, service) {
        return Some(explicit);
    }
    let is_at_node = service.address_mode == AddressMode::Host || group.network_mode() == NetworkMode::Host;
    if !is_at_node || network != InstanceNetwork::Bridge {
        return None;
    }
    let port = alloc.port(service.port_label.as_ref()?)?;
    Some(Advertised::Address(port.socket_addr(node.address)))
}

type TagsAndMeta<'a> = (Cow<'a, [String]>, Cow<'a, BTreeMap<String, String>>);

/// The service's tags and meta with their references resolved for this allocation. Few contain any.
fn tags_and_meta<'a>(alloc: &Allocation, node: &Node, service: &'a Service) -> TagsAndMeta<'a> {
    let tags = alloc.tags_of(service);
    let meta = alloc.meta_of(service);
    let in_keys = alloc.job.interpolates_fully;
    if !tags.iter().chain(meta.values()).chain(meta.keys().filter(|_| in_keys)).any(|text| has_references(text)) {
        return (Cow::Borrowed(tags), Cow::Borrowed(meta));
    }

    // Tags and meta share one budget, in this order. A text that would exceed it stays as written.
    let references = alloc.service_references(node, service);
    let mut budget = SERVICE_BYTES_MAX;
    let mut fill = |text: &String| within_budget(&mut budget, text, references.interpolate(text));
    let tags = tags.iter().map(&mut fill).collect();
    let meta = meta.iter().map(|(key, text)| (if in_keys { fill(key) } else { key.clone() }, fill(text)));
    (Cow::Owned(tags), Cow::Owned(meta.collect()))
}
