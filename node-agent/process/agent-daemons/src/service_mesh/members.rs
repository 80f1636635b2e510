//! This node's allocations as the mesh knows them, and the listeners that each needs. Pure.

use super::connect_blocks::{Gateways, exposed_paths, options};
use agent_core::datapath::AllocNetwork;
use agent_core::mesh::TaskCaller;
use connect::{AllocListeners, Exposed, Inbound, Outbound, Target};
use mesh_config::ConfigEntries;
use model::interpolation::with_datacenter;
use model::service::validation::requested_vip_port;
use model::{
    AllocId, Allocation, EVERY_PORT, MeshAlloc, NetworkMode, Node, ProxySide, RoutingSnapshot, Service, TaskGroup,
    namespace,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

#[derive(Clone, Default)]
pub(super) struct Members {
    joined: BTreeMap<AllocId, Arc<Member>>,
    /// Those that an earlier agent has set up, and whether each has `connect` blocks.
    adopted: BTreeMap<AllocId, bool>,
    /// The running tasks in network mode `host`. `None`: it may run since the time of an earlier agent.
    tasks: BTreeMap<(AllocId, String), Option<TaskCaller>>,
    /// The tasks whose container this agent has made. What an earlier agent has set up for them leads nowhere.
    new_containers: BTreeSet<(AllocId, String)>,
    /// Until then, no update may be sent: it would close the listeners of the missing allocations.
    is_complete: bool,
}

pub(super) struct Member {
    pub alloc: Allocation,
    network: AllocNetwork,
}

/// What listeners depend on besides their allocation.
pub(super) struct Environment<'a> {
    pub node: &'a Node,
    /// The directory of the allocations' directories.
    pub allocs_dir: &'a Path,
    pub routing: &'a RoutingSnapshot,
    pub entries: &'a ConfigEntries,
    /// Whether the kernel may redirect connections to the process.
    pub is_redirecting: bool,
}

/// The listeners of all allocations.
#[derive(Default)]
pub(super) struct LocalListeners {
    /// By allocation, and for containers by allocation and task. `None`: as an earlier agent has set them up.
    pub by_key: BTreeMap<String, Option<AllocListeners>>,
    /// The identities of the tasks in the node's own namespace, by cgroup.
    pub callers: BTreeMap<u64, Vec<String>>,
    /// Their ports that are no service's.
    pub unnamed_ports: Vec<SocketAddr>,
}

/// The key of a container's listeners.
pub(super) fn task_key(id: AllocId, task: &str) -> String {
    format!("{id}/{task}")
}

impl Members {
    pub fn adopt<'a>(&mut self, allocs: impl IntoIterator<Item = &'a Allocation>) {
        for (id, group) in allocs.into_iter().filter_map(|alloc| Some((alloc.id, alloc.task_group()?))) {
            if group.network_mode() != NetworkMode::None {
                self.adopted.insert(id, group.has_connect_blocks());
            }
            for task in group.tasks.iter().filter(|_| group.network_mode() == NetworkMode::Host) {
                self.tasks.entry((id, task.name.clone())).or_default();
            }
        }
        self.is_complete = true;
    }

    /// Returns whether anything has changed, as do the next two.
    pub fn set(&mut self, alloc: &Allocation, network: &AllocNetwork) -> bool {
        let is_same = |known: &Arc<Member>| {
            let old = &known.alloc;
            let new = alloc;
            known.network == *network
                && (&old.job, &old.ports, old.is_canary()) == (&new.job, &new.ports, new.is_canary())
        };
        let has_network = alloc.task_group().is_some_and(|group| group.network_mode() != NetworkMode::None);
        if !has_network || self.get(alloc.id).is_some_and(is_same) {
            return false;
        }
        let alloc = Allocation { address: network.address, ..alloc.clone() };
        self.joined.insert(alloc.id, Arc::new(Member { alloc, network: network.clone() }));
        true
    }

    /// `None`: the task has ended.
    pub fn set_task(&mut self, id: AllocId, task: String, caller: Option<TaskCaller>) -> bool {
        if caller.is_none() || !self.joined.contains_key(&id) && !self.adopted.contains_key(&id) {
            return self.tasks.remove(&(id, task)).is_some();
        }
        self.tasks.insert((id, task), caller.clone()) != Some(caller)
    }

    /// Like [`Self::set_task`], for a container that is about to start.
    pub fn add_container(&mut self, id: AllocId, task: &str, network: &AllocNetwork) -> bool {
        let is_first = self.new_containers.insert((id, task.to_owned()));
        self.set_task(id, task.to_owned(), Some(TaskCaller::Attached(network.clone()))) || is_first
    }

    pub fn remove(&mut self, id: AllocId) -> bool {
        self.new_containers.retain(|(of, _)| *of != id);
        self.tasks.retain(|(of, _), _| *of != id);
        self.joined.remove(&id).is_some() | self.adopted.remove(&id).is_some()
    }

    pub fn get(&self, id: AllocId) -> Option<&Arc<Member>> {
        self.joined.get(&id)
    }

    pub fn joined(&self) -> impl Iterator<Item = &Arc<Member>> {
        self.joined.values()
    }

    pub fn is_in_host_network(&self, id: AllocId) -> bool {
        let group = self.get(id).and_then(|member| member.alloc.task_group());
        group.is_some_and(|group| group.network_mode() == NetworkMode::Host)
    }

    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    pub fn have_connect_blocks(&self) -> bool {
        let has_any = |member: &Arc<Member>| member.alloc.task_group().is_some_and(TaskGroup::has_connect_blocks);
        self.adopted.values().any(|has_any| *has_any) || self.joined().any(has_any)
    }

    /// An allocation of an earlier agent that this one has not set up yet.
    pub fn pending(&self) -> Option<AllocId> {
        self.adopted.keys().copied().find(|id| !self.joined.contains_key(id))
    }

    /// Whether the caller of some task that an earlier agent may have started is not known yet.
    pub fn have_unknown_tasks(&self) -> bool {
        self.tasks.values().any(Option::is_none) || self.tasks.keys().any(|(id, _)| !self.joined.contains_key(id))
    }

    /// `keeps_adopted`: the listeners of an earlier agent's allocations are not to be replaced yet.
    pub fn listeners(&self, environment: &Environment<'_>, keeps_adopted: bool) -> LocalListeners {
        let mut local = LocalListeners::default();
        let unchanged: BTreeSet<AllocId> =
            self.adopted.keys().copied().filter(|id| keeps_adopted || !self.joined.contains_key(id)).collect();
        local.by_key.extend(unchanged.iter().map(|id| (id.to_string(), None)));
        for member in self.joined().filter(|member| !unchanged.contains(&member.alloc.id)) {
            local.by_key.extend(member.listeners(environment).map(|own| (member.alloc.id.to_string(), Some(own))));
        }
        for member in self.joined().filter(|_| environment.is_redirecting) {
            local.unnamed_ports.extend(member.unnamed_host_ports(environment.node));
        }
        for ((id, task), caller) in &self.tasks {
            // Without the routing it is unknown whether the kernel redirects, so a new container listens in any case.
            let cannot_wait = keeps_adopted && self.new_containers.contains(&(*id, task.clone()));
            let member = self.get(*id).filter(|_| cannot_wait || !unchanged.contains(id));
            match member.map(|member| member.alloc.identities(environment.node)).zip(caller.as_ref()) {
                None => drop(local.by_key.insert(task_key(*id, task), None)),
                Some(_) if !environment.is_redirecting && !cannot_wait => {}
                Some((identities, TaskCaller::Cgroup(cgroup))) => {
                    local.callers.extend(cgroup.map(|id| (id, identities)))
                }
                Some((identities, TaskCaller::Netns(netns))) => {
                    let own = AllocListeners {
                        netns: netns.clone(),
                        identities,
                        redirected: true,
                        ..AllocListeners::default()
                    };
                    local.by_key.insert(task_key(*id, task), Some(own));
                }
                Some((identities, TaskCaller::Attached(network))) => {
                    let own = member.and_then(|member| member.container_listeners(task, network, environment));
                    local.by_key.insert(task_key(*id, task), own.map(|own| AllocListeners { identities, ..own }));
                }
            }
        }
        local
    }
}

impl Member {
    /// `None` if it needs nothing of the process.
    fn listeners(&self, environment: &Environment<'_>) -> Option<AllocListeners> {
        let Environment { node, routing, entries, is_redirecting, .. } = *environment;
        let group = self.alloc.task_group()?;
        let mut listeners = AllocListeners::default();
        if group.has_connect_blocks() {
            listeners = self.sidecar_listeners(group, &node.datacenter)?;
            for Inbound { service, settings, .. } in &mut listeners.inbound {
                settings.max_connections = settings.max_connections.or(entries.max_inbound_connections(service));
            }
            let alloc_dir = environment.allocs_dir.join(self.alloc.id.to_string());
            Gateways { entries, routing }.add_to(&mut listeners, &self.alloc, self.network.address?, &alloc_dir);
        }
        if !is_redirecting {
            return (listeners != AllocListeners::default()).then_some(listeners);
        }
        if group.network_mode() == NetworkMode::Bridge {
            (listeners.netns, listeners.address) = (self.network.netns.clone()?, self.network.address);
            listeners.namespace = self.alloc.job_id().namespace().to_owned();
            listeners.open_ports = self.alloc.open_ports(None);
            listeners.redirected = true;
        }
        listeners.identities = self.alloc.identities(node);
        let targets = group.all_services().flat_map(|service| self.targets(service, listeners.address, environment));
        listeners.targets.extend(targets);
        Some(listeners)
    }

    fn container_listeners(
        &self,
        task: &str,
        network: &AllocNetwork,
        environment: &Environment<'_>,
    ) -> Option<AllocListeners> {
        let services = self.alloc.services_in(Some(task));
        Some(AllocListeners {
            netns: network.netns.clone()?,
            address: network.address,
            namespace: self.alloc.job_id().namespace().to_owned(),
            open_ports: self.alloc.open_ports(Some(task)),
            has_only_listed_ports: true,
            redirected: true,
            targets: services.flat_map(|service| self.targets(service, network.address, environment)).collect(),
            ..AllocListeners::default()
        })
    }

    fn unnamed_host_ports(&self, node: &Node) -> impl Iterator<Item = SocketAddr> {
        let MeshAlloc { address, ports, .. } = self.alloc.in_mesh(node);
        let unnamed = ports.into_iter().filter(move |port| address.is_none() && port.service.is_none());
        unnamed.map(|port| (port.host_address.unwrap_or(node.address), port.host_port).into())
    }

    fn sidecar_listeners(&self, group: &TaskGroup, datacenter: &str) -> Option<AllocListeners> {
        let Self { alloc, network } = self;
        let netns = network.netns.clone()?;
        let address = network.address?;
        let own = alloc.job_id().namespace();
        let mut listeners = AllocListeners { netns, exposed_paths: exposed_paths(alloc), ..AllocListeners::default() };
        for (service, connect, _) in group.connect_services() {
            let name = namespace::key(own, &service.name);
            let local_target = alloc.connect_port(service).zip(alloc.local_service_addr(service));
            listeners.inbound.extend(local_target.map(|(port, to)| Inbound {
                listen: (address, port).into(),
                service: name.clone().into_owned(),
                to,
                settings: options(&connect.config, ProxySide::Inbound),
            }));
            listeners.outbound.extend(connect.upstreams.iter().map(|upstream| Outbound {
                listen: upstream.local_bind_addr(),
                service: name.clone().into_owned(),
                destination: upstream.service_key(own),
                datacenter: upstream.datacenter.as_ref().map(|written| with_datacenter(written, datacenter)),
                settings: options(&upstream.config, ProxySide::Upstream),
            }));
        }
        listeners.exposed.extend(group.exposed_checks().filter_map(|(service, check, port)| {
            let label = check.port_label.as_ref().or(service.port_label.as_ref())?;
            let local_target = service.connect.as_ref()?.local_address.unwrap_or(Ipv4Addr::LOCALHOST.into());
            let listen = (address, port).into();
            let to = (local_target, alloc.port(label)?.to).into();
            // The node's processes reach its allocations from there.
            Some(Exposed { listen, to, clients: vec![network.resolver?] })
        }));
        Some(listeners)
    }

    /// Where tunnels for the service's instance lead. They are known before it is registered. `own` is the
    /// overlay address of the allocation or the container.
    fn targets(&self, service: &Service, own: Option<IpAddr>, environment: &Environment<'_>) -> Vec<Target> {
        let of_host_network = || self.alloc.port(service.port_label.as_ref()?)?.address;
        let address = own.or_else(of_host_network).unwrap_or(environment.node.address);
        let port = service.port_label.as_ref().and_then(|label| self.alloc.service_port(label));
        let port = port.map(|port| if own.is_some() { port.to } else { port.host_port });
        let Some((port, identity)) = port.zip(self.alloc.service_identity(environment.node, service)) else {
            return Vec::new();
        };
        let mapped = environment.routing.ipv6_prefix.and_then(|prefix| prefix.map_ip(own?));
        let visibility =
            route_tags::edge::visibility_of_port(self.alloc.has_static_port(service), self.alloc.tags_of(service));
        let target = |port: u16, behind_sidecar: Option<SocketAddr>| Target {
            address: (address, port).into(),
            service: identity.clone(),
            to: behind_sidecar.unwrap_or((address, port).into()),
            to_ipv6: mapped.filter(|_| behind_sidecar.is_none()).map(|mapped| (mapped, port).into()),
            enforce: service.connect.is_some() || service.is_guarded(),
            is_published: visibility == model::Visibility::Published,
            is_udp_only: service.only_protocol() == Some(model::mesh::guard::IPPROTO_UDP),
            external: None,
        };
        let serves_all = requested_vip_port(self.alloc.meta_of(service)) == Ok(Some(EVERY_PORT));
        let of_other_ports = (serves_all && own.is_some()).then(|| target(EVERY_PORT, None));
        [target(port, self.alloc.local_service_addr(service))].into_iter().chain(of_other_ports).collect()
    }
}
