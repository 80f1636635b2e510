//! The service mesh's part of `meshctl route trace`. A test packet passes no socket hook and no proxy, so this follows
//! the routing that the node has applied.

use mesh_config::{ConfigEntries, Permissions, PlainRequest};
use model::mesh::restrictions::closed_namespace_advice;
use model::service::balancing::enforces_intentions;
use model::service::connect::ANY;
use model::{ConnectRules, Instance, InstanceNetwork, MeshAlloc, MtlsStage, NodeId, RoutingSnapshot, overlay_address};
use nomad_api::routes::{MeshTrace, TraceQuery, TraceReport, TraceStep};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use traffic::Transport;

/// What the node knows.
pub struct Tables<'a> {
    pub node: NodeId,
    pub routing: &'a RoutingSnapshot,
    /// With the cluster's default, for services that have asked for intentions.
    pub rules: Option<&'a ConnectRules>,
}

enum Caller<'a> {
    Allocation { node: NodeId, identities: Vec<&'a str> },
    Node(NodeId),
    Outside,
}

struct Connection<'a> {
    tables: &'a Tables<'a>,
    query: &'a TraceQuery,
    caller: Caller<'a>,
    instance: Option<&'a Instance>,
    /// Empty for a port that is no service's.
    service: &'a str,
    /// `None` outside the cluster, and for a service without an instance.
    node: Option<NodeId>,
    stage: MtlsStage,
    /// The mesh proxy has rules for the service, and so gets its connections also within one node.
    needs_proxy: bool,
}

/// `target` is where the kernel's load balancing sends the packet.
pub fn add(report: &mut TraceReport, query: &TraceQuery, target: SocketAddr, tables: &Tables<'_>) {
    let Some(connection) = Connection::new(query, target, tables) else { return };
    let (redirected, transport, way) = connection.way();
    let (allowed, decision) = connection.decision(redirected, transport);
    report.mesh = Some(MeshTrace { instance: target, redirected, transport, allowed });
    let mesh = &tables.routing.mesh;
    if query.established || !(mesh.policy.is_active() || connection.needs_proxy || query.path.is_some()) {
        return;
    }
    let steps = [("caller", connection.caller_text()), ("mesh", way), ("decision", decision)];
    report.steps.extend(steps.map(|(what, found)| TraceStep { what: what.to_owned(), found }));
    if redirected {
        let how = if transport == Transport::Mtls { "with mTLS" } else { "without TLS" };
        let outcome = if allowed { "allowed" } else { "denied" };
        report.verdict = format!("redirected to the caller's mesh proxy, which connects to {target} {how}; {outcome}");
    } else if !allowed {
        report.verdict = "refused; see the decision above".to_owned();
    } else if transport == Transport::SameNode && target != query.dst {
        report.verdict = format!("connected to {target} in the kernel of the caller's node; allowed");
    }
}

impl<'a> Connection<'a> {
    /// `None` if the target is nothing of the cluster's.
    fn new(query: &'a TraceQuery, target: SocketAddr, tables: &'a Tables<'a>) -> Option<Self> {
        let routing = tables.routing;
        let target = behind_host_port(routing, (registered(routing, target.ip()), target.port()).into());
        let by_vip = routing.services.values().find(|service| service.vip == registered(routing, query.dst.ip()));
        let services = by_vip.into_iter().chain(routing.services.values());
        let is_target = |one: &&Instance| one.address == target.ip() && [target.port(), 0].contains(&one.port);
        let instance = services.flat_map(|service| &service.instances).map(AsRef::as_ref).find(is_target);
        let service = instance.map(|one| &one.service).or(by_vip.map(|service| &service.name));
        let service = service.map_or("", String::as_str);
        let policy = &routing.mesh.policy;
        let node = match instance {
            Some(instance) => (instance.network != InstanceNetwork::External).then_some(instance.node_id),
            None if service.is_empty() => Some(node_of_block(routing, target.ip())?),
            None => None,
        };
        let (entries, _) = ConfigEntries::from_mesh(&routing.mesh);
        Some(Self {
            tables,
            query,
            caller: Caller::at(routing, registered(routing, query.src.ip())),
            instance,
            service,
            node,
            stage: if service.is_empty() { stage_without_service(routing, target.ip()) } else { policy.stage(service) },
            needs_proxy: !service.is_empty()
                && (entries.needs_proxy(service) || !entries.gateways_of(service).is_empty()),
        })
    }

    fn is_tcp(&self) -> bool {
        self.query.proto == "tcp"
    }

    fn caller_node(&self) -> Option<NodeId> {
        match self.caller {
            Caller::Allocation { node, .. } | Caller::Node(node) => Some(node),
            Caller::Outside => None,
        }
    }

    fn node_name(&self, id: NodeId) -> String {
        let node = self.tables.routing.nodes.get(id);
        if id == self.tables.node { "this node".to_owned() } else { node.map_or(id.short(), |node| node.name.clone()) }
    }

    fn caller_text(&self) -> String {
        match &self.caller {
            Caller::Allocation { node, identities } if identities.is_empty() => {
                format!("an unknown allocation on {}", self.node_name(*node))
            }
            Caller::Allocation { node, identities } => format!(
                "{} on {}, known by its network namespace and not by its address",
                identities.join(", "),
                self.node_name(*node)
            ),
            Caller::Node(node) => format!("a process of {}; name a service with -from", self.node_name(*node)),
            Caller::Outside => "a client outside the cluster, which has no identity".to_owned(),
        }
    }

    /// Whether the connection is redirected, its transport, and why.
    fn way(&self) -> (bool, Transport, String) {
        let policy = &self.tables.routing.mesh.policy;
        let old_node = [self.caller_node(), self.node].into_iter().flatten().find(|node| !policy.takes_tunnels(*node));
        let is_same_node = self.node.is_some() && self.node == self.caller_node();
        let plain = if self.is_tcp() { Transport::Plain } else { Transport::PlainUdp };
        let (transport, reason) = match (self.stage, self.node, old_node) {
            _ if is_same_node => (Transport::SameNode, "both ends are on one node".to_owned()),
            _ if !self.is_tcp() => (plain, "not encrypted, because the mesh does not carry UDP".to_owned()),
            _ if self.caller_node().is_none() => (plain, "not encrypted, because the client is outside".to_owned()),
            (_, None, _) if self.instance.is_none() => (Transport::Unknown, "no instance was chosen".to_owned()),
            (_, None, _) => (plain, "not encrypted, because the instance is outside the cluster".to_owned()),
            (MtlsStage::Off | MtlsStage::Accepting, ..) => (plain, "not encrypted; see `meshctl mesh mode`".to_owned()),
            (MtlsStage::Permissive, _, Some(old)) => {
                (plain, format!("not encrypted, because {} takes no tunnels", self.node_name(old)))
            }
            (_, _, Some(old)) => (Transport::Mtls, format!("fails, because {} takes no tunnels", self.node_name(old))),
            (stage, Some(node), None) => {
                let verb = if stage == MtlsStage::Strict { "refuses" } else { "also accepts" };
                (Transport::Mtls, format!("mTLS to {}, which {verb} plain connections", self.node_name(node)))
            }
        };
        let needs_proxy = self.needs_proxy && self.is_tcp() && self.caller_node().is_some();
        let routed = if needs_proxy {
            "; the mesh proxy applies the service's config entries, and may choose another instance"
        } else {
            ""
        };
        let mode = if self.stage.encrypts() { self.stage } else { MtlsStage::Off }.as_str();
        let subject = if self.service.is_empty() { "a port without a service" } else { self.service };
        (needs_proxy || transport == Transport::Mtls, transport, format!("{subject} is {mode}: {reason}{routed}"))
    }

    /// Whether the connection or request gets through, and why.
    fn decision(&self, redirected: bool, transport: Transport) -> (bool, String) {
        let policy = &self.tables.routing.mesh.policy;
        let is_enforced = self.instance.is_some_and(|one| enforces_intentions(&one.meta));
        let is_checked_locally = self.stage.encrypts() || policy.audits(self.service);
        let is_meshed = redirected || (transport == Transport::SameNode && is_checked_locally);
        let source = registered(self.tables.routing, self.query.src.ip());
        let is_own = self.instance.is_some_and(|one| one.address == source);
        let identities = match &self.caller {
            Caller::Outside => return self.decision_for_outside(),
            Caller::Node(_) => return (true, "allowed: intentions do not apply to nodes and the ingress".to_owned()),
            _ if self.service.is_empty() => return (true, "allowed: no service has this port".to_owned()),
            Caller::Allocation { identities, .. } if self.is_separated(identities) => {
                return (false, format!("denied: {}", closed_namespace_advice(identities[0], self.service)));
            }
            _ if is_own && !redirected && !is_enforced => return (true, "allowed: it is its own instance".to_owned()),
            _ if !(is_enforced || policy.restrictions.apply || (is_meshed && self.is_tcp())) => {
                return (true, "allowed: intentions do not apply to this traffic".to_owned());
            }
            Caller::Allocation { identities, .. } => self.tables.routing.mesh.judged(identities, self.service),
        };
        let has_default = is_enforced || self.instance.is_some_and(|one| one.connect_port.is_some());
        let mut decisions = identities.iter().map(|source| self.decision_for(source, has_default));
        let first = decisions.next().unwrap_or_else(|| self.decision_for(ANY, has_default));
        match if first.0 { first } else { decisions.find(|(allowed, _)| *allowed).unwrap_or(first) } {
            (true, reason) => (true, format!("allowed {reason}")),
            (false, reason) if policy.suspends_denials(self.service) => {
                (true, format!("audit mode lets through what is denied {reason}"))
            }
            (false, reason) => (false, format!("denied {reason}")),
        }
    }

    fn is_separated(&self, identities: &[&str]) -> bool {
        let is_published =
            self.instance.is_some_and(|one| dataplane::tags::visibility(one) == model::Visibility::Published);
        let separates = |source: &&str| self.tables.routing.mesh.separates(source, self.service);
        !is_published && !identities.is_empty() && identities.iter().all(separates)
    }

    fn decision_for_outside(&self) -> (bool, String) {
        let is_listed = |one: &Instance| one.balancing.allow.iter().any(|range| range.contains(&self.query.src.ip()));
        let is_own_port = |one: &Instance| {
            let original_dst =
                SocketAddr::new(registered(self.tables.routing, self.query.dst.ip()), self.query.dst.port());
            behind_host_port(self.tables.routing, original_dst) == (one.address, one.port).into()
        };
        let is_closed = self.instance.is_some_and(|one| is_own_port(one) && !is_listed(one));
        if self.stage == MtlsStage::Strict && self.is_tcp() && self.node.is_some() && is_closed {
            let reason =
                "refused as plain: outside clients of a strict service need a `urlprefix-` tag or `mesh.allow`";
            return (false, reason.to_owned());
        }
        (true, "intentions do not apply to clients outside".to_owned())
    }

    /// `has_default`: the cluster's default decides where no intention matches.
    fn decision_for(&self, source: &str, has_default: bool) -> (bool, String) {
        let mesh = &self.tables.routing.mesh;
        let by_rules = |source, service| !has_default || self.tables.rules.is_some_and(|it| it.allow(source, service));
        let Some(intention) = mesh.intention(source, self.service) else {
            let reason =
                if has_default { "by the intentions or the cluster's default" } else { "as no intention matches" };
            return (by_rules(source, self.service), reason.to_owned());
        };
        let name = format!("intention {} => {}", intention.source, intention.destination);
        let permissions = Permissions::parse(&intention.permissions).ok().filter(|_| !intention.permissions.is_empty());
        let Some(permissions) = permissions.filter(|_| self.is_tcp()) else {
            return (intention.allow, format!("by {name}"));
        };
        let Some(target) = &self.query.path else {
            return (true, format!("to connect; {name} decides each request, which -path describes"));
        };
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let headers = self.query.headers.lines().filter_map(|line| line.split_once(':'));
        let headers: Vec<_> = headers.map(|(name, value)| (name.trim(), value.trim())).collect();
        let request =
            PlainRequest { method: self.query.method.as_deref().unwrap_or("GET"), path, query, headers: &headers };
        let default = mesh.intention(ANY, ANY).map_or_else(|| by_rules(ANY, ANY), |all| all.allow);
        let allowed = permissions.allows(&request, default);
        let reason = match permissions.decide(&request) {
            Some((index, action)) if action == allowed => format!("by permission {} of {name}", index + 1),
            None if default == allowed => format!("by the default, as no permission of {name} matches"),
            _ => format!("by {name}, for another reading of the path"),
        };
        (allowed, reason)
    }
}

impl<'a> Caller<'a> {
    fn at(routing: &'a RoutingSnapshot, address: IpAddr) -> Self {
        let mut nodes = routing.nodes.iter();
        if let Some(node) = nodes.find(|node| node.address == address || overlay_address(&node.blocks) == Some(address))
        {
            return Self::Node(node.id);
        }
        let Some(node) = node_of_block(routing, address) else { return Self::Outside };
        let instances = routing.services.values().flat_map(|service| &service.instances);
        let identities = match routing.mesh.allocs.values().find(|alloc| alloc.address == Some(address)) {
            Some(alloc) => alloc.identities.iter().map(String::as_str).collect(),
            None => instances.filter(|one| one.address == address).map(|one| one.service.as_str()).collect(),
        };
        Self::Allocation { node, identities }
    }
}

/// A namespace may opt out of the cluster's mode.
fn stage_without_service(routing: &RoutingSnapshot, address: IpAddr) -> MtlsStage {
    let policy = &routing.mesh.policy;
    let mut allocs = routing.mesh.allocs.values();
    let own = allocs.find(|alloc| alloc.address == Some(address));
    let of_namespace = own.and_then(|alloc| policy.stages.of_namespace(&alloc.namespace));
    let is_node = routing.nodes.iter().any(|node| overlay_address(&node.blocks) == Some(address));
    if is_node { MtlsStage::Off } else { policy.cluster_stage().min(of_namespace.unwrap_or(MtlsStage::Strict)) }
}

fn node_of_block(routing: &RoutingSnapshot, address: IpAddr) -> Option<NodeId> {
    routing.nodes.iter().find(|node| node.blocks.iter().any(|block| block.contains(&address))).map(|node| node.id)
}

/// The allocation's own address and port, if `original_dst` is a host port.
fn behind_host_port(routing: &RoutingSnapshot, original_dst: SocketAddr) -> SocketAddr {
    let own_node = routing.nodes.iter().find(|node| node.address == original_dst.ip()).map(|node| node.id);
    let behind = |alloc: &MeshAlloc| {
        let is_at =
            |address: Option<IpAddr>| address.map_or(own_node == Some(alloc.node_id), |it| it == original_dst.ip());
        let port = alloc.ports.iter().find(|port| port.host_port == original_dst.port() && is_at(port.host_address))?;
        Some(SocketAddr::new(alloc.address?, port.to))
    };
    routing.mesh.allocs.values().find_map(|alloc| behind(alloc)).unwrap_or(original_dst)
}

/// The IPv4 address that an IPv6 address of the overlay is mapped from.
fn registered(routing: &RoutingSnapshot, address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V6(mapped) if routing.ipv6_prefix.is_some_and(|prefix| prefix.network().contains(&mapped)) => {
            Ipv4Addr::from_bits(mapped.to_bits() as u32).into()
        }
        other => other,
    }
}

#[cfg(test)]
mod tests;
