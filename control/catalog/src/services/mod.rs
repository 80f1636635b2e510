//! Service instances, derived from allocations and their nodes, and the virtual addresses of services.
//!
//! Commands write only those instances that have no allocation. All others are derived again
//! whenever an allocation or its node changes. They are stored only so that the routing generation
//! advances when instances really differ, and not with every task event.

pub(crate) mod external;
mod import_vips;
mod imports;
pub(crate) mod intentions;
mod mesh;
pub(crate) mod node_services;
pub(crate) mod prepared_queries;
mod region_routing;
pub(crate) mod routing;
mod verbatim;

use crate::initial_level::LevelRules;
use crate::{ApplyContext, Catalog, ServiceRow};
use ipnet::IpNet;
use model::job::environment::{has_references, within_budget};
use model::validation::SERVICE_BYTES_MAX;
use model::{
    AddressMode, Advertised, AllocId, Allocation, ClientStatus, DesiredStatus, Families, Generation, Health, Index,
    Instance, InstanceNetwork, Job, NetworkMode, Node, NodeId, Refusal, RoutedNode, Service, Steering, Table,
    TaggedAddress, Task, TaskGroup, TaskPhase, Timestamp, VipPort, namespace, validation,
};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

/// The allocation and the service block that an instance comes from.
#[derive(Clone, Debug)]
pub struct Declaration<'a> {
    pub alloc: &'a Allocation,
    pub service: &'a Service,
}

impl Catalog {
    /// The last index at which the result of [`Catalog::routing`] changed.
    pub fn routing_generation(&self) -> Generation {
        Generation(self.routing_modified.0)
    }

    /// All registered instances, ordered by allocation and port.
    pub fn instances(&self) -> impl Iterator<Item = &Instance> {
        self.instances.values().flat_map(|instances| instances.iter())
    }

    /// The indexes at which the instances of each allocation last changed. Those of one allocation change together.
    pub(crate) fn instances_modified(&self) -> impl Iterator<Item = (AllocId, Index)> {
        self.instances.iter().filter_map(|(id, instances)| Some((*id, instances.first()?.modified_at_index)))
    }

    /// The instances of one allocation.
    pub fn instances_of_alloc(&self, id: AllocId) -> &[Instance] {
        self.instances.get(&id).map_or(&[], |instances| instances)
    }

    /// The instances of one service, ordered by allocation.
    pub fn instances_of_service<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Instance> + 'a {
        let allocs = self.by_service.get(name).into_iter().flat_map(|registered| &registered.allocs);
        allocs.flat_map(|id| self.instances_of_alloc(*id)).filter(move |instance| instance.service == name)
    }

    /// The service block behind an instance; `None` for an instance without an allocation.
    pub fn declaration(&self, instance: &Instance) -> Option<Declaration<'_>> {
        let alloc = self.allocs.get(&instance.alloc_id)?;
        Some(Declaration { alloc, service: alloc.declared_service(instance)? })
    }

    /// The tagged addresses that the instance's service declares, without the default ones.
    pub fn tagged_addresses(&self, instance: &Instance) -> BTreeMap<String, TaggedAddress> {
        if let Some(service) = self.node_service(instance) {
            return service.tagged_addresses.clone();
        }
        if let Some(entry) = self.external_service(instance).and_then(|external| external.catalog_entry.as_ref()) {
            return entry.tagged_addresses.clone();
        }
        let declared = self.declaration(instance).zip(self.nodes.get(&instance.node_id));
        let resolved =
            declared.map(|(Declaration { alloc, service }, node)| alloc.tagged_addresses(node, service, instance));
        resolved.unwrap_or_default()
    }

    /// The exact name of a service that was asked for in any case, as in DNS queries. A service
    /// with exactly the requested name takes precedence.
    pub fn registered_name<'a>(&'a self, requested: &'a str) -> &'a str {
        let has_instances = |row: &ServiceRow| !row.allocs.is_empty();
        if self.by_service.get(requested).is_some_and(has_instances) {
            return requested;
        }
        let matching = self.by_service.iter().filter(|(name, _)| name.eq_ignore_ascii_case(requested));
        // A service that has just lost its last instance still matches, so that clients waiting for
        // a change learn of it.
        matching.max_by_key(|(_, row)| (has_instances(row), row.modified)).map_or(requested, |(name, _)| name)
    }

    /// The index at which the service's instances last changed.
    pub fn service_index(&self, name: &str) -> Index {
        let modified = self.by_service.get(name).map(|registered| registered.modified);
        modified.unwrap_or_default().max(self.by_service_since)
    }

    /// The service's virtual address, once a job has declared the service.
    pub fn vip(&self, service: &str) -> Option<IpAddr> {
        self.vips.get(service).copied()
    }

    /// Assigns a virtual address to each service of the job that has none yet.
    pub(crate) fn assign_vips(&mut self, job: &Job) -> Result<(), Refusal> {
        self.assign_vips_to(service_keys(job).collect())
    }

    pub(crate) fn assign_vips_to(&mut self, names: BTreeSet<Cow<'_, str>>) -> Result<(), Refusal> {
        let new: Vec<_> = names.iter().filter(|name| !self.vips.contains_key(name.as_ref())).collect();
        let mut may_displace_imports = false;
        for name in new {
            let vip = match self.free_vip() {
                Some(vip) => vip,
                None => {
                    self.release_unused_vips(&names);
                    self.free_vip().ok_or_else(|| self.vips_exhausted())?
                }
            };
            self.vips.insert(name.to_string(), vip);
            may_displace_imports |= self.may_be_imported(vip);
        }
        if may_displace_imports {
            self.yield_import_vips();
        }
        Ok(())
    }

    /// The lowest host address of the range that no service holds. Gaps come only from a full range or a restore, so
    /// normally there is nothing to search.
    fn free_vip(&mut self) -> Option<IpAddr> {
        let IpNet::V4(range) = self.bootstrap_record()?.vip_range else { return None };
        let mut all = u32::from(range.network()) + 1..u32::from(range.broadcast());
        let address = |bits| IpAddr::V4(Ipv4Addr::from(bits));
        if self.has_dense_vips {
            return all.nth(self.vips.len()).map(address);
        }
        let taken: BTreeSet<IpAddr> = self.vips.values().copied().collect();
        let (position, vip) = all.map(address).enumerate().find(|(_, vip)| !taken.contains(vip))?;
        self.has_dense_vips = position == self.vips.len();
        Some(vip)
    }

    /// Releases the virtual addresses of services that nothing uses. Addresses are normally kept in
    /// case a service comes back, so this runs only when the range is full. `wanted` are services
    /// that are about to be used.
    fn release_unused_vips(&mut self, wanted: &BTreeSet<Cow<'_, str>>) {
        let jobs = self.jobs.values().flat_map(|stored| &stored.versions);
        let live = self.allocs.values().filter(|alloc| alloc.is_live()).map(|alloc| &alloc.job);
        let external = self.external_services.values().map(|external| Cow::Borrowed(external.service.as_str()));
        let of_nodes = self.node_services.values().map(|service| Cow::Borrowed(service.service.as_str()));
        let wanted = wanted.iter().filter(|_| self.rules().protects_wanted_vips).cloned();
        let used = jobs.chain(live).flat_map(|job| service_keys(job)).chain(external).chain(of_nodes).chain(wanted);
        let mut used: BTreeSet<String> = used.map(Cow::into_owned).collect();
        if self.feature_level() >= model::features::NOMAD_JOB_FORMS {
            used.extend(self.instances().map(|instance| instance.service.clone()));
        }
        used.extend(self.steered_services().cloned());
        self.vips = std::mem::take(&mut self.vips).into_iter().filter(|(name, _)| used.contains(name)).collect();
        self.has_dense_vips = false;
        let registered = std::mem::take(&mut self.by_service).into_iter();
        self.by_service = registered.filter(|(name, row)| used.contains(name) || !row.allocs.is_empty()).collect();
    }

    fn vips_exhausted(&self) -> Refusal {
        let range = self.bootstrap_record().map(|bootstrap| bootstrap.vip_range.to_string()).unwrap_or_default();
        Refusal::AddressesExhausted { range }
    }

    pub(crate) fn refresh_instances_of_node(&mut self, at: ApplyContext, id: NodeId) {
        let on_node = self.allocs_by_node.get(&id).cloned();
        on_node.iter().flat_map(|on_node| &on_node.ids).for_each(|id| self.refresh_instances(at, *id));
        let registered = self.node_services_by_node.get(&id).cloned();
        registered.into_iter().flatten().for_each(|id| self.refresh_instances(at, id));
    }

    /// Derives the allocation's instances again.
    pub(crate) fn refresh_instances(&mut self, at: ApplyContext, id: AllocId) {
        let derived = self.derive_instances(id, at.index);
        self.assign_vips_of_alloc(id, &derived);
        self.replace_instances(at, id, derived);
    }

    /// Assigns virtual addresses to the services whose names are known only with their allocation. If the range is full,
    /// their instances stay unrouted until they change again.
    fn assign_vips_of_alloc(&mut self, id: AllocId, instances: &[Instance]) {
        let mut services =
            self.allocs.get(&id).and_then(|alloc| alloc.task_group()).into_iter().flat_map(TaskGroup::all_services);
        let has_own_names = services.any(|service| has_references(&service.name));
        drop(services);
        if has_own_names {
            let _ = self
                .assign_vips_to(instances.iter().map(|instance| Cow::Borrowed(instance.service.as_str())).collect());
        }
    }

    /// Records a change if the instances differ from those before.
    pub(crate) fn replace_instances(&mut self, at: ApplyContext, id: AllocId, derived: Vec<Instance>) {
        if same_instances(self.instances_of_alloc(id), &derived) {
            return;
        }
        self.store_instances(id, derived, at.index);
        self.routing_modified = at.index;
        self.touch(Table::Services, at);
    }

    pub(crate) fn store_instances(&mut self, id: AllocId, derived: Vec<Instance>, modified: Index) {
        derived.iter().for_each(|instance| self.index_by_service(&instance.service, id, true, modified));
        let derived = Arc::new(derived);
        let before = if derived.is_empty() {
            self.instances.remove(&id)
        } else {
            self.instances.insert(id, Arc::clone(&derived))
        };
        let has_left = |old: &&Instance| derived.iter().all(|new| new.service != old.service);
        for old in before.iter().flat_map(|before| before.iter()).filter(has_left) {
            self.index_by_service(&old.service, id, false, modified);
        }
    }

    /// Records whether the allocation has instances of the service.
    fn index_by_service(&mut self, name: &str, id: AllocId, has_instances: bool, modified: Index) {
        if !self.by_service.contains_key(name) {
            self.by_service.insert(name.to_owned(), ServiceRow::default());
        }
        let Some(row) = self.by_service.get_mut(name) else { return };
        row.modified = row.modified.max(modified);
        if has_instances {
            row.allocs.insert(id);
        } else {
            row.allocs.remove(&id);
        }
        if row.allocs.is_empty() {
            self.remove_health_index(name);
        }
    }

    pub(crate) fn derive_instances(&self, id: AllocId, modified: Index) -> Vec<Instance> {
        if let Some(external) = self.external_services.get(&id) {
            return vec![self.external_instance(external, self.external_health(external), modified)];
        }
        if let Some(service) = self.node_services.get(&id) {
            let node = self.nodes.get(&service.node_id).filter(|node| node.status.is_reachable());
            return node.map(|node| self.node_service_instance(service, node, modified)).into_iter().collect();
        }
        let alloc = self.allocs.get(&id);
        let derived = alloc.and_then(|alloc| Some(self.instances_of(alloc, self.nodes.get(&alloc.node_id)?, modified)));
        derived.unwrap_or_default()
    }

    fn instances_of(&self, alloc: &Arc<Allocation>, node: &Node, modified: Index) -> Vec<Instance> {
        let Some(group) = alloc.task_group() else { return Vec::new() };
        if !node.status.is_reachable() || alloc.client != ClientStatus::Running {
            return Vec::new();
        }
        let of_group = group.services.iter().filter(|_| serves(alloc, group, self.rules()));
        let running_tasks = group.tasks.iter().filter(|task| is_running(alloc, &task.name));
        let services = of_group.chain(running_tasks.flat_map(|task| &task.services));
        let node_health = self.node_health(node.id);
        // The vector is stored, and `collect` would allocate at least four entries.
        let mut instances = Vec::with_capacity(services.clone().count());
        instances.extend(services.filter_map(|service| instance(alloc, (node, node_health), group, service, modified)));
        instances.sort_by(|a, b| (a.port, &a.service).cmp(&(b.port, &b.service)));
        instances
    }

    /// Records that declared services changed, without any change of instances.
    pub(crate) fn on_services_changed(&mut self, at: ApplyContext) {
        self.routing_modified = at.index;
        self.touch(Table::Services, at);
    }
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
    }
}

/// The ports of the job's services on their virtual addresses, by cluster-wide service name. Tags
/// and meta are used as written in the job, because there may be no instance yet.
pub(crate) fn vip_ports(job: &Job) -> BTreeMap<String, BTreeSet<VipPort>> {
    let mut ports: BTreeMap<String, BTreeSet<VipPort>> = BTreeMap::new();
    for group in &job.groups {
        for service in group.all_services().filter(|service| !has_references(&service.name)) {
            let accepts_udp =
                service.tags.iter().flat_map(|tag| tag.split_whitespace()).any(|word| word == "proto=udp");
            let port = vip_port(group, service, &service.meta).map(|port| VipPort { port, accepts_udp });
            let name = namespace::key(job.id.namespace(), &service.name).into_owned();
            ports.entry(name).or_default().extend(port);
        }
    }
    ports
}

/// The cluster-wide names of the job's services, except those that each allocation resolves for itself.
pub(crate) fn service_keys(job: &Job) -> impl Iterator<Item = Cow<'_, str>> {
    let services = job.groups.iter().flat_map(TaskGroup::all_services).filter(|service| !has_references(&service.name));
    services.map(|service| namespace::key(job.id.namespace(), &service.name))
}

fn same_instances(before: &[Instance], after: &[Instance]) -> bool {
    let same = |a: &Instance, b: &Instance| *a == Instance { modified_at_index: a.modified_at_index, ..b.clone() };
    before.len() == after.len() && before.iter().zip(after).all(|(a, b)| same(a, b))
}

/// Whether the allocation serves its group's services: once all of its long-running tasks run, and afterwards
/// as long as one of them runs while others restart. The running one may hold the open connections.
fn serves(alloc: &Allocation, group: &TaskGroup, rules: LevelRules) -> bool {
    let long_running = || group.tasks.iter().filter(|task| task.is_long_running());
    let runs = |task: &Task| is_running(alloc, &task.name);
    let some_run = || rules.serves_during_restarts && long_running().any(runs);
    long_running().all(runs) || some_run() && long_running().all(|task| runs(task) || is_restarting(alloc, &task.name))
}

fn is_running(alloc: &Allocation, task: &str) -> bool {
    alloc.task_states.get(task).is_some_and(|state| state.phase == TaskPhase::Running)
}

fn is_restarting(alloc: &Allocation, task: &str) -> bool {
    let state = alloc.task_states.get(task);
    state.is_some_and(|state| state.phase == TaskPhase::Pending && state.started_at != Timestamp::NEVER)
}

/// Whether a task behind the service restarts, now or in a moment: the service's own task or, for a
/// service of the group, any long-running task.
fn is_leaving(alloc: &Allocation, group: &TaskGroup, service: &Service) -> bool {
    let is_to_leave = |task: &Task| alloc.task_states.get(&task.name).is_some_and(|state| state.leaving);
    let leaves = |task: &Task| is_to_leave(task) || is_restarting(alloc, &task.name);
    match group.tasks.iter().find(|task| task.services.contains(service)) {
        Some(own) => leaves(own),
        None => group.tasks.iter().filter(|task| task.is_long_running()).any(leaves),
    }
}

/// Builds the service instance; `None` while its address or port is not known. `node_health` is the worst result of the
/// node-level checks.
fn instance(
    alloc: &Allocation,
    (node, node_health): (&Node, Health),
    group: &TaskGroup,
    service: &Service,
    modified: Index,
) -> Option<Instance> {
    let (address, network) = match group.network_mode() {
        NetworkMode::Bridge => (alloc.address?, InstanceNetwork::Bridge),
        // Others reach it at the node, whose ports the plugins map, unless the service asks for its own address.
        NetworkMode::Cni if service.address_mode == AddressMode::Alloc => (alloc.address?, InstanceNetwork::External),
        NetworkMode::Host | NetworkMode::Cni => host_address(alloc, node, service),
        // A group without a network cannot be reached.
        NetworkMode::None => return None,
    };
    let health = alloc.service_health(service).max(node_health);
    let (tags, meta) = tags_and_meta(alloc, node, service);
    Some(Instance {
        service: namespace::key(alloc.job_id().namespace(), &alloc.service_name(node, service)?).into_owned(),
        job_id: alloc.job_id().clone(),
        alloc_id: alloc.id,
        node_id: node.id,
        node_name: node.name.clone(),
        datacenter: node.datacenter.clone(),
        address,
        port: alloc.backend_port(service, address)?,
        vip_port: vip_port(group, service, &meta),
        tags: tags.into_owned(),
        weight: service.weights.of(health),
        network,
        health,
        draining: alloc.desired == DesiredStatus::Stop || is_leaving(alloc, group, service),
        modified_at_index: modified,
        steering: service.with_connect(steering(&meta, address, network)),
        meta: meta.into_owned(),
        advertised_addr: advertised_addr(alloc, node, service, network),
        connect_port: alloc.inbound_port(service),
    })
}

/// The address of an instance in its node's network. At the address of a host network, it is reached like an external
/// one: nodes know each other by their own addresses only.
fn host_address(alloc: &Allocation, node: &Node, service: &Service) -> (IpAddr, InstanceNetwork) {
    let port = service.port_label.as_ref().and_then(|label| alloc.port(label));
    match port.and_then(|port| port.address) {
        Some(address) => (address, InstanceNetwork::External),
        None => (node.address, node.instance_network()),
    }
}

fn steering(meta: &BTreeMap<String, String>, address: IpAddr, network: InstanceNetwork) -> Steering {
    // Interpolated values are not validated, so this may be anything.
    let requested = Steering::parse(meta).unwrap_or_default();
    match network {
        InstanceNetwork::External => Steering { families: Families::of_address(address), ..requested },
        _ => requested,
    }
}

/// The address at which clients outside the overlay reach the instance, if it differs: the one that the service names
/// or, with `address_mode` `host`, the node's, through which a bridged allocation is reachable.
fn advertised_addr(alloc: &Allocation, node: &Node, service: &Service, network: InstanceNetwork) -> Option<Advertised> {
    alloc.explicit_address(node, service).or_else(|| {
        let is_elsewhere = service.address_mode == AddressMode::Host && network == InstanceNetwork::Bridge;
        let port = service.port_label.as_ref().filter(|_| is_elsewhere).and_then(|label| alloc.port(label))?;
        Some(Advertised::Address(port.socket_addr(node.address)))
    })
}

type TagsAndMeta<'a> = (Cow<'a, [String]>, Cow<'a, BTreeMap<String, String>>);

/// The service's tags and meta with their references resolved for this allocation. Few contain any.
fn tags_and_meta<'a>(alloc: &Allocation, node: &Node, service: &'a Service) -> TagsAndMeta<'a> {
    let (tags, meta) = raw_tags_and_meta(alloc, service);
    let in_keys = alloc.job.interpolates_fully;
    if !tags.iter().chain(meta.values()).chain(meta.keys().filter(|_| in_keys)).any(|text| has_references(text)) {
        return (Cow::Borrowed(tags), Cow::Borrowed(meta));
    }
    let references = alloc.service_references(node, service);
    let mut budget = SERVICE_BYTES_MAX;
    let mut fill = |text: &String| within_budget(&mut budget, text, references.interpolate(text));
    let tags = tags.iter().map(&mut fill).collect();
    let meta = meta.iter().map(|(key, text)| (if in_keys { fill(key) } else { key.clone() }, fill(text)));
    (Cow::Owned(tags), Cow::Owned(meta.collect()))
}

/// Tags and meta as written in the job. Canaries may have their own.
fn raw_tags_and_meta<'a>(alloc: &Allocation, service: &'a Service) -> (&'a [String], &'a BTreeMap<String, String>) {
    let tags = service.canary_tags.as_ref().filter(|_| alloc.is_canary()).unwrap_or(&service.tags);
    (tags, alloc.meta_of(service))
}

/// The port on the virtual address: the service's meta `vip_port`, else the port label's `to`, else
/// its static port.
fn vip_port(group: &TaskGroup, service: &Service, meta: &BTreeMap<String, String>) -> Option<u16> {
    let label = service.port_label.as_ref()?;
    let request = group.ports().iter().find(|port| port.label == *label);
    let own = match request {
        Some(request) => request.to.or(request.static_port),
        None => Some(group.unreserved_port(label)?),
    };
    // Interpolated values are not validated, so this may be anything.
    validation::requested_vip_port(meta).unwrap_or_default().or(own)
}
