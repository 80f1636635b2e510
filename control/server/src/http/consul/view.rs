//! Renders nodes, services and checks in Consul's JSON format.

use catalog::{Catalog, Declaration};
use model::{
    CatalogEntry, CheckKind, ExternalCheck, ExternalNode, ExternalService, Health, Index, Instance, Node, NodeCheck,
    NodeService, Weights,
};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The id under which Consul's clients know the check of a node's liveness.
const NODE_CHECK: &str = "serfHealth";

/// Where an instance runs: on a node, or on a machine without an agent, which Consul calls an external node. Only
/// some of those are registered themselves.
#[derive(Clone, Copy)]
pub(super) enum Host<'a> {
    Node(&'a Node),
    ExternalNode(&'a ExternalNode),
    AddressOnly(&'a Instance),
}

pub(super) fn host_of<'a>(catalog: &'a Catalog, instance: &'a Instance) -> Host<'a> {
    let external = || catalog.external_node(&catalog.external_service(instance)?.catalog_entry.as_ref()?.node);
    match catalog.node(instance.node_id) {
        Some(node) => Host::Node(node),
        None => external().map_or(Host::AddressOnly(instance), |node| Host::ExternalNode(node)),
    }
}

impl Host<'_> {
    pub fn name(&self) -> String {
        match self {
            Host::Node(node) => node.name.clone(),
            Host::ExternalNode(node) => node.name.clone(),
            Host::AddressOnly(instance) => instance.address.to_string(),
        }
    }

    fn address(&self) -> String {
        match self {
            Host::Node(node) => node.address.to_string(),
            Host::ExternalNode(node) => node.address.clone(),
            Host::AddressOnly(instance) => instance.address.to_string(),
        }
    }

    pub fn datacenter(&self) -> &str {
        match self {
            Host::Node(node) => &node.datacenter,
            Host::ExternalNode(node) => &node.datacenter,
            Host::AddressOnly(instance) => &instance.datacenter,
        }
    }

    pub fn meta(&self) -> BTreeMap<String, String> {
        match self {
            Host::Node(node) => node.meta.clone(),
            Host::ExternalNode(node) => node.meta.clone(),
            Host::AddressOnly(_) => [("external-node".to_owned(), "true".to_owned())].into(),
        }
    }

    /// The host's addresses by name. Those that nobody has chosen are its only one.
    fn tagged_addresses(&self) -> BTreeMap<String, String> {
        let address = self.address();
        let defaults = ["lan", "wan", "lan_ipv4", "wan_ipv4"].map(|name| (name.to_owned(), address.clone()));
        let custom = if let Host::ExternalNode(node) = self { node.tagged_addresses.clone() } else { BTreeMap::new() };
        defaults.into_iter().chain(custom).collect()
    }

    fn indices(&self) -> (Index, Index) {
        match self {
            Host::Node(node) => (node.created_at_index, node.modified_at_index),
            Host::ExternalNode(node) => (node.created_at_index, node.modified_at_index),
            Host::AddressOnly(instance) => (instance.modified_at_index, instance.modified_at_index),
        }
    }

    pub fn to_node(&self) -> Value {
        let (created, modified) = self.indices();
        let id = if let Host::Node(node) = self { node.id.to_string() } else { String::new() };
        json!({
            "ID": id,
            "Node": self.name(),
            "Address": self.address(),
            "Datacenter": self.datacenter(),
            "TaggedAddresses": self.tagged_addresses(),
            "Meta": self.meta(),
            "CreateIndex": created.0,
            "ModifyIndex": modified.0,
        })
    }
}

/// An instance with everything known about its service.
pub(super) struct Registration<'a> {
    pub instance: &'a Instance,
    pub host: Host<'a>,
    declared: Option<Declaration<'a>>,
    /// Set if a program registered the service at its node's agent.
    registered: Option<&'a NodeService>,
    /// Set if it is outside the mesh.
    external: Option<&'a ExternalService>,
    vip: Option<IpAddr>,
    catalog: &'a Catalog,
}

impl<'a> Registration<'a> {
    pub fn of(catalog: &'a Catalog, instance: &'a Instance) -> Self {
        let vip = catalog.vip(&instance.service);
        let (host, declared) = (host_of(catalog, instance), catalog.declaration(instance));
        let registered = catalog.node_service(instance).map(|service| &**service);
        let external = catalog.external_service(instance).map(|external| &**external);
        Self { instance, host, declared, registered, external, vip, catalog }
    }

    /// A service outside the mesh as a transaction has found it.
    pub fn from_external(catalog: &'a Catalog, external: &'a ExternalService, instance: &'a Instance) -> Self {
        let (host, vip) = (Host::AddressOnly(instance), catalog.vip(&instance.service));
        Self { instance, host, declared: None, registered: None, external: Some(external), vip, catalog }
    }

    /// Set if it was registered through the catalog.
    fn listing(&self) -> Option<&'a CatalogEntry> {
        self.external?.catalog_entry.as_ref()
    }

    pub fn id(&self) -> String {
        let custom = self.registered.map(|service| &service.id).or(self.listing().map(|listing| &listing.id));
        custom.cloned().unwrap_or_else(|| self.instance.id())
    }

    pub fn weights(&self) -> Value {
        let declared = self.declared.as_ref().map(|declared| declared.service.weights);
        let registered = self.registered.map(|service| service.weights);
        let known = declared.or(registered).or(self.external.map(|external| external.weights));
        let Weights { passing, warning } = known.unwrap_or_default();
        json!({ "Passing": passing, "Warning": warning })
    }

    /// The addresses of the service by name: that of the instance, those that were chosen for it, and the virtual address
    /// shared by all instances.
    pub fn addresses(&self) -> Value {
        let at = |address: IpAddr, port: u16| json!({ "Address": address.to_string(), "Port": port });
        let own = self.instance.advertised_addr();
        let family = if own.is_ipv4() { "lan_ipv4" } else { "lan_ipv6" };
        let mut addresses = Map::from_iter([(family.to_owned(), at(own.ip(), own.port()))]);
        let custom = match self.listing() {
            // The catalog may have another one by now.
            Some(listing) => listing.tagged_addresses.clone(),
            None => self.catalog.tagged_addresses(self.instance),
        };
        let custom = custom.into_iter().map(|(name, at)| (name, json!({ "Address": at.address, "Port": at.port })));
        addresses.extend(custom);
        if let (Some(vip), Some(port)) = (self.vip, self.instance.vip_port) {
            addresses.insert("consul-virtual".to_owned(), at(vip, port));
        }
        Value::Object(addresses)
    }

    /// The format of `/v1/health/service` and `/v1/agent/services`.
    pub fn to_service(&self) -> Value {
        let instance = self.instance;
        json!({
            "ID": self.id(),
            "Service": instance.service,
            "Tags": instance.tags,
            "Meta": instance.meta,
            "Address": instance.advertised_addr().ip().to_string(),
            "Port": instance.advertised_addr().port(),
            "TaggedAddresses": self.addresses(),
            "Weights": self.weights(),
            "EnableTagOverride": false,
            "Datacenter": self.host.datacenter(),
            // Only Consul's own proxies fill these, but clients filter by them.
            "Kind": "",
            "SocketPath": "",
            "Proxy": {},
            "Connect": {},
            "CreateIndex": instance.modified_at_index.0,
            "ModifyIndex": instance.modified_at_index.0,
        })
    }

    /// The format of `/v1/catalog/service`: a node with fields of its service.
    pub fn to_catalog_service(&self) -> Value {
        let instance = self.instance;
        let mut row = self.host.to_node();
        let fields = json!({
            "NodeMeta": self.host.meta(),
            "ServiceKind": "",
            "ServiceID": self.id(),
            "ServiceName": instance.service,
            "ServiceTags": instance.tags,
            "ServiceMeta": instance.meta,
            "ServiceAddress": instance.advertised_addr().ip().to_string(),
            "ServicePort": instance.advertised_addr().port(),
            "ServiceTaggedAddresses": self.addresses(),
            "ServiceWeights": self.weights(),
            "ServiceEnableTagOverride": false,
            "ServiceSocketPath": "",
            "ServiceProxy": {},
            "ServiceConnect": {},
            "CreateIndex": instance.modified_at_index.0,
            "ModifyIndex": instance.modified_at_index.0,
        });
        if let (Value::Object(row), Value::Object(fields)) = (&mut row, fields) {
            row.remove("Meta");
            row.extend(fields);
        }
        row
    }

    /// The checks of this service only, in the order in which the job lists them.
    pub fn checks(&self) -> Vec<Check<'a>> {
        if let Some(service) = self.registered {
            let index = self.instance.modified_at_index;
            return service
                .checks
                .iter()
                .map(|check| Check::registered(self.host.name(), check, self.service_id(), index))
                .collect();
        }
        if let Some(listing) = self.listing() {
            let own = self.catalog.external_checks(&listing.node).filter(|check| check.service_id == listing.id);
            return own.map(|check| Check::external(check, self.service_id())).collect();
        }
        let Some(&Declaration { alloc, service, .. }) = self.declared.as_ref() else { return Vec::new() };
        let single = service.checks.len() == 1;
        let check = |(position, check): (usize, &'a model::Check)| {
            let state = alloc.checks.get(&check.id(&service.name));
            let id = format!("service:{}", self.instance.id());
            Check {
                node: self.host.name(),
                id: if single { id } else { format!("{id}:{}", position + 1) },
                name: &check.name,
                health: state.map_or(Health::Critical, |state| state.health),
                output: state.map_or("", |state| &state.output),
                notes: "",
                kind: kind(&check.kind),
                service: self.service_id(),
                definition: "",
                index: self.instance.modified_at_index,
            }
        };
        service.checks.iter().enumerate().map(check).collect()
    }

    fn service_id(&self) -> Option<(&'a Instance, String)> {
        Some((self.instance, self.id()))
    }
}

fn kind(kind: &CheckKind) -> &'static str {
    match kind {
        CheckKind::Http { .. } => "http",
        CheckKind::Tcp => "tcp",
        CheckKind::Grpc { .. } => "grpc",
        CheckKind::Script { .. } => "script",
        CheckKind::Ttl => "ttl",
    }
}

pub(super) struct Check<'a> {
    /// The node's name.
    pub node: String,
    /// Unique on the node.
    pub id: String,
    name: &'a str,
    pub health: Health,
    output: &'a str,
    notes: &'a str,
    kind: &'a str,
    /// The service instance with its id.
    service: Option<(&'a Instance, String)>,
    /// What somebody else is to probe, as a JSON object; empty if there is nothing.
    definition: &'a str,
    index: Index,
}

impl<'a> Check<'a> {
    /// The checks of a whole node: whether it is alive, which is unknown of a machine without an agent, and those that
    /// programs have registered.
    pub fn of_host(catalog: &'a Catalog, host: Host<'a>) -> Vec<Self> {
        match host {
            Host::Node(node) => {
                let index = node.modified_at_index;
                let registered = catalog.node_checks(node.id).iter();
                let registered = registered.map(|check| Self::registered(node.name.clone(), check, None, index));
                [Self::liveness(node)].into_iter().chain(registered).collect()
            }
            Host::ExternalNode(node) => {
                let of_node = catalog.external_checks(&node.name).filter(|check| check.service_id.is_empty());
                of_node.map(|check| Self::external(check, None)).collect()
            }
            Host::AddressOnly(_) => Vec::new(),
        }
    }

    fn registered(node: String, check: &'a NodeCheck, service: Option<(&'a Instance, String)>, index: Index) -> Self {
        Self {
            node,
            id: check.id.clone(),
            name: &check.name,
            health: check.health,
            output: &check.output,
            notes: &check.notes,
            kind: &check.kind,
            service,
            definition: "",
            index,
        }
    }

    /// One of a machine without an agent.
    pub fn external(external: &'a ExternalCheck, service: Option<(&'a Instance, String)>) -> Self {
        let check = Self::registered(external.node.clone(), &external.check, service, external.modified_at_index);
        Self { definition: &external.definition, ..check }
    }

    fn liveness(node: &Node) -> Self {
        let alive = node.status.is_reachable();
        Self {
            node: node.name.clone(),
            id: NODE_CHECK.to_owned(),
            name: "Serf Health Status",
            health: if alive { Health::Passing } else { Health::Critical },
            output: if alive { "Agent alive and reachable" } else { "Agent not live or unreachable" },
            notes: "",
            kind: "",
            service: None,
            definition: "",
            index: node.modified_at_index,
        }
    }

    pub fn to_health_check(&self) -> Value {
        let service = self.service.as_ref().map(|(instance, _)| *instance);
        json!({
            "Node": self.node,
            "CheckID": self.id,
            "Name": self.name,
            "Status": self.health.as_str(),
            "Notes": self.notes,
            "Output": self.output,
            "ServiceID": self.service.as_ref().map_or("", |(_, id)| id),
            "ServiceName": service.map_or("", |instance| instance.service.as_str()),
            "ServiceTags": service.map_or(&[][..], |instance| &instance.tags),
            "Type": self.kind,
            "Definition": serde_json::from_str(self.definition).unwrap_or_else(|_| json!({})),
            "CreateIndex": self.index.0,
            "ModifyIndex": self.index.0,
        })
    }
}
