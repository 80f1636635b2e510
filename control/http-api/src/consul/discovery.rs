//! `/v1/catalog` and `/v1/health`: services, nodes and their health.

use super::params::ConsulParams;
use super::view::{Host, Registration, host_of};
use crate::request::AppState;
use crate::request::identifiers::Name;
use crate::request::params::max_index;
use crate::response::{ApiResult, HttpError, json_response, write_json};
use crate::views::{is_registered, known_servers};
use acl::{Kind, Permission, Verb};
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderValue};
use catalog::Catalog;
use consul_api::{
    AgentMember, CatalogNode, CatalogNodeServices, HealthCheck, READS_ALL_HEADER, Service, TOKEN_TTL_HEADER,
};
use model::{AllocId, Index, Instance, Node, NodeId, Table};
use server::ServerState;
use server::state::watch::Topic;

use serde::Serialize;

use std::collections::{BTreeMap, BTreeSet};

/// Tables that determine the instances and the state of their nodes.
const TABLES: [Table; 2] = [Table::Services, Table::Nodes];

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
pub(super) async fn respond_with_checks<T: Serialize>(
    state: &ServerState,
    params: &ConsulParams,
    view: impl FnOnce(&Catalog) -> Vec<T>,
) -> ApiResult {
    let (catalog, index) = wait_for_checks(state, params).await?;
    Ok(json_response(state, &params.options, index, &view(&catalog)))
}

/// The catalog and its index for responses that contain the state of checks.
pub(super) async fn wait_for_checks(state: &ServerState, params: &ConsulParams) -> Result<(Catalog, Index), HttpError> {
    let index = |catalog: &Catalog| max_index(catalog, &TABLES).max(catalog.checks_index());
    let topics = TABLES.map(Topic::Table).into_iter().chain([Topic::Checks]).collect();
    let catalog = params.options.wait_for_index(state, topics, index).await?;
    params.check_datacenter(&catalog, state.datacenter())?;
    let index = index(&catalog);
    Ok((catalog, index))
}

/// Like [`respond_with_checks`], but a blocking query is woken only by changes of one service. Its name is not
/// case-sensitive.
async fn respond_for_service<T: Serialize>(
    state: &ServerState,
    params: &ConsulParams,
    name: &str,
    view: impl FnOnce(&Catalog, &str) -> Vec<T>,
) -> ApiResult {
    let index = |catalog: &Catalog| catalog.health_index(catalog.registered_name(name));
    let catalog = params.options.wait_for_index(state, vec![Topic::service(name)], index).await?;
    params.check_datacenter(&catalog, state.datacenter())?;
    Ok(json_response(state, &params.options, index(&catalog), &view(&catalog, catalog.registered_name(name))))
}

fn registrations<'a>(
    catalog: &'a Catalog,
    params: &'a ConsulParams,
    name: &'a str,
) -> impl Iterator<Item = Registration<'a>> + 'a {
    let instances = catalog
        .instances_of_service(name)
        .filter(|instance| is_registered(instance) && params.can_read_service(instance));
    let all = instances.map(|instance| Registration::of(catalog, instance));
    let wanted = |registration: &Registration<'_>| {
        params.matches_host(&registration.host) && params.has_tags(&registration.instance.tags)
    };
    let mut wanted: Vec<_> = all.filter(wanted).collect();
    params.sort_by_distance(catalog, &mut wanted, |registration| registration.host);
    wanted.into_iter()
}

pub(crate) async fn datacenters(State(state): AppState, params: ConsulParams) -> ApiResult {
    respond(&state, &params, &[Table::Nodes], |catalog| {
        let own = state.regions().own_datacenters(catalog).into_iter().map(str::to_owned);
        own.chain(state.regions().datacenters()).collect::<BTreeSet<_>>()
    })
    .await
}

/// The nodes that match the request, also those without an agent.
pub(super) fn hosts<'a>(catalog: &'a Catalog, params: &'a ConsulParams) -> impl Iterator<Item = Host<'a>> + 'a {
    let external = catalog.external_nodes().map(|node| Host::ExternalNode(node));
    catalog.named_nodes().map(|node| Host::Node(node)).chain(external).filter(|host| params.matches_host(host))
}

pub(crate) async fn nodes(State(state): AppState, params: ConsulParams) -> ApiResult {
    respond(&state, &params, &[Table::Nodes], |catalog| {
        let mut hosts: Vec<Host<'_>> = hosts(catalog, &params).collect();
        params.sort_by_distance(catalog, &mut hosts, |host| *host);
        hosts.into_iter().map(Host::to_node).collect::<Vec<_>>()
    })
    .await
}

/// Lists service names, each with the tags of all its instances.
pub(crate) async fn services(State(state): AppState, params: ConsulParams) -> ApiResult {
    // Otherwise only node names and datacenters matter, which the instances contain.
    let tables = if params.depends_on_nodes() { &TABLES[..] } else { &[Table::Services] };
    let catalog = params.options.wait_for_tables(&state, tables).await?;
    params.check_datacenter(&catalog, state.datacenter())?;
    let mut services: BTreeMap<&str, BTreeSet<&String>> = BTreeMap::new();
    let wanted = |instance: &&Instance| {
        is_registered(instance)
            && params.can_read_service(instance)
            && params.matches_host(&host_of(&catalog, instance))
    };
    for instance in catalog.instances().filter(wanted) {
        if params.matches_filter(&catalog, instance)? {
            services.entry(&instance.service).or_default().extend(&instance.tags);
        }
    }
    write_json(&state, &params.options, max_index(&catalog, tables), &services)
}

pub(crate) async fn service(State(state): AppState, Path(name): Path<String>, params: ConsulParams) -> ApiResult {
    respond_for_service(&state, &params, &name, |catalog, name| {
        registrations(catalog, &params, name).map(|registration| registration.to_catalog_service()).collect()
    })
    .await
}

/// Finds a node by name or, as in Consul since 1.0, by id, if the caller may see it.
pub(super) fn find_host<'a>(catalog: &'a Catalog, params: &ConsulParams, wanted: &str) -> Option<Host<'a>> {
    let node = catalog.node_named(wanted).or_else(|| catalog.node(NodeId(wanted.parse().ok()?)));
    let external = || catalog.external_node(wanted).map(|node| Host::ExternalNode(node));
    node.map(|node| Host::Node(node)).or_else(external).filter(|host| params.matches_host(host))
}

pub(super) fn registrations_of<'a>(
    catalog: &'a Catalog,
    params: &ConsulParams,
    host: &Host<'a>,
) -> Vec<Registration<'a>> {
    let ids: Vec<AllocId> = match host {
        Host::Node(node) => {
            let of_allocs = catalog.allocs_of_node(node.id).map(|alloc| alloc.id);
            of_allocs.chain(catalog.node_services(node.id).map(|service| service.instance_id())).collect()
        }
        Host::ExternalNode(node) => catalog.external_services_on(&node.name).collect(),
        Host::AddressOnly(_) => return Vec::new(),
    };
    let instances = ids.into_iter().flat_map(|id| catalog.instances_of_alloc(id));
    instances
        .filter(|instance| is_registered(instance) && params.can_read_service(instance))
        .map(|instance| Registration::of(catalog, instance))
        .collect()
}

fn by_id(registrations: &[Registration<'_>]) -> BTreeMap<String, Service> {
    registrations.iter().map(|registration| (registration.id(), registration.to_service())).collect()
}

/// Returns one node with its services; `null` for an unknown node, as in Consul.
pub(crate) async fn node(State(state): AppState, Path(name): Path<String>, params: ConsulParams) -> ApiResult {
    respond(&state, &params, &TABLES, |catalog| {
        let host = find_host(catalog, &params, &name)?;
        Some(CatalogNode { node: host.to_node(), services: by_id(&registrations_of(catalog, &params, &host)) })
    })
    .await
}

pub(crate) async fn node_services(State(state): AppState, Path(name): Path<String>, params: ConsulParams) -> ApiResult {
    respond(&state, &params, &TABLES, |catalog| {
        let host = find_host(catalog, &params, &name)?;
        let services = registrations_of(catalog, &params, &host).iter().map(Registration::to_service).collect();
        Some(CatalogNodeServices { node: host.to_node(), services })
    })
    .await
}

pub(crate) async fn health_of_service(
    State(state): AppState,
    Path(name): Path<String>,
    params: ConsulParams,
) -> ApiResult {
    let only_passing = params.options.is_set("passing");
    let response = respond_for_service(&state, &params, &name, |catalog, name| {
        let entries = registrations(catalog, &params, name).map(|registration| registration.to_service_entry());
        entries.filter(|entry| !only_passing || entry.is_passing()).collect()
    });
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
    respond_for_service(&state, &params, &name, |catalog, name| {
        registrations(catalog, &params, name).flat_map(|registration| registration.checks()).collect()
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
    respond_for_service(&state, &params, &key, |catalog, name| {
        let checks = registrations(catalog, &params, name).flat_map(|registration| registration.effective_checks());
        // Instances on the same node share its checks.
        let by_id: BTreeMap<_, _> = checks.map(|check| ((check.node.clone(), check.check_id.clone()), check)).collect();
        by_id.into_values().collect()
    })
    .await
}

/// Checks of the node itself and of everything that runs on it.
pub(super) fn checks_of(catalog: &Catalog, params: &ConsulParams, host: Host<'_>) -> Vec<HealthCheck> {
    let registrations = registrations_of(catalog, params, &host);
    host.checks(catalog).into_iter().chain(registrations.iter().flat_map(Registration::checks)).collect()
}

pub(crate) async fn checks_of_node(
    State(state): AppState,
    Path(name): Path<String>,
    params: ConsulParams,
) -> ApiResult {
    respond_with_checks(&state, &params, |catalog| {
        find_host(catalog, &params, &name).map(|host| checks_of(catalog, &params, host)).unwrap_or_default()
    })
    .await
}

pub(crate) async fn checks_in_state(
    State(state): AppState,
    Path(status): Path<String>,
    params: ConsulParams,
) -> ApiResult {
    if !["any", "passing", "warning", "critical"].contains(&status.as_str()) {
        let message = format!("invalid state `{status}`: expected any, passing, warning or critical");
        return Err(HttpError::bad_request(message));
    }
    respond_with_checks(&state, &params, |catalog| {
        let checks = hosts(catalog, &params).flat_map(|host| checks_of(catalog, &params, host));
        checks.filter(|check| status == "any" || check.status == status).collect()
    })
    .await
}

/// Lists the nodes. Consul lists the members of its gossip pool here, which does not exist in this
/// cluster.
pub(crate) async fn members(State(state): AppState, params: ConsulParams) -> ApiResult {
    if params.options.is_set("wan") {
        return servers(&state, &params).await;
    }
    respond(&state, &params, &[Table::Nodes], |catalog| {
        let wanted = catalog.named_nodes().filter(|node| params.matches_host(&Host::Node(node)));
        wanted.map(|node| node_member(node)).collect::<Vec<_>>()
    })
    .await
}

/// Lists the servers, which are the members of Consul's WAN pool.
async fn servers(state: &ServerState, params: &ConsulParams) -> ApiResult {
    let servers = known_servers(state).await;
    let catalog = state.snapshot();
    params.check_datacenter(&catalog, state.datacenter())?;
    let may_see = |name: &str| params.options.may(Permission::Resource { kind: Kind::Node, name, verb: Verb::Read });
    let visible = servers.into_iter().filter(|server| may_see(&server.name));
    let rows: Vec<AgentMember> = visible.map(|server| wan_member(server, state.datacenter())).collect();
    Ok(json_response(state, &params.options, max_index(&catalog, &[Table::Servers]), &rows))
}

/// As in Consul, the name ends with the datacenter.
fn wan_member(server: nomad_api::AgentMember, datacenter: &str) -> AgentMember {
    let nomad_api::AgentMember { name, addr, port, mut tags, status, .. } = server;
    tags.insert("role".to_owned(), "consul".to_owned());
    AgentMember::new(format!("{name}.{datacenter}"), addr, port, tags, status == "alive")
}

fn node_member(node: &Node) -> AgentMember {
    let tags = [
        ("dc", node.datacenter.clone()),
        ("id", node.id.to_string()),
        ("role", "node".to_owned()),
        ("build", node.version.clone()),
    ];
    let tags = tags.map(|(name, value)| (name.to_owned(), value)).into();
    AgentMember::new(node.name.clone(), node.address.to_string(), 0, tags, node.status.is_reachable())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_has_all_fields_that_clients_require() {
        let member = serde_json::json!(node_member(&server::state::fixtures::node(1)));
        assert_eq!((member["Name"].as_str(), member["Status"].as_u64()), (Some("n1"), Some(1)));
        for field in ["ProtocolMin", "ProtocolMax", "ProtocolCur", "DelegateMin", "DelegateMax", "DelegateCur"] {
            assert!(member[field].is_u64(), "{field}");
        }
    }

    #[test]
    fn servers_are_wan_members() {
        let server =
            nomad_api::AgentMember { name: "s1".to_owned(), status: "failed".to_owned(), ..Default::default() };
        let member = serde_json::json!(wan_member(server, "dc1"));
        assert_eq!((member["Name"].as_str(), member["Tags"]["role"].as_str()), (Some("s1.dc1"), Some("consul")));
        assert_eq!(member["Status"], 4);
    }
}
