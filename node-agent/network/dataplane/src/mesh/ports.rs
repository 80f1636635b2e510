//! What each node, service and allocation claims about ports, and the entries that follow from all claims.

use super::{MeshInput, PortPrefix, port_prefix, range_prefix};
use crate::compile::be32;
use crate::connections::policy_of;
use crate::tags::{self, Proto};
use abi::mesh::{
    PORT_AUDITED, PORT_HTTP, PORT_LOCAL, PORT_NEEDS_PROXY, PORT_PUBLIC, PORT_STRICT, PORT_TUNNEL, PORT_VIRTUAL,
    PORT_WILDCARD,
};
use abi::{Be16, Be32, MeshPort};
use imbl::OrdSet;
use ipnet::IpNet;
use model::federation::Import;
use model::service::balancing::enforces_intentions;
use model::{
    EVERY_PORT, Instance, InstanceNetwork, MeshAlloc, MtlsStage, NodeId, RoutedNode, RoutedService, overlay_address,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Claim {
    entry: MeshPort,
    /// The port has TLS of its own, so the mesh leaves it alone.
    is_exempt: bool,
    /// Whose claim it is, at a port of a node's own network.
    host_service: Option<Box<str>>,
    pub local: Option<Box<LocalService>>,
}

/// A service at a port of this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LocalService {
    pub name: String,
    /// The cluster's default applies to callers that no intention matches.
    pub is_enforced: bool,
    /// The instance is no job's.
    pub is_registered: bool,
    /// Callers of every namespace may use it.
    pub is_published: bool,
    /// The kernel ports at which its tags publish it.
    pub published: Vec<u16>,
    pub allow: Vec<IpNet>,
}

/// A port may be claimed several times: by its allocation, and by each service that it has.
#[derive(Debug, Default)]
pub(super) struct Claims {
    by_port: BTreeMap<PortPrefix, Vec<Claim>>,
    local: BTreeSet<PortPrefix>,
}

impl Claims {
    pub fn add(&mut self, prefix: PortPrefix, claim: Claim) {
        if claim.local.is_some() {
            self.local.insert(prefix);
        }
        self.by_port.entry(prefix).or_insert_with(|| Vec::with_capacity(1)).push(claim);
    }

    pub fn remove(&mut self, prefix: PortPrefix, claim: &Claim) {
        let Some(claims) = self.by_port.get_mut(&prefix) else { return };
        if let Some(at) = claims.iter().position(|other| other == claim) {
            claims.swap_remove(at);
        }
        if claims.iter().all(|claim| claim.local.is_none()) {
            self.local.remove(&prefix);
        }
        if claims.is_empty() {
            self.by_port.remove(&prefix);
        }
    }

    pub fn prefixes(&self) -> impl Iterator<Item = PortPrefix> {
        self.by_port.keys().copied()
    }

    /// The strictest claim decides. A port that is itself in the mesh leads to no other.
    pub fn entry(&self, prefix: PortPrefix) -> Option<MeshPort> {
        let claims = self.by_port.get(&prefix)?;

        // An empty entry takes the port out of the mesh, even if a range that contains it is in the mesh.
        if claims.iter().any(|claim| claim.is_exempt && !claims.iter().any(|other| claim.is_rival_of(other))) {
            return Some(MeshPort::default());
        }

        // Flags add up, except that one strict claim that is not public closes the port to outside clients.
        let mut flags = claims.iter().fold(0, |flags, claim| flags | claim.entry.flags);
        if claims.iter().any(|claim| claim.entry.flags & (PORT_STRICT | PORT_PUBLIC) == PORT_STRICT) {
            flags &= !PORT_PUBLIC;
        }

        // Of several aliases the greatest is taken, so that the order of the claims does not matter.
        let alias = claims.iter().map(|claim| claim.entry).max().filter(|_| flags == 0);
        Some(alias.unwrap_or(MeshPort { flags, ..MeshPort::default() }))
    }

    /// The ports of this node that have services in the mesh.
    pub fn local(&self) -> impl Iterator<Item = (PortPrefix, Vec<&LocalService>)> {
        let services =
            |prefix| self.by_port.get(prefix).into_iter().flatten().filter_map(|claim| claim.local.as_deref());
        self.local.iter().map(move |prefix| (*prefix, services(prefix).collect()))
    }
}

/// What the tables need of a node. It changes much less often than the node.
#[derive(Debug)]
pub(super) struct NodeAddresses {
    address: IpAddr,
    blocks: Vec<IpNet>,
}

impl NodeAddresses {
    pub fn of(node: &RoutedNode) -> Self {
        Self { address: node.address, blocks: node.blocks.clone() }
    }
}

pub(super) struct Planner<'a> {
    pub input: &'a MeshInput<'a>,
    pub nodes: &'a BTreeMap<NodeId, NodeAddresses>,
}

type Claimed = Vec<(PortPrefix, Claim)>;

/// For addresses of other sites: without the mesh proxy, connections are refused.
const THROUGH_GATEWAYS: u16 = PORT_TUNNEL | PORT_STRICT;

pub(super) fn of_import(import: &Import) -> Claimed {
    let vips = import.vips.values().filter_map(|vip| be32(*vip));
    vips.map(|vip| (range_prefix(vip, 32), Claim::with(THROUGH_GATEWAYS))).collect()
}

impl Planner<'_> {
    pub fn of_nodes(&self) -> Claimed {
        let far = self.input.sites.layout.far_blocks().filter_map(block_prefix);
        let mut claims: Claimed = far.map(|block| (block, Claim::with(THROUGH_GATEWAYS))).collect();
        claims.extend(self.input.routing.nodes.iter().flat_map(|node| self.of_node(node)));
        claims
    }

    /// The cluster's mode covers all ports of all allocations. A node's own overlay address has the tunnels' port.
    pub fn of_node(&self, node: &RoutedNode) -> Claimed {
        let stage = self.input.routing.mesh.policy.cluster_stage();
        if !stage.encrypts() {
            return Vec::new();
        }
        let flags = self.flags_without_service(stage, node.id) | PORT_WILDCARD;
        let blocks = node.blocks.iter().copied().filter_map(block_prefix);
        let mut claims: Claimed = blocks.map(|block| (block, Claim::with(flags))).collect();
        if let Some(own) = overlay_address(&node.blocks).and_then(be32) {
            claims.push((range_prefix(own, 32), Claim::exempt()));
        }
        claims
    }

    /// `redirected`: see [`crate::sites::Sites::redirected`].
    pub fn of_service(&self, service: &RoutedService, redirected: &OrdSet<String>) -> Claimed {
        let mut claims = Vec::new();
        let uses_sites = redirected.contains(&service.name);

        // Claim the instances' ports.
        for instance in &service.instances {
            if instance.network != InstanceNetwork::External && instance.port != 0 {
                self.add_instance(&service.name, instance, &mut claims);
            }
        }
        // The hooks look at the virtual address only if the backend that they have chosen is outside the mesh.
        for (_, claim) in claims.iter_mut().filter(|(_, claim)| uses_sites && claim.entry.flags != 0) {
            claim.entry.flags |= PORT_NEEDS_PROXY;
        }

        // Find out whether connections to the virtual address have to be redirected. A terminating gateway does not
        // count for a service with instances in the cluster, which is reached directly.
        let stage = self.input.routing.mesh.policy.stage(&service.name);
        let is_outside =
            service.deciding_instances().all(|one| one.network == InstanceNetwork::External || one.port == 0);
        let has_gateway = is_outside && self.input.config.has_gateway(&service.name);
        // A connection that waits for an instance must be encrypted once there is one, so the mesh proxy holds it.
        let is_held = service.standby().is_some() && stage.encrypts();
        let needs_proxy = is_held || uses_sites || has_gateway || self.input.config.needs_proxy(&service.name);
        // No entry may cover all ports of a node, so such an instance's other ports are known by the virtual address.
        let has_whole_node = |one: &Instance| one.network == InstanceNetwork::Host && one.vip_port == Some(EVERY_PORT);
        let is_strict = stage == MtlsStage::Strict;
        let needs_tunnel = is_strict && service.deciding_instances().any(|one| has_whole_node(one));

        // If so, claim all of its ports.
        let redirect = flag(needs_proxy, PORT_NEEDS_PROXY) | flag(needs_tunnel, PORT_TUNNEL);
        if redirect != 0
            && let Some(vip) = be32(service.vip)
        {
            let has_only_sites = uses_sites && !service.instances.iter().any(|instance| instance.is_active());
            let strict = flag(is_strict || has_only_sites, PORT_STRICT);
            claims.push((range_prefix(vip, 32), Claim::with(redirect | PORT_VIRTUAL | strict)));
        }
        claims
    }

    /// An allocation's ports are known before its services are registered, and after.
    pub fn of_alloc(&self, alloc: &MeshAlloc) -> Claimed {
        let policy = &self.input.routing.mesh.policy;
        let mut claims = Vec::new();
        let Some(node) = self.nodes.get(&alloc.node_id) else { return claims };

        // A namespace may opt out of the cluster's mode. The address is then an exception from its node's block.
        let stage = policy.cluster_stage().min(policy.stages.of_namespace(&alloc.namespace).unwrap_or_default());
        let without_service = self.flags_without_service(stage, alloc.node_id);
        let own = alloc.address.and_then(be32);
        if let Some(own) = own.filter(|_| stage != policy.cluster_stage()) {
            claims.push((range_prefix(own, 32), Claim::with(without_service | PORT_WILDCARD)));
        }

        for port in &alloc.ports {
            let claim = match &port.service {
                Some(service) => self.claim_of(service, alloc.node_id),
                None => Claim::with(without_service),
            };
            let host = be32(port.host_address.unwrap_or(node.address)).filter(|_| port.host_port != 0);

            // Without an address of its own, the allocation listens at the host port itself.
            let Some(own) = own else {
                // The mesh proxy knows a node's other networks only by the instances there.
                let host = host.filter(|_| port.service.is_some() || port.host_address.is_none());
                if let Some(host) = host {
                    self.add_host(alloc.node_id, (host, port.host_port), &claim, &mut claims);
                }
                continue;
            };

            // Another node's host port is an alias of the allocation's port. This node's own host ports are frontends.
            if let Some(host) = host.filter(|_| claim.entry.flags != 0 && alloc.node_id != self.input.node_id) {
                claims.push((port_prefix(host, port.host_port), Claim::alias(own, port.to)));
            }
            if port.service.is_some() && self.is_needed(&claim) {
                claims.push((port_prefix(own, port.to), claim));
            }
        }
        claims
    }

    fn add_instance(&self, service: &str, instance: &Instance, claims: &mut Claimed) {
        let Some(addr) = be32(instance.address).filter(|_| !instance.address.is_unspecified()) else { return };
        let host_service = (instance.network == InstanceNetwork::Host).then(|| service.into());

        // A port that already speaks the mesh's TLS is left alone.
        if let Some(port) = instance.mesh_port() {
            claims.push((port_prefix(addr, port), Claim { host_service: host_service.clone(), ..Claim::exempt() }));
        }

        // Complete the service's claim with what only the instance knows.
        let mut claim = Claim { host_service, ..self.claim_of(service, instance.node_id) };
        if claim.entry.flags != 0 && policy_of(instance).is_http {
            claim.entry.flags |= PORT_HTTP;
        }
        if let Some(local) = &mut claim.local {
            let routes = instance.tags.iter().filter_map(|tag| tags::parse(tag)?.ok());
            local.published =
                routes.filter(|route| route.port.proto == Proto::Tcp).map(|route| route.port.port).collect();
            local.is_registered = instance.is_registered();
            local.is_published = tags::visibility(instance) == model::Visibility::Published;
            local.allow.clone_from(&instance.balancing.allow);
            local.is_enforced = instance.connect_port.is_some() || enforces_intentions(&instance.meta);
        }

        // Claim the instance's port. If it serves every port, claim its whole address too, unless that is a node's.
        if instance.network == InstanceNetwork::Host {
            self.add_host(instance.node_id, (addr, instance.port), &claim, claims);
            return;
        }
        if !self.is_needed(&claim) {
            return;
        }
        if instance.vip_port == Some(EVERY_PORT) {
            let entry = MeshPort { flags: claim.entry.flags | PORT_WILDCARD, ..claim.entry };
            claims.push((range_prefix(addr, 32), Claim { entry, ..claim.clone() }));
        }
        claims.push((port_prefix(addr, instance.port), claim));
    }

    /// A port in a node's own network, which the node's overlay address has too.
    fn add_host(&self, node: NodeId, (addr, port): (Be32, u16), claim: &Claim, claims: &mut Claimed) {
        let mut claim = claim.clone();
        if claim.entry.flags == 0 || std::net::Ipv4Addr::from(addr).is_loopback() {
            return;
        }
        if node == self.input.node_id && self.input.node_ports.iter().any(|ports| ports.contains(&port)) {
            claim.entry.flags &= !PORT_STRICT;
        }
        claims.push((port_prefix(addr, port), claim));
        if let Some(overlay) = self.nodes.get(&node).and_then(|node| be32(overlay_address(&node.blocks)?)) {
            claims.push((port_prefix(overlay, port), Claim::alias(addr, port)));
        }
    }

    fn claim_of(&self, service: &str, node: NodeId) -> Claim {
        let policy = &self.input.routing.mesh.policy;
        let config = self.input.config;
        let is_audited = node == self.input.node_id && policy.audits(service);
        let flags = self.flags_of(policy.stage(service), node)
            | flag(config.needs_proxy(service), PORT_NEEDS_PROXY)
            | flag(is_audited, PORT_AUDITED);
        if flags == 0 {
            return Claim::default();
        }
        let local =
            (node == self.input.node_id).then(|| LocalService { name: service.to_owned(), ..LocalService::default() });
        let flags = flags | flag(local.is_some(), PORT_LOCAL) | flag(config.is_http(service), PORT_HTTP);
        Claim { local: local.map(Box::new), ..Claim::with(flags) }
    }

    /// Such ports have no `mesh.allow` that could open them to clients outside the cluster.
    fn flags_without_service(&self, stage: MtlsStage, node: NodeId) -> u16 {
        self.flags_of(stage, node) | flag(stage == MtlsStage::Strict, PORT_PUBLIC)
    }

    fn flags_of(&self, stage: MtlsStage, node: NodeId) -> u16 {
        let place = if node == self.input.node_id { PORT_LOCAL } else { PORT_TUNNEL };
        match stage {
            MtlsStage::Strict => place | PORT_STRICT,
            MtlsStage::Permissive if place == PORT_LOCAL || self.input.routing.mesh.policy.takes_tunnels(node) => place,
            _ => 0,
        }
    }

    /// A port outside the mesh needs an entry only as an exception from its node's block.
    fn is_needed(&self, claim: &Claim) -> bool {
        claim.entry.flags != 0 || self.input.routing.mesh.policy.cluster_stage().encrypts()
    }
}

impl Claim {
    fn with(flags: u16) -> Self {
        Self { entry: MeshPort { flags, ..MeshPort::default() }, ..Self::default() }
    }

    fn alias(target: Be32, port: u16) -> Self {
        Self { entry: MeshPort { target, target_port: Be16::new(port), flags: 0 }, ..Self::default() }
    }

    fn exempt() -> Self {
        Self { is_exempt: true, ..Self::default() }
    }

    /// Any job in a node's network can name another's port, which must not take that out of the mesh.
    fn is_rival_of(&self, other: &Self) -> bool {
        let services = self.host_service.as_ref().zip(other.host_service.as_ref());
        other.entry.flags & PORT_STRICT != 0 && services.is_some_and(|(own, other)| own != other)
    }
}

/// All ports of the block's addresses. `None` for an IPv6 block.
fn block_prefix(block: IpNet) -> Option<PortPrefix> {
    Some(range_prefix(be32(block.addr())?, block.prefix_len()))
}

fn flag(is_set: bool, flag: u16) -> u16 {
    if is_set { flag } else { 0 }
}
