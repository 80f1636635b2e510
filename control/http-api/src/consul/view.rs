//! Looks up in the catalog what Consul's JSON shows of nodes, services and checks.

use catalog::{Catalog, Declaration};
use consul_api::{CatalogService, HealthCheck, InstanceDetails, Service, ServiceEntry};
use model::{CatalogEntry, ExternalCheck, ExternalNode, ExternalService, Index, Instance, Node, NodeService};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Where an instance runs: on a node with an agent, on a registered external node, or just at an address.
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

    /// The host's tagged addresses, which default to its only address.
    fn tagged_addresses(&self) -> BTreeMap<String, String> {
        let defaults = consul_api::Node::default_addresses(&self.address());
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

    pub fn to_node(self) -> consul_api::Node {
        let (Index(create_index), Index(modify_index)) = self.indices();
        consul_api::Node {
            id: if let Host::Node(node) = self { node.id.to_string() } else { String::new() },
            node: self.name(),
            address: self.address(),
            datacenter: self.datacenter().to_owned(),
            tagged_addresses: self.tagged_addresses(),
            meta: self.meta(),
            create_index,
            modify_index,
        }
    }

    /// The checks of the whole node: its liveness, which is unknown without an agent, and the registered ones.
    pub fn checks(self, catalog: &Catalog) -> Vec<HealthCheck> {
        match self {
            Host::Node(node) => {
                let registered =
                    catalog.node_checks(node.id).iter().map(|check| HealthCheck::from_node_check(&node.name, check));
                let registered = registered.map(|check| check.in_catalog(node.modified_at_index));
                [HealthCheck::liveness(node)].into_iter().chain(registered).collect()
            }
            Host::ExternalNode(node) => {
                let of_node = catalog.external_checks(&node.name).filter(|check| check.service_id.is_empty());
                of_node.map(|check| external_check(check)).collect()
            }
            Host::AddressOnly(_) => Vec::new(),
        }
    }
}

/// An instance with everything known about its service.
pub(super) struct Registration<'a> {
    pub instance: &'a Instance,
    pub host: Host<'a>,
    declared: Option<Declaration<'a>>,
    /// Set if a program registered the service at its node's agent.
    registered: Option<&'a NodeService>,
    /// Set for an external service.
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

    /// An external service as a transaction has read or written it.
    pub fn from_external(catalog: &'a Catalog, external: &'a ExternalService, instance: &'a Instance) -> Self {
        let (host, vip) = (Host::AddressOnly(instance), catalog.vip(&instance.service));
        Self { instance, host, declared: None, registered: None, external: Some(external), vip, catalog }
    }

    /// Set if it was registered through the catalog.
    fn catalog_entry(&self) -> Option<&'a CatalogEntry> {
        self.external?.catalog_entry.as_ref()
    }

    pub fn id(&self) -> String {
        let custom = self.registered.map(|service| &service.id).or(self.catalog_entry().map(|entry| &entry.id));
        custom.cloned().unwrap_or_else(|| self.instance.id())
    }

    /// The format of `/v1/health/service` and `/v1/catalog/node`.
    pub fn to_service(&self) -> Service {
        let declared = self.declared.as_ref().map(|declared| declared.service.weights);
        let registered = self.registered.map(|service| service.weights);
        let weights = declared.or(registered).or(self.external.map(|external| external.weights)).unwrap_or_default();
        let tagged_addresses = match self.catalog_entry() {
            // The result of a transaction may be older than the catalog.
            Some(entry) => entry.tagged_addresses.clone(),
            None => self.catalog.tagged_addresses(self.instance),
        };
        let datacenter = self.host.datacenter();
        let details = InstanceDetails { id: self.id(), datacenter, weights, tagged_addresses, vip: self.vip };
        Service::from_instance(self.instance, details)
    }

    pub fn to_catalog_service(&self) -> CatalogService {
        CatalogService::new(self.host.to_node(), self.to_service())
    }

    pub fn to_service_entry(&self) -> ServiceEntry {
        ServiceEntry { node: self.host.to_node(), service: self.to_service(), checks: self.effective_checks() }
    }

    /// The checks that decide the instance's health: those of its node, then its own.
    pub fn effective_checks(&self) -> Vec<HealthCheck> {
        self.host.checks(self.catalog).into_iter().chain(self.checks()).collect()
    }

    /// The checks of this instance only.
    pub fn checks(&self) -> Vec<HealthCheck> {
        let (instance, node) = (self.instance, self.host.name());
        let of_service = |check: HealthCheck| check.for_service(&self.id(), &instance.service, &instance.tags);
        if let Some(service) = self.registered {
            let checks = service.checks.iter().map(|check| HealthCheck::from_node_check(&node, check));
            return checks.map(|check| of_service(check.in_catalog(instance.modified_at_index))).collect();
        }
        if let Some(entry) = self.catalog_entry() {
            let checks = self.catalog.external_checks(&entry.node).filter(|check| check.service_id == entry.id);
            return checks.map(|check| of_service(external_check(check))).collect();
        }
        match &self.declared {
            Some(Declaration { alloc, service }) => HealthCheck::declared(&node, instance, service, &alloc.checks),
            None => Vec::new(),
        }
    }
}

/// A check of an external node, without the fields of its service.
pub(super) fn external_check(external: &ExternalCheck) -> HealthCheck {
    let definition = serde_json::from_str(&external.definition).ok();
    let check = HealthCheck { definition, ..HealthCheck::from_node_check(&external.node, &external.check) };
    check.in_catalog(external.modified_at_index)
}
