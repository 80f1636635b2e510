//! The zone's data, derived from the pushed routing.

use crate::alias::{self, Aliases};
use crate::builtin;
use crate::imports;
use crate::nodes::{NodeEntry, NodeKind, Nodes};
use crate::reverse::ReverseIndex;
use crate::scopes::Scopes;
use hickory_proto::rr::Name;
use imbl::ordmap::DiffItem;
use model::discovery::prepared_query::{self, Pattern};
use model::node::consul_node::{ID_KEY, consul_meta};
use model::{
    Health, Instance, MappedIpv6Prefix, NodeChange, NodeId, QueryId, RoutedNode, RoutedService, RoutingSnapshot,
    namespace,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use thiserror::Error;

/// One generation of the zone: the routing, and indices for case-insensitive lookups.
#[derive(Clone, Debug)]
pub struct Zone {
    domain: Name,
    /// Consul's domain, if the zone answers for it as well, in the way that Consul's clients expect.
    consul_domain: Option<Name>,
    /// The DNS server's own datacenter, in lower case.
    pub(crate) datacenter: String,
    /// The server's address, to which the name `ns` resolves.
    pub(crate) server: Option<IpAddr>,
    /// Whether the server's node has an ingress.
    pub(crate) has_ingress: bool,
    pub(crate) has_vips: bool,
    pub(crate) ttls: Arc<crate::Ttls>,
    pub(crate) routing: RoutingSnapshot,
    /// Names of services with upper-case letters, by their lower-case form.
    mixed_case_names: Arc<BTreeMap<String, String>>,
    pub(crate) reverse_index: ReverseIndex,
    pub(crate) aliases: Aliases,
    pub(crate) nodes: Nodes,
    scopes: Scopes,
    /// See [`imports::namespaces`].
    imported_namespaces: Arc<BTreeSet<String>>,
    /// See [`imports::redirected`].
    pub(crate) redirected: Arc<BTreeSet<String>>,
    /// Answered for unless the routing has a service of the same name.
    builtin: Vec<Arc<RoutedService>>,
    /// Replaced whenever the same name of an unchanged service may get another answer: when the domains, the
    /// datacenters, the namespaces or the IPv6 prefix change.
    pub(crate) layout: Arc<()>,
    /// The patterns of templates, compiled.
    pub(crate) patterns: Arc<BTreeMap<QueryId, Pattern>>,
    pub(crate) has_query_with_ignored_checks: bool,
    /// The instances that the servers have found for a prepared query in another region.
    pub(crate) failover_instances: Option<Vec<Instance>>,
    /// The client's namespace in lower case, unless that is `default`.
    client_namespace: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ZoneError {
    #[error("invalid domain `{domain}`: use letters, digits and hyphens, such as `cluster`")]
    Domain { domain: String },
}

impl Zone {
    pub fn from_routing(routing: &RoutingSnapshot, domain: &str, datacenter: &str) -> Result<Self, ZoneError> {
        let datacenter = lower(datacenter);
        let mut zone = Self {
            domain: parse_domain(domain)?,
            consul_domain: None,
            server: None,
            has_ingress: true,
            ttls: Arc::default(),
            has_vips: true,
            routing: RoutingSnapshot::default(),
            mixed_case_names: Arc::default(),
            reverse_index: ReverseIndex::default(),
            aliases: Aliases::default(),
            nodes: Nodes::of(&RoutingSnapshot::default(), &datacenter),
            scopes: Scopes::default(),
            imported_namespaces: Arc::default(),
            redirected: Arc::default(),
            builtin: Vec::new(),
            layout: Arc::default(),
            patterns: Arc::default(),
            has_query_with_ignored_checks: false,
            failover_instances: None,
            client_namespace: None,
            datacenter,
        };
        zone.update(routing);
        Ok(zone)
    }

    /// Updates the zone to the newest routing. The cost depends on the size of the change.
    pub fn update(&mut self, routing: &RoutingSnapshot) {
        let mut mixed_case_changed = false;
        let mut layout_changed = self.routing.ipv6_prefix != routing.ipv6_prefix;
        for (old, new) in self.routing.services_changed(routing) {
            let added_or_removed = old.xor(new);
            mixed_case_changed |= added_or_removed.is_some_and(|service| has_uppercase(&service.name));
            layout_changed |= self.scopes.update(old, new);
            self.reverse_index.update(old, new);
            alias::update(&mut self.aliases, old, new);
        }
        if mixed_case_changed {
            let names = routing.services.keys().filter(|name| has_uppercase(name));
            self.mixed_case_names = Arc::new(names.map(|name| (lower(name), name.clone())).collect());
        }
        layout_changed |= self.update_nodes(routing);
        if self.routing.federation != routing.federation || self.routing.mesh.entries != routing.mesh.entries {
            self.imported_namespaces = Arc::new(imports::namespaces(routing));
            let before = std::mem::replace(&mut self.redirected, Arc::new(imports::redirected(routing)));
            layout_changed |= before != self.redirected;
        }
        if layout_changed {
            self.layout = Arc::default();
        }
        if self.routing.queries != routing.queries {
            let patterns = routing.queries.values().filter_map(|one| Some((one.id, prepared_query::compile(one)?)));
            self.patterns = Arc::new(patterns.collect());
            self.has_query_with_ignored_checks =
                routing.queries.values().any(|one| !one.details.ignored_checks.is_empty());
        }
        self.routing = routing.clone();
    }

    /// Updates the nodes' names and the servers' services. Returns whether the layout has changed.
    fn update_nodes(&mut self, routing: &RoutingSnapshot) -> bool {
        let changes = NodeChange::between(&self.routing.nodes, &routing.nodes);
        let has_same_external = self.routing.external_nodes == routing.external_nodes;
        let updated = if has_same_external { self.nodes.updated(&changes) } else { None };
        let concerns_servers = updated.is_none()
            || self.routing.servers != routing.servers
            || changes.iter().flat_map(NodeChange::versions).any(|node| builtin::may_be_server(routing, node));

        let nodes = updated.unwrap_or_else(|| Nodes::of(routing, &self.datacenter));
        let mut layout_changed = !nodes.has_same_datacenters(&self.nodes)
            || nodes.external_datacenters != self.nodes.external_datacenters
            || nodes.consul_datacenters != self.nodes.consul_datacenters;
        self.nodes = nodes;

        if concerns_servers {
            let before = std::mem::replace(&mut self.builtin, builtin::server_services(routing, &self.datacenter));
            layout_changed |= before != self.builtin;
        }
        layout_changed
    }

    /// Answers for Consul's domain as well, with names in the domain that was asked.
    pub fn with_consul_domain(mut self, domain: &str) -> Result<Self, ZoneError> {
        (self.consul_domain, self.layout) = (Some(parse_domain(domain)?), Arc::default());
        Ok(self)
    }

    /// Sets the address of the zone's name server, at which clients reach this one.
    pub fn with_server(mut self, address: IpAddr) -> Self {
        self.server = Some(address);
        self
    }

    /// Without an ingress on the server's node, its aliases do not exist.
    pub fn with_ingress(mut self, has_ingress: bool) -> Self {
        self.has_ingress = has_ingress;
        self
    }

    #[must_use]
    pub fn with_ttls(mut self, ttls: crate::Ttls) -> Self {
        if *self.ttls != ttls {
            self.ttls = Arc::new(ttls);
            self.layout = Arc::new(());
        }
        self
    }

    /// Virtual addresses need the data path on the server's node. Without it, names of services resolve to instances.
    pub fn with_vips(mut self, has_vips: bool) -> Self {
        self.has_vips = has_vips;
        self
    }

    /// The zone for clients in this namespace: a name without a namespace means their own service, if there is one.
    pub fn seen_from(&self, namespace: &str) -> Self {
        Self { client_namespace: Some(lower(namespace)), ..self.clone() }
    }

    /// The key of the service that the client means by a name without a namespace. A service of its own counts even
    /// without an instance, so that an outage never leads to another namespace's.
    pub(crate) fn key_for_client(&self, name: &str) -> String {
        let own = self
            .client_namespace
            .as_ref()
            .map(|own| namespace::key(own, name))
            .filter(|key| self.service(key).is_some());
        own.unwrap_or_else(|| namespace::key(namespace::DEFAULT, name)).into_owned()
    }

    /// Whether the service with this lower-case key is in `default`, and another namespace has one of the same name.
    pub(crate) fn has_namesake(&self, key: &str) -> bool {
        let prefix = format!("{key}@");
        let next_key = self.routing.services.range(prefix.clone()..).next().map(|(key, _)| key);
        let next_lowered = self.mixed_case_names.range(prefix.clone()..).next().map(|(key, _)| key);
        next_key.into_iter().chain(next_lowered).any(|other| other.starts_with(&prefix))
    }

    /// The prefix of IPv6 addresses in the overlay.
    pub fn ipv6_prefix(&self) -> Option<MappedIpv6Prefix> {
        self.routing.ipv6_prefix
    }

    /// The domain for names that the server generates itself.
    pub(crate) fn domain(&self) -> &Name {
        &self.domain
    }

    pub(crate) fn domains(&self) -> impl Iterator<Item = &Name> {
        [&self.domain].into_iter().chain(&self.consul_domain)
    }

    /// The longest of the zone's domains that contains the name.
    pub(crate) fn origin_of(&self, name: &Name) -> Option<&Name> {
        let covering = self.domains().filter(|origin| origin.zone_of(name));
        covering.max_by_key(|origin| origin.num_labels())
    }

    pub(crate) fn is_consul_domain(&self, origin: &Name) -> bool {
        self.consul_domain.as_ref() == Some(origin)
    }

    /// The serial number of the SOA record.
    pub(crate) fn serial(&self) -> u32 {
        self.routing.generation.0 as u32
    }

    /// Finds a service by its lower-case name.
    pub(crate) fn service(&self, name: &str) -> Option<&Arc<RoutedService>> {
        let services = &self.routing.services;
        let registered = services.get(name).or_else(|| services.get(self.mixed_case_names.get(name)?));
        registered.or_else(|| self.builtin.iter().find(|service| service.name == name))
    }

    /// The instance's datacenter as Consul's clients know it.
    pub(crate) fn consul_datacenter<'a>(&'a self, instance: &'a Instance) -> &'a str {
        self.nodes.consul_datacenters.get(&instance.node_id).unwrap_or(&instance.datacenter)
    }

    /// Whether the instance is in the datacenter, by Nomad's name for it or by Consul's.
    pub(crate) fn is_in_datacenter(&self, instance: &Instance, datacenter: &str) -> bool {
        [&instance.datacenter, self.consul_datacenter(instance)].iter().any(|own| own.eq_ignore_ascii_case(datacenter))
    }

    /// Finds a node by its lower-case name or, as Consul does, by its id.
    pub(crate) fn node(&self, name: &str) -> Option<NodeEntry> {
        let by_id = || {
            let id: NodeId = name.parse().ok()?;
            let by_consul_id =
                || self.routing.named_nodes().find(|node| node.meta.get(ID_KEY).is_some_and(|id| id == name));
            self.node_by_id(id).or_else(by_consul_id).map(NodeEntry::of)
        };
        self.nodes.by_name.get(name).cloned().or_else(by_id)
    }

    pub(crate) fn ends_a_node_name(&self, name: &str) -> bool {
        self.nodes.name_endings.contains_key(name)
    }

    /// `None` if the machine has no agent.
    pub(crate) fn node_by_id(&self, id: NodeId) -> Option<&RoutedNode> {
        self.routing.nodes.get(id)
    }

    /// The DNS server's own node.
    pub(crate) fn own_node(&self) -> Option<&RoutedNode> {
        let server = self.server?;
        self.routing.nodes.iter().map(Arc::as_ref).find(|node| node.owns_address(server))
    }

    /// The node's own metadata, by key.
    pub(crate) fn meta_of<'a>(&'a self, node: &'a NodeEntry) -> impl Iterator<Item = (&'a str, &'a str)> {
        let meta = match &node.kind {
            NodeKind::Agent(id) => self.node_by_id(*id).map(|node| &node.meta),
            NodeKind::External(node) => Some(&node.meta),
        };
        meta.into_iter().flat_map(consul_meta)
    }

    pub(crate) fn node_names(&self) -> impl Iterator<Item = &str> {
        self.nodes.by_name.keys().map(String::as_str)
    }

    /// Names of nodes that were added, removed or changed.
    pub(crate) fn nodes_since<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = &'a str> {
        before.nodes.by_name.diff(&self.nodes.by_name).map(|change| match change {
            DiffItem::Add(name, _) | DiffItem::Remove(name, _) | DiffItem::Update { new: (name, _), .. } => {
                name.as_str()
            }
        })
    }

    /// Whether names are read and answered as in `before`, except for changes of services and nodes.
    pub(crate) fn has_same_settings(&self, before: &Self) -> bool {
        (&self.domain, &self.consul_domain, &self.datacenter)
            == (&before.domain, &before.consul_domain, &before.datacenter)
            && (self.server, self.routing.ipv6_prefix) == (before.server, before.routing.ipv6_prefix)
            && self.nodes.has_same_datacenters(&before.nodes)
            && self.redirected == before.redirected
    }

    /// The server's own datacenter, in lower case like the others.
    pub(crate) fn datacenter(&self) -> &str {
        &self.datacenter
    }

    pub(crate) fn datacenters(&self) -> impl Iterator<Item = &str> {
        self.nodes.datacenters.keys().map(String::as_str)
    }

    pub(crate) fn has_datacenter(&self, name: &str) -> bool {
        self.nodes.datacenters.contains_key(name)
    }

    /// Whether names may refer to the datacenter: it has agents, external nodes or instances.
    pub(crate) fn names_datacenter(&self, name: &str) -> bool {
        self.has_datacenter(name)
            || self.nodes.external_datacenters.contains(name)
            || self.scopes.datacenters.contains_key(name)
    }

    pub(crate) fn has_namespace(&self, name: &str) -> bool {
        name == namespace::DEFAULT
            || self.scopes.namespaces.contains_key(name)
            || self.imported_namespaces.contains(name)
    }
}

/// Whether DNS lists the instance. Draining and critical ones must not get new clients.
pub(crate) fn is_listed(instance: &Instance) -> bool {
    instance.health != Health::Critical && !instance.draining
}

fn has_uppercase(name: &str) -> bool {
    name.bytes().any(|byte| byte.is_ascii_uppercase())
}

fn parse_domain(domain: &str) -> Result<Name, ZoneError> {
    let invalid = || ZoneError::Domain { domain: domain.chars().take(80).collect() };
    let mut name = Name::from_ascii(domain.trim_end_matches('.')).map_err(|_| invalid())?;
    name.set_fqdn(true);
    if name.is_root() { Err(invalid()) } else { Ok(name.to_lowercase()) }
}

pub(crate) fn lower(text: &str) -> String {
    text.to_ascii_lowercase()
}
