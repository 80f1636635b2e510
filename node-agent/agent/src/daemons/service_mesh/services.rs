//! Where the mesh process reaches services, after resolvers and terminating gateways. Pure.

use connect::{Endpoint, Mode, TUNNEL_PORT};
use ipnet::IpNet;
use mesh_config::{ChainOptions, ConfigEntries, Protocol, Target};
use model::{
    EVERY_PORT, Instance, InstanceNetwork, MeshPolicy, MtlsStage, NodeId, NodeStatus, RoutedNode, RoutingSnapshot,
    node_identity, overlay_address,
};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

#[derive(Clone, Copy)]
pub(super) struct Directory<'a> {
    pub routing: &'a RoutingSnapshot,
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
        // The others still take connections that are addressed to them.
        let listed: BTreeSet<SocketAddr> = instances.iter().map(|instance| instance.address).collect();
        let others = self.instances_of(name).into_iter().filter(|own| !listed.contains(&own.address));
        instances.extend(others.map(|own| connect::Instance { weight: 0, ..own }));
        let serves_all = self.own(name).filter(|own| own.vip_port == Some(EVERY_PORT));
        instances.extend(serves_all.map(|instance| connect::Instance {
            address: (instance.address, EVERY_PORT).into(),
            weight: 0,
            ..self.describe(Backend { instance, is_gateway: false }, name, name)
        }));
        let is_linked = chosen.iter().any(|backend| backend.is_gateway);
        connect::Service {
            mode: if is_linked { Mode::Strict } else { self.mode_of(name).max(self.mode_of(&resolved)) },
            vips: self.routing.services.get(name).map(|service| service.vip).into_iter().collect(),
            instances,
            audit: policy.audits(name),
            close_denied: policy.closes_revoked,
        }
    }

    /// The service's instances before any resolver.
    pub fn instances_of(self, name: &str) -> Vec<connect::Instance> {
        self.backends(name).into_iter().map(|backend| self.describe(backend, name, name)).collect()
    }

    /// The sidecars and native instances that may get the connections of an upstream.
    pub fn endpoints(self, name: &str) -> Vec<Endpoint> {
        let (resolved, chosen) = self.resolve(name);
        let active = chosen.iter().filter(|backend| !backend.is_gateway && backend.instance.is_active());
        let endpoints = active.filter_map(|Backend { instance, .. }| {
            Some(Endpoint {
                address: (instance.address, instance.mesh_port()?).into(),
                weight: instance.weight,
                datacenter: instance.datacenter.clone(),
                native: instance.is_native(),
                service: (resolved != name).then(|| resolved.clone()),
            })
        });
        endpoints.collect()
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
        let first = chain.as_ref().and_then(|chain| chain.targets.get(chain.routes.last()?.splits.first()?.target));
        let (Some(chain), Some(first)) = (&chain, first) else { return (name.to_owned(), self.backends(name)) };
        let failover = first.failover.iter().filter_map(|position| chain.targets.get(*position));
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

    fn own(self, name: &str) -> impl Iterator<Item = &'a Instance> + use<'a> {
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
            sidecar: instance.connect_port.filter(|_| !is_gateway).map(at),
            native: instance.is_native(),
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
        instance.network != InstanceNetwork::External && mesh.is_used() && !mesh.allocs.contains_key(&instance.alloc_id)
    }

    fn node(self, id: NodeId) -> Option<&'a RoutedNode> {
        let position = self.routing.nodes.binary_search_by_key(&id, |node| node.id).ok()?;
        Some(&self.routing.nodes[position])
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

/// `None` for a node outside the overlay.
pub(super) fn describe_node(node: &RoutedNode, policy: &MeshPolicy) -> Option<connect::Node> {
    let block = |block: IpNet| match block {
        IpNet::V4(block) => Some((block.network(), block.prefix_len())),
        IpNet::V6(_) => None,
    };
    // Its own address has the ports of allocations in its network. Another node may have it once this one is down.
    let own = (node.status != NodeStatus::Down).then(|| IpNet::from(node.address));
    Some(connect::Node {
        address: overlay_address(&node.blocks)?,
        tunnel_port: policy.takes_tunnels(node.id).then_some(TUNNEL_PORT),
        identity: node_identity(node.id),
        blocks: node.blocks.iter().copied().chain(own).filter_map(block).collect(),
    })
}
