//! `/v1/catalog` and `/v1/health`: services, nodes and their health.

mod server_services;
pub mod template_fields;
pub(crate) mod ui_summaries;

use crate::datacenters;
use crate::params::ConsulParams;
use acl::{Kind, Permission, Verb};
use api_core::request::AppState;
use api_core::request::identifiers::Name;
use api_core::request::params::max_index;
use api_core::response::{ApiResult, HttpError, json_response, write_json};
use api_core::views::instances::{Host, Registration, host_of, is_registered};
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderValue};
use catalog::Catalog;
use cluster_state::Table;
use consul_api::{CatalogNode, CatalogNodeServices, HealthCheck, READS_ALL_HEADER, Service, Style, TOKEN_TTL_HEADER};
use model::discovery::builtin::CONSUL;
use model::{AllocId, Index, Instance, NodeId};
use ordered::CollectMap;
use serde::Serialize;
use server::ServerState;
use server::state::watch::Topic;
use std::collections::{BTreeMap, BTreeSet};

/// Tables that determine the instances and the state of their nodes.
const TABLES: [Table; 3] = [Table::Services, Table::Nodes, Table::Servers];
/// As in Consul, a shorter prefix of an id finds no node.
const ID_PREFIX_MIN: usize = 2;

async fn respond<T: Serialize>(
    state: &ServerState,
    params: &ConsulParams,
    tables: &[Table],
    view: impl FnOnce(&Catalog) -> T,
) -> ApiResult {
    let catalog = params.options.wait_for_tables(state, tables).await?;
    params.check_datacenter(&catalog, state.datacenter())?;
    Ok(json_response(state, &params.options, max_index(&catalog, tables), &view(&catalog)))
}

/// Like [`respond`], for responses that contain the state of checks.
pub(crate) async fn respond_with_checks<T: Serialize>(
    state: &ServerState,
    params: &ConsulParams,
    view: impl FnOnce(&Listing<'_>) -> Vec<T>,
) -> ApiResult {
    let (catalog, index) = wait_for_checks(state, params).await?;
    Ok(json_response(state, &params.options, index, &view(&Listing::new(state, &catalog, params))))
}

/// The catalog and its index for responses that contain the state of checks, or fields that instances lack.
pub(crate) async fn wait_for_checks(state: &ServerState, params: &ConsulParams) -> Result<(Catalog, Index), HttpError> {
    let index = |catalog: &Catalog| max_index(catalog, &TABLES).max(catalog.services().checks_index());
    let topics = TABLES.map(Topic::Table).into_iter().chain([Topic::Checks]).collect();
    let catalog = params.options.wait_for_index(state, topics, &index).await?;
    params.check_datacenter(&catalog, state.datacenter())?;
    let index = index(&catalog);
    Ok((catalog, index))
}

/// Responds with the instances of one service, whose name is not case-sensitive. A blocking query is woken only by
/// changes of that service.
async fn respond_for_service<T: Serialize>(
    state: &ServerState,
    params: &ConsulParams,
    name: &str,
    view: impl FnOnce(Vec<Registration<'_>>) -> Vec<T>,
) -> ApiResult {
    // The instances of `consul` and `nomad` are derived from the servers and their nodes, so they change with those.
    let tables = if server_services::named(name).is_some() { &[Table::Servers, Table::Nodes][..] } else { &[] };
    let index = |catalog: &Catalog| {
        catalog.services().health_index(catalog.services().registered_name(name)).max(max_index(catalog, tables))
    };
    let topics = tables.iter().copied().map(Topic::Table).chain([Topic::service(name)]).collect();

    let catalog = params.options.wait_for_index(state, topics, &index).await?;
    params.check_datacenter(&catalog, state.datacenter())?;
    let rows = view(selected(&catalog, params, of_service(&catalog, name, state.datacenter())));
    Ok(json_response(state, &params.options, index(&catalog), &rows))
}

/// All listed instances of a service, whatever the caller may see.
pub(crate) fn of_service<'a>(
    catalog: &'a Catalog,
    name: &'a str,
    of_servers: &'a str,
) -> impl Iterator<Item = Registration<'a>> {
    let service = catalog.services().registered_name(name);
    let instances = catalog.services().instances_of(service).filter(is_registered);
    let registered = instances.map(|instance| Registration::of(catalog, instance));
    let placeholders = Registration::placeholders(catalog, service, datacenters::consul_name(catalog, of_servers));
    registered.chain(placeholders).chain(server_services::registrations(catalog, name, of_servers))
}

/// Those that the request asks for and the caller may see, in the order of the response.
pub(crate) fn selected<'a>(
    catalog: &Catalog,
    params: &ConsulParams,
    all: impl Iterator<Item = Registration<'a>>,
) -> Vec<Registration<'a>> {
    let is_wanted = |Registration { instance, host, .. }: &Registration<'_>| {
        params.can_read_service(instance) && params.matches_host(host) && params.has_tags(&instance.tags)
    };
    let mut wanted: Vec<_> = all.filter(is_wanted).collect();
    if params.style == Style::Consul {
        wanted.sort_by_cached_key(Registration::id);
    }
    params.sort(catalog, &mut wanted, |registration| registration.host);
    wanted
}

/// The nodes, services and checks that a request for a list of them gets.
pub(crate) struct Listing<'a> {
    catalog: &'a Catalog,
    pub params: &'a ConsulParams,
    /// The instances of `consul`, which are listed only in compatibility mode.
    servers: Vec<Registration<'a>>,
}

impl<'a> Listing<'a> {
    pub fn new(state: &'a ServerState, catalog: &'a Catalog, params: &'a ConsulParams) -> Self {
        let servers = || server_services::registrations(catalog, CONSUL, state.datacenter());
        Self { catalog, params, servers: (params.style == Style::Consul).then(servers).unwrap_or_default() }
    }

    /// The nodes that match the request, also those without an agent.
    pub fn hosts(&self) -> Vec<Host<'a>> {
        let Self { catalog, params, .. } = *self;

        // A node with an agent may also have an external record of the same name. It is listed once, as the agent's.
        let with_agent: BTreeSet<&str> = catalog.nodes().iter_named().map(|node| node.name.as_str()).collect();
        let external = catalog.registrations().external_nodes().filter(|node| !with_agent.contains(node.name.as_str()));
        let all = catalog
            .nodes()
            .iter_named()
            .map(|node| Host::Node(node))
            .chain(external.map(|node| Host::ExternalNode(node)));

        let mut hosts: Vec<Host<'a>> = all.filter(|host| params.matches_host(host)).collect();
        params.sort(catalog, &mut hosts, |host| *host);
        hosts
    }

    /// Finds a node by its name, its id or a unique prefix of that, if the caller may see it.
    pub fn find_host(&self, wanted: &str) -> Option<Host<'a>> {
        self.resolve_host(wanted).filter(|host| self.params.matches_host(host))
    }

    fn resolve_host(&self, wanted: &str) -> Option<Host<'a>> {
        let catalog = self.catalog;
        let by_id = || catalog.nodes().get(NodeId(wanted.parse().ok()?));
        if let Some(node) = catalog.nodes().named(wanted).or_else(by_id) {
            return Some(Host::Node(node));
        }
        if let Some(node) = catalog.registrations().external_node(wanted) {
            return Some(Host::ExternalNode(node));
        }

        // Without an exact match, accept the name in another case, and then a prefix that only one node's id has.
        let hosts = self.hosts();
        if let Some(host) = hosts.iter().find(|host| host.name().eq_ignore_ascii_case(wanted)) {
            return Some(*host);
        }
        let prefix = wanted.to_ascii_lowercase();
        let mut by_prefix = hosts.iter().filter(|host| prefix.len() >= ID_PREFIX_MIN && host.id().starts_with(&prefix));
        let first = by_prefix.next()?;
        by_prefix.next().is_none().then_some(*first)
    }

    /// The instances on all matching nodes.
    pub fn registrations(&self) -> impl Iterator<Item = Registration<'a>> {
        let Self { catalog, params, .. } = *self;
        let is_wanted = move |instance: &&Instance| is_registered(instance) && params.can_read_service(instance);
        let registered =
            catalog.services().instances().filter(is_wanted).map(|instance| Registration::of(catalog, instance));
        registered.chain(self.readable_servers()).filter(|registration| params.matches_host(&registration.host))
    }

    pub fn registrations_of(&self, host: Host<'a>) -> Vec<Registration<'a>> {
        let Self { catalog, params, .. } = *self;

        // Instances are stored by allocation id. Services that are registered through the catalog or an agent have such
        // an id too.
        let mut ids: Vec<AllocId> = catalog.registrations().external_services_on(&host.name()).collect();
        if let Host::Node(node) = host {
            ids.extend(catalog.allocs().of_node(node.id).map(|alloc| alloc.id));
            ids.extend(catalog.registrations().node_services(node.id).map(|service| service.instance_id()));
        }

        let instances = ids.into_iter().flat_map(|id| catalog.services().instances_of_alloc(id));
        let visible = instances.filter(|instance| is_registered(instance) && params.can_read_service(instance));
        let servers = self.readable_servers().filter(|server| server.host.name() == host.name());
        let mut all: Vec<_> = visible.map(|instance| Registration::of(catalog, instance)).chain(servers).collect();
        if params.style == Style::Consul {
            all.sort_by_cached_key(Registration::id);
        }
        all
    }

    /// Checks of the node itself and of everything that runs on it.
    pub fn checks_of(&self, host: Host<'a>) -> Vec<HealthCheck> {
        let mut checks = host.checks(self.catalog);
        checks.extend(self.registrations_of(host).iter().flat_map(Registration::checks));
        if self.params.style == Style::Consul {
            checks.sort_by_cached_key(|check| check.check_id.to_lowercase());
        }
        checks
    }

    /// The node's services that match `?filter`.
    fn services_of(&self, host: Host<'a>) -> Result<Vec<Service>, HttpError> {
        let all =
            self.registrations_of(host).into_iter().map(|registration| registration.to_service(self.params.style));
        let kept =
            |service| self.params.matches_filter(|| &service).map(|is_kept| is_kept.then_some(service)).transpose();
        all.filter_map(kept).collect()
    }

    fn readable_servers(&self) -> impl Iterator<Item = Registration<'a>> {
        self.servers.iter().filter(|server| self.params.can_read_service(&server.instance)).cloned()
    }
}

pub(crate) async fn datacenters(State(state): AppState, params: ConsulParams) -> ApiResult {
    respond(&state, &params, &[Table::Nodes], |catalog| {
        let own = datacenters::all(catalog, state.datacenter()).into_iter().map(str::to_owned);
        own.chain(state.regions().known_datacenters()).collect::<BTreeSet<_>>()
    })
    .await
}

pub(crate) async fn nodes(State(state): AppState, params: ConsulParams) -> ApiResult {
    respond(&state, &params, &[Table::Nodes], |catalog| {
        let hosts = Listing::new(&state, catalog, &params).hosts();
        hosts.into_iter().map(|host| host.to_node(params.style)).collect::<Vec<_>>()
    })
    .await
}

/// Lists service names, each with the tags of all its instances.
pub(crate) async fn services(State(state): AppState, params: ConsulParams) -> ApiResult {
    // Otherwise only node names and datacenters matter, which the instances contain.
    let tables = if params.depends_on_nodes() { &TABLES[..] } else { &[Table::Services] };
    let catalog = params.options.wait_for_tables(&state, tables).await?;
    params.check_datacenter(&catalog, state.datacenter())?;

    // The response is not a list, so `?filter` is applied here, to each instance.
    let listing = Listing::new(&state, &catalog, &params);
    let placeholders = catalog.all_placeholders(datacenters::consul_name(&catalog, state.datacenter()));
    let mut services: BTreeMap<&str, BTreeSet<&String>> = BTreeMap::new();
    let wanted = |instance: &&Instance| {
        is_registered(instance)
            && params.can_read_service(instance)
            && params.matches_host(&host_of(&catalog, instance))
    };
    for instance in catalog.services().instances().chain(&placeholders).filter(wanted) {
        if params.matches_filter(|| Registration::of(&catalog, instance).to_catalog_service(params.style))? {
            services.entry(&instance.service).or_default().extend(&instance.tags);
        }
    }

    // The service `consul` is listed without tags.
    for server in listing.readable_servers().filter(|server| params.matches_host(&server.host)) {
        if params.matches_filter(|| server.to_catalog_service(params.style))? {
            services.entry(CONSUL).or_default();
        }
    }

    write_json(&state, &params.options, max_index(&catalog, tables), &services)
}

pub(crate) async fn service(State(state): AppState, Path(name): Path<String>, params: ConsulParams) -> ApiResult {
    respond_for_service(&state, &params, &name, |registrations| {
        registrations.iter().map(|registration| registration.to_catalog_service(params.style)).collect()
    })
    .await
}

/// The instances that accept connections of the service mesh for a service. They may have any name.
fn mesh_instances<'a>(listing: &Listing<'a>, name: &str) -> Vec<Registration<'a>> {
    selected(listing.catalog, listing.params, listing.registrations().filter_map(|one| one.for_mesh(name)))
}

pub(crate) async fn mesh_service(State(state): AppState, Path(name): Path<String>, params: ConsulParams) -> ApiResult {
    respond_with_checks(&state, &params, |listing| {
        mesh_instances(listing, &name).iter().map(|one| one.to_catalog_service(params.style)).collect()
    })
    .await
}

pub(crate) async fn health_of_mesh_service(
    State(state): AppState,
    Path(name): Path<String>,
    params: ConsulParams,
) -> ApiResult {
    respond_with_checks(&state, &params, |listing| service_entries(&params, &mesh_instances(listing, &name))).await
}

pub(crate) fn service_entries(
    params: &ConsulParams,
    registrations: &[Registration<'_>],
) -> Vec<consul_api::ServiceEntry> {
    let only_passing = params.options.is_set("passing");
    let entries = registrations.iter().map(|registration| registration.to_service_entry(params.style));
    entries.filter(|entry| !only_passing || entry.is_passing()).collect()
}

/// Responds with what `view` makes of a node and its services, or of an unknown node.
async fn respond_for_node<T: Serialize>(
    state: &ServerState,
    params: &ConsulParams,
    name: &str,
    view: impl FnOnce(Option<(consul_api::Node, Vec<Service>)>) -> T,
) -> ApiResult {
    let (catalog, index) = wait_for_checks(state, params).await?;
    let listing = Listing::new(state, &catalog, params);
    let with_services =
        |host: Host<'_>| listing.services_of(host).map(|services| (host.to_node(params.style), services));
    let found = listing.find_host(name).map(with_services).transpose()?;
    write_json(state, &params.options, index, &view(found))
}

/// Returns one node with its services; `null` for an unknown node, as in Consul.
pub(crate) async fn node(State(state): AppState, Path(name): Path<String>, params: ConsulParams) -> ApiResult {
    respond_for_node(&state, &params, &name, |found| {
        let (node, services) = found?;
        Some(CatalogNode {
            node,
            services: services.into_iter().map(|service| (service.id.clone(), service)).collect_map(),
        })
    })
    .await
}

pub(crate) async fn node_services(State(state): AppState, Path(name): Path<String>, params: ConsulParams) -> ApiResult {
    respond_for_node(&state, &params, &name, |found| match (found, params.style) {
        (Some((node, services)), _) => Some(CatalogNodeServices { node: Some(node), services: services.into() }),
        (None, Style::Consul) => Some(CatalogNodeServices { node: None, services: Style::Consul.nullable(Vec::new()) }),
        (None, Style::Native) => None,
    })
    .await
}

pub(crate) async fn health_of_service(
    State(state): AppState,
    Path(name): Path<String>,
    params: ConsulParams,
) -> ApiResult {
    let response =
        respond_for_service(&state, &params, &name, |registrations| service_entries(&params, &registrations));
    let mut response = response.await?;
    describe_caller(&params, response.headers_mut());
    Ok(response)
}

/// Tells the node how far it may trust the token while no server is reachable.
fn describe_caller(params: &ConsulParams, headers: &mut HeaderMap) {
    // Fails for a token that never expires.
    if let Ok(ttl_ms) = u64::try_from(params.options.caller.expires_in().as_millis()) {
        headers.insert(TOKEN_TTL_HEADER, ttl_ms.into());
    }
    let reads_all = |kind| params.options.may(Permission::Prefix { kind, prefix: "", verb: Verb::Read });
    if reads_all(Kind::Service) && reads_all(Kind::Node) {
        headers.insert(READS_ALL_HEADER, HeaderValue::from_static("true"));
    }
}

pub(crate) async fn checks_of_service(
    State(state): AppState,
    Path(name): Path<String>,
    params: ConsulParams,
) -> ApiResult {
    respond_for_service(&state, &params, &name, |registrations| {
        registrations.iter().flat_map(Registration::checks).collect()
    })
    .await
}

/// The checks that decide the health of a service's instances: their own and those of their nodes. The service is named
/// as in Nomad's API.
pub(crate) async fn effective_checks(
    State(state): AppState,
    Path(name): Path<Name>,
    params: ConsulParams,
) -> ApiResult {
    let key = params.options.key(&name);
    respond_for_service(&state, &params, &key, |registrations| {
        let checks = registrations.iter().flat_map(Registration::effective_checks);
        // Instances on the same node share its checks.
        let by_id: BTreeMap<_, _> =
            checks.map(|check| ((check.node.clone(), check.check_id.clone()), check)).collect_map();
        by_id.into_values().collect()
    })
    .await
}

pub(crate) async fn checks_of_node(
    State(state): AppState,
    Path(name): Path<String>,
    params: ConsulParams,
) -> ApiResult {
    respond_with_checks(&state, &params, |listing| {
        listing.find_host(&name).map(|host| listing.checks_of(host)).unwrap_or_default()
    })
    .await
}

pub(crate) async fn checks_in_state(
    State(state): AppState,
    Path(status): Path<String>,
    params: ConsulParams,
) -> ApiResult {
    // Consul's clients have constants for the last two, in which no check ever is.
    let is_known = ["any", "passing", "warning", "critical", "maintenance", "unknown"].contains(&status.as_str());
    if !is_known && params.style == Style::Native {
        let message = format!("invalid state `{status}`: expected any, passing, warning or critical");
        return Err(HttpError::bad_request(message));
    }
    respond_with_checks(&state, &params, |listing| {
        let checks = listing.hosts().into_iter().flat_map(|host| listing.checks_of(host));
        checks.filter(|check| status == "any" || check.status == status).collect()
    })
    .await
}
