//! Where the mesh proxy reaches services, after resolvers and terminating gateways. Pure.

use connect::{Endpoint, Mode, TUNNEL_PORT};
use dataplane::sites::{self, Sites};
use ipnet::IpNet;
use mesh_config::{ChainOptions, ConfigEntries, Protocol, Target};
use model::federation::RemoteTarget;
use model::node::topology::is_remote_endpoint;
use model::{
    EVERY_PORT, Instance, InstanceNetwork, MeshPolicy, MtlsStage, NodeId, NodeStatus, RoutedNode, RoutedService,
    RoutingSnapshot, node_identity, overlay_address,
};
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

#[derive(Clone, Copy)]
pub(super) struct Directory<'a> {
    /// See [`sites::View::regional`].
    pub routing: &'a RoutingSnapshot,
    pub sites: &'a Sites,
    pub entries: &'a ConfigEntries,
    /// This node's.
    pub datacenter: &'a str,
}

/// An instance, as the way to a service.
#[derive(Clone, Copy)]
struct Backend<'a> {
    instance: &'a Instance,
    /// It is a terminating gateway's, and answers for the service.
    is_gateway: bool,
}

impl<'a> Directory<'a> {
    pub fn service(self, name: &str) -> connect::Service {
        let policy = &self.routing.mesh.policy;
        let (resolved, chosen) = self.resolve(name);
        let mut instances: Vec<_> = chosen.iter().map(|backend| self.describe(*backend, &resolved, name)).collect();
        if let Some(shares) = self.sites.services.get(&resolved) {
            instances.iter_mut().zip(self.weights(&resolved, &chosen)).for_each(|(one, weight)| one.weight = weight);
            instances.extend(shares.remote_endpoints.iter().map(|remote_endpoint| self.describe_own(remote_endpoint)));
        }
        // The others still take connections that are addressed to them.
        let listed: BTreeSet<SocketAddr> = instances.iter().map(|instance| instance.address).collect();
        let others = self.instances_of(name).into_iter().filter(|own| !listed.contains(&own.address));
        instances.extend(others.map(|own| connect::Instance { weight: 0, ..own }));
        let serves_all = self.own(name).filter(|own| own.vip_port == Some(EVERY_PORT));
        // The kernel chooses among these, but it knows none of another network.
        let far_weight = |own: &Instance| {
            let listed = instances.iter().find(|one| one.address == (own.address, own.port).into());
            listed.map_or(0, |one| one.weight)
        };
        let of_other_ports = serves_all.map(|instance| connect::Instance {
            address: (instance.address, EVERY_PORT).into(),
            weight: if is_remote_endpoint(instance) { far_weight(instance) } else { 0 },
            ..self.describe(Backend { instance, is_gateway: false }, name, name)
        });
        let of_other_ports: Vec<_> = of_other_ports.collect();
        instances.extend(of_other_ports);
        // A resolver may have found instances elsewhere.
        let standby = self.routing.services.get(name).and_then(|service| service.standby());
        let has_candidates = instances.iter().any(|instance| instance.weight > 0);
        let wake_timeout = standby.filter(|_| !has_candidates).map(|standby| standby.wake_timeout);
        let is_linked = chosen.iter().any(|backend| backend.is_gateway);
        connect::Service {
            mode: if is_linked { Mode::Strict } else { self.mode_of(name).max(self.mode_of(&resolved)) },
            vips: self.routing.services.get(name).map(|service| service.vip).into_iter().collect(),
            instances,
            audit: policy.audits(name),
            audit_keeps_denials: policy.audit_keeps_denials,
            close_denied: policy.closes_revoked,
            wake_timeout,
        }
    }

    /// The service's instances before any resolver.
    pub fn instances_of(self, name: &str) -> Vec<connect::Instance> {
        self.backends(name).into_iter().map(|backend| self.describe(backend, name, name)).collect()
    }

    /// The sidecars and native instances that may get the connections of an upstream.
    pub fn endpoints(self, name: &str) -> Vec<Endpoint> {
        let (resolved, chosen) = self.resolve(name);
        let weighted = chosen.iter().zip(self.weights(&resolved, &chosen));
        let active = weighted.filter(|(backend, _)| !backend.is_gateway && backend.instance.is_active());
        let endpoints = active.filter_map(|(Backend { instance, .. }, weight)| {
            // Gateways lead to an instance's node, and not to its sidecar.
            let port =
                instance.mesh_port().map(|port| if is_remote_endpoint(instance) { instance.port } else { port })?;
            Some(Endpoint {
                address: (instance.address, port).into(),
                weight: if weight == 0 { instance.weight } else { weight },
                named_only: weight == 0 && instance.weight > 0,
                datacenter: instance.datacenter.clone(),
                native: instance.is_native(),
                service: (resolved != name).then(|| resolved.clone()),
            })
        });
        let mut endpoints: Vec<Endpoint> = endpoints.collect();
        let endpoint = |instance: &Instance, named_only| Endpoint {
            address: (instance.address, instance.port).into(),
            weight: instance.weight,
            datacenter: instance.datacenter.clone(),
            native: false,
            service: None,
            named_only,
        };
        // Without endpoints, the process uses the service's instances, which include these.
        let shares = self.sites.services.get(&resolved).filter(|_| !endpoints.is_empty());
        let remote_endpoints =
            shares.into_iter().flat_map(|shares| &shares.remote_endpoints).filter(|one| sites::is_serving(one));
        endpoints.extend(
            remote_endpoints
                .filter(|one| one.port != EVERY_PORT)
                .map(|remote_endpoint| endpoint(remote_endpoint, false)),
        );
        endpoints.extend(self.imported(name).iter().map(|remote_endpoint| endpoint(remote_endpoint, true)));
        endpoints
    }

    /// Healthy remote endpoints for each region and datacenter that exports the service, with its name as their datacenter.
    pub fn imported(self, name: &str) -> Vec<Instance> {
        let federation = &self.routing.federation;
        let mut found = Vec::new();
        for import in federation.regions.keys().filter_map(|region| federation.import(region, name)) {
            for scope in import.vips.keys().filter(|scope| scope.tags.is_none()) {
                let place = scope.datacenter.as_ref().unwrap_or(&import.region);
                let target = federation.target_named(name, place).filter(|named| named.region == import.region);
                let remote_endpoints = target.into_iter().flat_map(|target| self.remote_endpoints(name, &target));
                found.extend(
                    remote_endpoints.map(|remote_endpoint| Instance { datacenter: place.clone(), ..remote_endpoint }),
                );
            }
        }
        found.retain(|one| sites::is_serving(one) && one.port != EVERY_PORT);
        found
    }

    /// The way from a local service to a target in another region.
    pub fn remote_endpoints(self, name: &str, target: &RemoteTarget) -> Vec<Instance> {
        let unknown = RoutedService::new(name, Ipv4Addr::UNSPECIFIED, []);
        let service = self.routing.services.get(name).map_or(&unknown, |service| &**service);
        sites::remote_endpoints(service, target, &self.routing.federation, 1)
    }

    /// An instance of a service, or a remote endpoint for one, as that service lists it.
    pub fn describe_own(self, instance: &Instance) -> connect::Instance {
        self.describe(Backend { instance, is_gateway: false }, &instance.service, &instance.service)
    }

    fn weights(self, service: &str, backends: &[Backend<'_>]) -> Vec<u16> {
        self.sites.weights(service, &backends.iter().map(|backend| backend.instance).collect::<Vec<_>>())
    }

    /// The services that a connection or a request for this one may end at, itself included.
    pub fn targets_of(self, name: &str) -> BTreeSet<String> {
        let chain = self.entries.needs_proxy(name).then(|| self.entries.chain(name, &ChainOptions::default()).ok());
        let targets = chain.flatten().into_iter().flat_map(|chain| chain.targets).map(|target| target.service);
        targets.chain([name.to_owned()]).collect()
    }

    /// Whether what is known of the service follows from other services, too.
    pub fn is_derived(self, name: &str) -> bool {
        self.entries.needs_proxy(name) || !self.entries.gateways_of(name).is_empty()
    }

    /// Intentions by path need a tunnel in every mode, because the instance's node applies them.
    fn mode_of(self, name: &str) -> Mode {
        let least = if self.entries.has_permissions(name) { Mode::Permissive } else { Mode::Off };
        mode(self.routing.mesh.policy.stage(name)).max(least)
    }

    /// The service that TCP connections end at, and its instances that the resolver selects.
    fn resolve(self, name: &str) -> (String, Vec<Backend<'a>>) {
        let options = || ChainOptions {
            protocol: Some(Protocol::Tcp),
            datacenter: self.datacenter.to_owned(),
            ..Default::default()
        };
        let chain = self.entries.needs_proxy(name).then(|| self.entries.chain(name, &options()).ok()).flatten();
        // The service's shares say what goes to other regions.
        let is_local = |target: &&Target| target.remote(&self.routing.federation).is_none();
        let first = chain.as_ref().and_then(|chain| {
            chain.routes.last()?.splits.iter().filter_map(|split| chain.targets.get(split.target)).find(is_local)
        });
        let (Some(chain), Some(first)) = (&chain, first) else { return (name.to_owned(), self.backends(name)) };
        let failover = first.failover.iter().filter_map(|position| chain.targets.get(*position));
        let has_left = self.sites.services.get(name).is_some_and(|shares| shares.own_region == Some(0));
        let failover = failover.take_while(|target| !has_left || is_local(target));
        let mut candidates = [first].into_iter().chain(failover).map(|target| (target, self.select(target)));
        let healthy = candidates.find(|(_, found)| found.iter().any(|backend| backend.instance.is_active()));
        let (target, found) = healthy.unwrap_or((first, Vec::new()));
        (target.service.clone(), found)
    }

    fn select(self, target: &Target) -> Vec<Backend<'a>> {
        let backends = self.backends(&target.service);
        if backends.iter().any(|backend| backend.is_gateway) {
            return backends;
        }
        let selected = target.select(self.own(&target.service), |id| self.node(id).map(|node| &node.meta));
        selected.into_iter().map(|instance| Backend { instance, is_gateway: false }).collect()
    }

    /// Terminating gateways stand for a service only if all its instances are outside the cluster.
    fn backends(self, name: &str) -> Vec<Backend<'a>> {
        let gateways = self.entries.gateways_of(name);
        if gateways.is_empty() || self.own(name).any(|own| !self.is_outside(own)) {
            return self.own(name).map(|instance| Backend { instance, is_gateway: false }).collect();
        }
        let instances = gateways.into_iter().flat_map(|gateway| self.routing.services.get(gateway));
        let listening = instances.flat_map(|gateway| &gateway.instances).filter(|one| one.connect_port.is_some());
        listening.map(|instance| Backend { instance, is_gateway: true }).collect()
    }

    pub fn own(self, name: &str) -> impl Iterator<Item = &'a Instance> + use<'a> {
        let instances = self.routing.services.get(name).into_iter().flat_map(|service| &service.instances);
        instances.map(Arc::as_ref).filter(|instance| instance.port != 0)
    }

    /// `backend` leads to `service`, and is listed under `listed_as`.
    fn describe(self, backend: Backend<'_>, service: &str, listed_as: &str) -> connect::Instance {
        let Backend { instance, is_gateway } = backend;
        let at = |port: u16| SocketAddr::new(instance.address, port);
        connect::Instance {
            address: at(instance.connect_port.filter(|_| is_gateway).unwrap_or(instance.port)),
            node: if self.is_outside(instance) { String::new() } else { instance.node_id.to_string() },
            weight: if instance.is_active() { instance.weight } else { 0 },
            service: if self.answers_as_node(instance) {
                Some(node_identity(instance.node_id))
            } else {
                (service != listed_as).then(|| service.to_owned())
            },
            sidecar: instance.connect_port.filter(|_| !is_gateway && !is_remote_endpoint(instance)).map(at),
            native: instance.is_native(),
            vip_port: instance.vip_port.filter(|_| !is_gateway),
        }
    }

    /// Whether no tunnel leads to the instance. One does to an allocation's port in another of its node's networks.
    fn is_outside(self, instance: &Instance) -> bool {
        let mut ports = self.routing.mesh.allocs.get(&instance.alloc_id).into_iter().flat_map(|alloc| &alloc.ports);
        instance.network == InstanceNetwork::External && !ports.any(|port| port.host_address == Some(instance.address))
    }

    /// Whether the instance is only registered at its node's agent, with the node's address or an allocation's. The node
    /// has no certificate of its service.
    pub fn answers_as_node(self, instance: &Instance) -> bool {
        let mesh = &self.routing.mesh;
        let knows_allocs = mesh.is_used() || self.sites.layout.has_gateways();
        instance.network != InstanceNetwork::External && knows_allocs && !mesh.allocs.contains_key(&instance.alloc_id)
    }

    fn node(self, id: NodeId) -> Option<&'a RoutedNode> {
        self.routing.nodes.get(id)
    }
}

/// What callers do at a stage.
pub(super) fn mode(stage: MtlsStage) -> Mode {
    match stage {
        MtlsStage::Off | MtlsStage::Accepting => Mode::Off,
        MtlsStage::Permissive => Mode::Permissive,
        MtlsStage::Strict => Mode::Strict,
    }
}

/// `None` for a node outside the overlay. `network` is this node's.
pub(super) fn describe_node(node: &RoutedNode, policy: &MeshPolicy, network: &str) -> Option<connect::Node> {
    let block = |block: IpNet| match block {
        IpNet::V4(block) => Some((block.network(), block.prefix_len())),
        IpNet::V6(_) => None,
    };
    // Its own address has the ports of allocations in its network. Another node may have it once this one is down,
    // or in another network.
    let own = (node.status != NodeStatus::Down && node.network() == network).then(|| IpNet::from(node.address));
    Some(connect::Node {
        address: overlay_address(&node.blocks)?,
        tunnel_port: policy.takes_tunnels(node.id).then_some(TUNNEL_PORT),
        identity: node_identity(node.id),
        network: node.network().to_owned(),
        blocks: node.blocks.iter().copied().chain(own).filter_map(block).collect(),
    })
}
