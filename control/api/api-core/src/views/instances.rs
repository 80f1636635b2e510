//! Looks up in the catalog what Consul's JSON shows of nodes, services and checks.

use catalog::{Catalog, Declaration};
use cluster_state::{ExternalCheck, ServerRecord};
use consul_api::{
    CONNECT_PROXY, CatalogService, HealthCheck, InstanceDetails, Service, ServiceEntry, ServiceExtras, Style,
};
use model::node::consul_node::{LOCALITY_KEY, consul_meta};
use model::{CatalogEntry, ExternalNode, ExternalService, GatewayKind, Index, Instance, Node, NodeService, Verbatim};
use ordered::CollectMap;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// Whether the instance is listed. As in Nomad and Consul, a draining one is not, so that clients stop using it in
/// time.
pub fn is_registered(instance: &&Instance) -> bool {
    !instance.draining
}

/// Where an instance runs.
#[derive(Clone, Copy)]
pub enum Host<'a> {
    Node(&'a Node),
    ExternalNode(&'a ExternalNode),
    AddressOnly(&'a Instance),
    /// The virtual address of a service that is scaled to zero.
    Virtual {
        address: IpAddr,
        datacenter: &'a str,
    },
    /// A server on a machine without an agent.
    Server {
        server: &'a ServerRecord,
        datacenter: &'a str,
        index: Index,
    },
}

pub fn host_of<'a>(catalog: &'a Catalog, instance: &'a Instance) -> Host<'a> {
    let external =
        || Host::named(catalog, &catalog.registrations().external_service(instance)?.catalog_entry.as_ref()?.node);
    let of_agent = catalog.nodes().get(instance.node_id).map(|node| Host::Node(node));
    of_agent.or_else(external).unwrap_or(Host::AddressOnly(instance))
}

impl<'a> Host<'a> {
    /// The live node with an agent that has this name, or else the external one.
    pub fn named(catalog: &'a Catalog, name: &str) -> Option<Self> {
        let external = || catalog.registrations().external_node(name).map(|node| Host::ExternalNode(node));
        catalog.nodes().live_named(name).map(|node| Host::Node(node)).or_else(external)
    }

    pub fn name(&self) -> Cow<'a, str> {
        match *self {
            Host::Node(Node { name, .. })
            | Host::ExternalNode(ExternalNode { name, .. })
            | Host::Server { server: ServerRecord { name, .. }, .. } => Cow::Borrowed(name),
            Host::AddressOnly(instance) => Cow::Owned(instance.address.to_string()),
            Host::Virtual { address, .. } => Cow::Owned(address.to_string()),
        }
    }

    /// Empty if it has none.
    pub fn id(&self) -> String {
        match self {
            Host::Node(node) => node.consul_id(),
            Host::ExternalNode(node) => node.id.clone(),
            Host::AddressOnly(_) | Host::Virtual { .. } | Host::Server { .. } => String::new(),
        }
    }

    fn address(&self) -> String {
        match self {
            Host::Node(node) => node.address.to_string(),
            Host::ExternalNode(node) => node.address.clone(),
            Host::AddressOnly(instance) => instance.address.to_string(),
            Host::Virtual { address, .. } => address.to_string(),
            Host::Server { server, .. } => server.rpc_address.ip().to_string(),
        }
    }

    pub fn datacenter(&self) -> &'a str {
        match *self {
            Host::Node(node) => node.consul_datacenter(),
            Host::ExternalNode(node) => &node.datacenter,
            Host::AddressOnly(instance) => &instance.datacenter,
            Host::Virtual { datacenter, .. } | Host::Server { datacenter, .. } => datacenter,
        }
    }

    /// By Consul's name for the datacenter, or by Nomad's.
    pub fn is_in(&self, datacenter: &str) -> bool {
        self.datacenter() == datacenter || matches!(self, Host::Node(node) if node.datacenter == datacenter)
    }

    pub fn meta(&self, style: Style) -> BTreeMap<String, String> {
        let owned = |(key, value): (&str, &str)| (key.to_owned(), value.to_owned());
        match self {
            Host::Node(node) => consul_api::Node::agent_meta(node, style),
            Host::ExternalNode(node) => consul_meta(&node.meta).into_iter().map(owned).collect_map(),
            Host::AddressOnly(_) => [owned(("external-node", "true"))].into(),
            Host::Virtual { .. } | Host::Server { .. } => BTreeMap::new(),
        }
    }

    pub fn to_node(self, style: Style) -> consul_api::Node {
        let (external, Index(create_index), Index(modify_index)) = match self {
            Host::Node(node) => return consul_api::Node::from_agent(node, style),
            Host::ExternalNode(node) => (Some(node), node.created_at_index, node.modified_at_index),
            Host::AddressOnly(instance) => (None, instance.modified_at_index, instance.modified_at_index),
            Host::Virtual { .. } => (None, Index::default(), Index::default()),
            Host::Server { index, .. } => (None, index, index),
        };

        // In Consul's style, an external node has only the tagged addresses that it was registered with.
        let address = self.address();
        let is_as_given = style == Style::Consul && external.is_some();
        let mut tagged = if is_as_given { BTreeMap::new() } else { consul_api::Node::default_addresses(&address) };
        tagged.extend(external.into_iter().flat_map(|node| node.tagged_addresses.clone()));

        consul_api::Node {
            id: self.id(),
            node: self.name().into_owned(),
            address,
            datacenter: self.datacenter().to_owned(),
            tagged_addresses: style.nullable(tagged),
            meta: style.nullable(self.meta(style)),
            locality: external.and_then(|node| serde_json::from_str(node.meta.get(LOCALITY_KEY)?).ok()),
            create_index,
            modify_index,
        }
    }

    /// All checks of the whole node.
    pub fn checks(self, catalog: &Catalog) -> Vec<HealthCheck> {
        let mut checks = self.agent_checks(catalog);
        checks.extend(external_checks(catalog, &self.name(), ""));
        checks
    }

    /// The node's liveness, which is unknown without an agent, and the checks of the node that its agent runs.
    fn agent_checks(self, catalog: &Catalog) -> Vec<HealthCheck> {
        let Host::Node(node) = self else { return Vec::new() };
        let registered = catalog
            .registrations()
            .node_checks(node.id)
            .iter()
            .map(|check| HealthCheck::from_node_check(&node.name, check));
        let registered = registered.map(|check| check.in_catalog(node.modified_at_index));
        [HealthCheck::liveness(node)].into_iter().chain(registered).collect()
    }
}

/// An instance with everything known about its service.
#[derive(Clone)]
pub struct Registration<'a> {
    pub instance: Cow<'a, Instance>,
    pub host: Host<'a>,
    source: Source<'a>,
    /// The port of the instance's proxy, if that is what is listed.
    proxy_port: Option<u16>,
    catalog: &'a Catalog,
}

/// What has registered an instance.
#[derive(Clone)]
enum Source<'a> {
    /// `None` if the allocation is gone.
    Job(Option<Declaration<'a>>),
    Agent(&'a NodeService),
    External(&'a ExternalService),
    Server,
}

impl<'a> Registration<'a> {
    pub fn of(catalog: &'a Catalog, instance: &'a Instance) -> Self {
        let source = match (
            catalog.registrations().node_service(instance),
            catalog.registrations().external_service(instance),
        ) {
            (Some(service), _) => Source::Agent(service),
            (None, Some(external)) => Source::External(external),
            (None, None) => Source::Job(catalog.declaration(instance)),
        };
        Self { instance: Cow::Borrowed(instance), host: host_of(catalog, instance), source, proxy_port: None, catalog }
    }

    /// An external service as a transaction has read or written it.
    pub fn from_external(catalog: &'a Catalog, external: &'a ExternalService, instance: &'a Instance) -> Self {
        let host = Host::AddressOnly(instance);
        let source = Source::External(external);
        Self { instance: Cow::Borrowed(instance), host, source, proxy_port: None, catalog }
    }

    /// Empty unless the service is scaled to zero.
    pub fn placeholders(catalog: &'a Catalog, service: &str, datacenter: &'a str) -> Vec<Self> {
        let registration = |instance: Instance| {
            let host = Host::Virtual { address: instance.address, datacenter };
            Self { instance: Cow::Owned(instance), host, source: Source::Job(None), proxy_port: None, catalog }
        };
        catalog.placeholders(service, datacenter).into_iter().map(registration).collect()
    }

    pub fn of_server(catalog: &'a Catalog, instance: Instance, host: Host<'a>) -> Self {
        Self { instance: Cow::Owned(instance), host, source: Source::Server, proxy_port: None, catalog }
    }

    /// The instance as one that accepts connections of the service mesh for `service`, if it does.
    pub fn for_mesh(self, service: &str) -> Option<Self> {
        // An instance in the mesh accepts the connections for its own service, unless it is a gateway.
        if self.instance.mesh_port().is_some() {
            let is_wanted = self.instance.service.eq_ignore_ascii_case(service) && self.gateway_kind().is_none();
            return is_wanted.then_some(Self { proxy_port: self.instance.connect_port, ..self });
        }

        // Any other instance qualifies only if its registration names `service` as its Connect destination.
        let extras = ServiceExtras::decode(&self.verbatim()?.extras);
        let is_for_service = extras.connect_destination(&self.instance.service)?.eq_ignore_ascii_case(service);
        is_for_service.then_some(self)
    }

    fn gateway_kind(&self) -> Option<GatewayKind> {
        let Source::Job(Some(declared)) = &self.source else { return None };
        Some(declared.service.gateway.as_ref()?.kind)
    }

    /// Set if it was registered through the catalog.
    fn catalog_entry(&self) -> Option<&'a CatalogEntry> {
        if let Source::External(external) = self.source { external.catalog_entry.as_ref() } else { None }
    }

    fn verbatim(&self) -> Option<Arc<Verbatim>> {
        match self.source {
            Source::Agent(service) => Some(service.verbatim_or_default()),
            Source::External(_) => self.catalog_entry()?.verbatim.clone(),
            Source::Server => Some(Arc::default()),
            Source::Job(_) => None,
        }
    }

    pub fn id(&self) -> String {
        match self.source {
            Source::Agent(service) => service.id.clone(),
            Source::Server => self.instance.service.clone(),
            _ => self.catalog_entry().map_or_else(|| self.instance.id(), |entry| entry.id.clone()),
        }
    }

    /// The format of `/v1/health/service` and `/v1/catalog/node`.
    pub fn to_service(&self, style: Style) -> Service {
        // Begin with what the catalog knows about every instance.
        let weights = match &self.source {
            Source::Job(Some(declared)) => declared.service.weights,
            Source::Agent(NodeService { weights, .. }) | Source::External(ExternalService { weights, .. }) => *weights,
            Source::Job(None) | Source::Server => Default::default(),
        };
        let tagged = match self.catalog_entry() {
            // The result of a transaction may be older than the catalog.
            Some(entry) => entry.tagged_addresses.clone(),
            None => self.catalog.tagged_addresses(&self.instance),
        };
        let datacenter = self.host.datacenter();
        let vip = self.catalog.services().vip(&self.instance.service);
        let details = InstanceDetails { id: self.id(), datacenter, weights, tagged_addresses: tagged.clone(), vip };
        let mut service = Service::from_instance(&self.instance, details);

        // Add the fields of a registration through Consul's API, which are stored as they were given.
        if let Some(verbatim) = self.verbatim() {
            service = service.as_given(&verbatim, &tagged, style);
        }
        if let Source::Agent(_) = self.source {
            service = service.with_agent_addresses(style);
        }

        // Add the instance's role in the service mesh: a gateway, a native service, or a proxy in front of the service.
        if let Some(kind) = self.gateway_kind() {
            kind.consul_kind().clone_into(&mut service.kind);
        }
        if self.instance.is_native() {
            service.connect = serde_json::Map::from_iter([("Native".to_owned(), true.into())]).into();
        }
        if let Some(port) = self.proxy_port {
            let proxy = [("DestinationServiceName".to_owned(), service.service.clone().into())].into_iter().collect();
            let extras = ServiceExtras { kind: CONNECT_PROXY.to_owned(), proxy, ..ServiceExtras::default() };
            service =
                Service { address: self.instance.address.to_string(), port, ..service }.with_extras(extras, style);
        }
        service.in_catalog(style)
    }

    pub fn to_catalog_service(&self, style: Style) -> CatalogService {
        CatalogService::new(self.host.to_node(style), self.to_service(style))
    }

    pub fn to_service_entry(&self, style: Style) -> ServiceEntry {
        let mut checks = self.effective_checks();
        if style == Style::Consul {
            // The node's checks come first, and each part is ordered by id.
            checks.sort_by_cached_key(|check| (!check.service_id.is_empty(), check.check_id.to_lowercase()));
        }
        ServiceEntry { node: self.host.to_node(style), service: self.to_service(style), checks }
    }

    /// The checks that decide the instance's health: those of its node, then its own. Checks of a node that were written
    /// to the catalog apply only to services that were, too.
    pub fn effective_checks(&self) -> Vec<HealthCheck> {
        let mut checks = self.host.agent_checks(self.catalog);
        checks
            .extend(self.catalog_entry().into_iter().flat_map(|entry| external_checks(self.catalog, &entry.node, "")));
        checks.extend(self.checks());
        checks
    }

    /// The checks of this instance only.
    pub fn checks(&self) -> Vec<HealthCheck> {
        let instance = &*self.instance;
        let node = self.host.name();
        let of_service = |check: HealthCheck| check.for_service(&self.id(), &instance.service, &instance.tags);
        match (&self.source, self.catalog_entry()) {
            (Source::Agent(service), _) => {
                let checks = service.checks.iter().map(|check| HealthCheck::from_node_check(&node, check));
                checks.map(|check| of_service(check.in_catalog(instance.modified_at_index))).collect()
            }
            (Source::Job(Some(Declaration { alloc, service })), _) => {
                HealthCheck::declared(&node, instance, service, &alloc.checks)
            }
            (_, Some(entry)) => {
                external_checks(self.catalog, &entry.node, &entry.id).into_iter().map(of_service).collect()
            }
            (_, None) => Vec::new(),
        }
    }
}

/// The checks of an instance and of its node that do not pass.
pub fn failing_checks(catalog: &Catalog, instance: &Instance) -> Vec<HealthCheck> {
    let mut checks = Registration::of(catalog, instance).effective_checks();
    checks.retain(|check| check.status != "passing");
    checks
}

/// The checks that were written to the catalog for a service of the node or, with an empty id, for the whole node.
fn external_checks(catalog: &Catalog, node: &str, service_id: &str) -> Vec<HealthCheck> {
    let checks = catalog.registrations().external_checks(node).filter(|check| check.service_id == service_id);
    checks.map(|check| external_check(check)).collect()
}

/// A check of an external node, without the fields of its service.
pub fn external_check(external: &ExternalCheck) -> HealthCheck {
    let definition = serde_json::from_str(&external.definition).ok();
    let check = HealthCheck { definition, ..HealthCheck::from_node_check(&external.node, &external.check) };
    HealthCheck { create_index: Some(external.created_at_index.0), ..check.in_catalog(external.modified_at_index) }
}
