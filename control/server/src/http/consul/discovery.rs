//! `/v1/catalog` and `/v1/health`: services, nodes and their health.

use super::params::ConsulParams;
use super::view::{Check, Host, Registration, host_of};
use crate::cluster::regions::own_datacenters;
use crate::http::answer::{Answer, HttpError, json, newest, write};
use crate::http::identifiers::Name;
use crate::http::operator::known_servers;
use crate::http::services::is_registered;
use crate::raft::replica::ServerState;
use crate::state::watch::Topic;
use acl::{Ask, Kind, Verb};
use axum::extract::{Path, State};
use catalog::Catalog;
use http_util::consul_member;
use model::{AllocId, Health, Index, Instance, Node, NodeId, Table};
use nomad_api::AgentMember;
use serde::Serialize;
use serde_json::{Value, json as json_value};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

/// Tables that determine the instances and the state of their nodes.
const TABLES: [Table; 2] = [Table::Services, Table::Nodes];

async fn respond<T: Serialize>(
    member: &ServerState,
    params: &ConsulParams,
    tables: &[Table],
    view: impl FnOnce(&Catalog) -> T,
) -> Answer {
    let catalog = params.options.settle(member, tables).await?;
    params.check_datacenter(&catalog, &member.datacenter)?;
    Ok(json(member, &params.options, newest(&catalog, tables), &view(&catalog)))
}

/// Like [`respond`], for responses that contain the state of checks.
pub(super) async fn respond_with_checks(
    member: &ServerState,
    params: &ConsulParams,
    view: impl FnOnce(&Catalog) -> Vec<Value>,
) -> Answer {
    let (catalog, index) = wait_for_checks(member, params).await?;
    Ok(json(member, &params.options, index, &view(&catalog)))
}

/// The catalog and its index for responses that contain the state of checks.
pub(super) async fn wait_for_checks(
    member: &ServerState,
    params: &ConsulParams,
) -> Result<(Catalog, Index), HttpError> {
    let index = |catalog: &Catalog| newest(catalog, &TABLES).max(catalog.checks_index());
    let topics = TABLES.map(Topic::Table).into_iter().chain([Topic::Checks]).collect();
    let catalog = params.options.settle_by(member, topics, index).await?;
    params.check_datacenter(&catalog, &member.datacenter)?;
    let index = index(&catalog);
    Ok((catalog, index))
}

/// Like [`respond_with_checks`], but a blocking query is woken only by changes of one service. Its name is not
/// case-sensitive.
async fn respond_for_service(
    member: &ServerState,
    params: &ConsulParams,
    name: &str,
    view: impl FnOnce(&Catalog, &str) -> Vec<Value>,
) -> Answer {
    let index = |catalog: &Catalog| catalog.health_index(catalog.registered_name(name));
    let catalog = params.options.settle_by(member, vec![Topic::service(name)], index).await?;
    params.check_datacenter(&catalog, &member.datacenter)?;
    Ok(json(member, &params.options, index(&catalog), &view(&catalog, catalog.registered_name(name))))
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

pub(super) async fn datacenters(State(member): Shared, params: ConsulParams) -> Answer {
    respond(&member, &params, &[Table::Nodes], |catalog| {
        let own = own_datacenters(&member, catalog).into_iter().map(str::to_owned);
        own.chain(member.regions.datacenters()).collect::<BTreeSet<_>>()
    })
    .await
}

/// The nodes that match the request, also those without an agent.
pub(super) fn hosts<'a>(catalog: &'a Catalog, params: &'a ConsulParams) -> impl Iterator<Item = Host<'a>> + 'a {
    let external = catalog.external_nodes().map(|node| Host::ExternalNode(node));
    catalog.named_nodes().map(|node| Host::Node(node)).chain(external).filter(|host| params.matches_host(host))
}

pub(super) async fn nodes(State(member): Shared, params: ConsulParams) -> Answer {
    respond(&member, &params, &[Table::Nodes], |catalog| {
        let mut hosts: Vec<Host<'_>> = hosts(catalog, &params).collect();
        params.sort_by_distance(catalog, &mut hosts, |host| *host);
        hosts.iter().map(Host::to_node).collect::<Vec<_>>()
    })
    .await
}

/// Lists service names, each with the tags of all its instances.
pub(super) async fn services(State(member): Shared, params: ConsulParams) -> Answer {
    // Otherwise only node names and datacenters matter, which the instances contain.
    let tables = if params.depends_on_nodes() { &TABLES[..] } else { &[Table::Services] };
    let catalog = params.options.settle(&member, tables).await?;
    params.check_datacenter(&catalog, &member.datacenter)?;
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
    write(&member, &params.options, newest(&catalog, tables), &services)
}

pub(super) async fn service(State(member): Shared, Path(name): Path<String>, params: ConsulParams) -> Answer {
    respond_for_service(&member, &params, &name, |catalog, name| {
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

fn by_id(registrations: &[Registration<'_>]) -> BTreeMap<String, Value> {
    registrations.iter().map(|registration| (registration.id(), registration.to_service())).collect()
}

/// Returns one node with its services; `null` for an unknown node, as in Consul.
pub(super) async fn node(State(member): Shared, Path(name): Path<String>, params: ConsulParams) -> Answer {
    respond(&member, &params, &TABLES, |catalog| {
        let host = find_host(catalog, &params, &name)?;
        Some(json_value!({ "Node": host.to_node(), "Services": by_id(&registrations_of(catalog, &params, &host)) }))
    })
    .await
}

pub(super) async fn node_services(State(member): Shared, Path(name): Path<String>, params: ConsulParams) -> Answer {
    respond(&member, &params, &TABLES, |catalog| {
        let host = find_host(catalog, &params, &name)?;
        let services: Vec<Value> =
            registrations_of(catalog, &params, &host).iter().map(Registration::to_service).collect();
        Some(json_value!({ "Node": host.to_node(), "Services": services }))
    })
    .await
}

pub(super) async fn health_of_service(State(member): Shared, Path(name): Path<String>, params: ConsulParams) -> Answer {
    let only_passing = params.options.is_set("passing");
    respond_for_service(&member, &params, &name, |catalog, name| {
        let entry = |registration: Registration<'_>| {
            let checks = all_checks(catalog, &registration);
            let passes = !only_passing || checks.iter().all(|check| check.health == Health::Passing);
            passes.then(|| service_entry(&registration, &checks))
        };
        registrations(catalog, &params, name).filter_map(entry).collect()
    })
    .await
}

/// The checks of an instance and of its whole node.
fn all_checks<'a>(catalog: &'a Catalog, registration: &Registration<'a>) -> Vec<Check<'a>> {
    Check::of_host(catalog, registration.host).into_iter().chain(registration.checks()).collect()
}

fn service_entry(registration: &Registration<'_>, checks: &[Check<'_>]) -> Value {
    json_value!({
        "Node": registration.host.to_node(),
        "Service": registration.to_service(),
        "Checks": checks.iter().map(Check::to_health_check).collect::<Vec<_>>(),
    })
}

/// An instance as `/v1/health/service` shows it.
pub(super) fn service_entry_with_checks(catalog: &Catalog, registration: &Registration<'_>) -> Value {
    service_entry(registration, &all_checks(catalog, registration))
}

pub(super) async fn checks_of_service(State(member): Shared, Path(name): Path<String>, params: ConsulParams) -> Answer {
    respond_for_service(&member, &params, &name, |catalog, name| {
        let registrations: Vec<_> = registrations(catalog, &params, name).collect();
        registrations.iter().flat_map(Registration::checks).map(|check| check.to_health_check()).collect()
    })
    .await
}

/// The checks that decide the health of a service's instances: their own and those of their nodes. The service is named
/// as in Nomad's API.
pub(super) async fn effective_checks(State(member): Shared, Path(name): Path<Name>, params: ConsulParams) -> Answer {
    let key = params.options.key(&name);
    respond_for_service(&member, &params, &key, |catalog, name| {
        let checks = registrations(catalog, &params, name).flat_map(|registration| all_checks(catalog, &registration));
        // Instances on the same node share its checks.
        let by_id: BTreeMap<_, _> =
            checks.map(|check| ((check.node.clone(), check.id.clone()), check.to_health_check())).collect();
        by_id.into_values().collect()
    })
    .await
}

/// Checks of the node itself and of everything that runs on it.
fn checks_of(
    catalog: &Catalog,
    params: &ConsulParams,
    host: &Host<'_>,
    is_wanted: impl Fn(&Check<'_>) -> bool,
) -> Vec<Value> {
    let registrations = registrations_of(catalog, params, host);
    let checks = Check::of_host(catalog, *host).into_iter().chain(registrations.iter().flat_map(Registration::checks));
    checks.filter(|check| is_wanted(check)).map(|check| check.to_health_check()).collect()
}

pub(super) async fn checks_of_node(State(member): Shared, Path(name): Path<String>, params: ConsulParams) -> Answer {
    respond_with_checks(&member, &params, |catalog| {
        find_host(catalog, &params, &name).map(|host| checks_of(catalog, &params, &host, |_| true)).unwrap_or_default()
    })
    .await
}

pub(super) async fn checks_in_state(State(member): Shared, Path(state): Path<String>, params: ConsulParams) -> Answer {
    if !["any", "passing", "warning", "critical"].contains(&state.as_str()) {
        let message = format!("state `{state}` is not known; there are any, passing, warning and critical");
        return Err(HttpError::bad_request(message));
    }
    respond_with_checks(&member, &params, |catalog| {
        let is_wanted = |check: &Check<'_>| state == "any" || check.health.as_str() == state;
        hosts(catalog, &params).flat_map(|host| checks_of(catalog, &params, &host, is_wanted)).collect::<Vec<_>>()
    })
    .await
}

/// Lists the nodes. Consul lists the members of its gossip pool here, which does not exist in this
/// cluster.
pub(super) async fn members(State(member): Shared, params: ConsulParams) -> Answer {
    if params.options.is_set("wan") {
        return servers(&member, &params).await;
    }
    respond(&member, &params, &[Table::Nodes], |catalog| {
        let wanted = catalog.named_nodes().filter(|node| params.matches_host(&Host::Node(node)));
        wanted.map(|node| node_member(node)).collect::<Vec<_>>()
    })
    .await
}

/// Lists the servers: Consul's pool of members in all datacenters has nobody else.
async fn servers(member: &ServerState, params: &ConsulParams) -> Answer {
    let servers = known_servers(member).await;
    let catalog = member.snapshot();
    params.check_datacenter(&catalog, &member.datacenter)?;
    let may_see = |name: &str| params.options.may(Ask::Thing { kind: Kind::Node, name, verb: Verb::Read });
    let visible = servers.into_iter().filter(|server| may_see(&server.name));
    let rows: Vec<Value> = visible.map(|server| wan_member(server, &member.datacenter)).collect();
    Ok(json(member, &params.options, newest(&catalog, &[Table::Servers]), &rows))
}

/// As in Consul, the name ends with the datacenter.
fn wan_member(server: AgentMember, datacenter: &str) -> Value {
    let AgentMember { name, addr, port, mut tags, status, .. } = server;
    tags.insert("role".to_owned(), "consul".to_owned());
    consul_member(&format!("{name}.{datacenter}"), &addr, port, &json_value!(tags), status == "alive")
}

fn node_member(node: &Node) -> Value {
    let tags = json_value!({ "dc": node.datacenter, "id": node.id.to_string(), "role": "node", "build": node.version });
    consul_member(&node.name, &node.address.to_string(), 0, &tags, node.status.is_reachable())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_has_all_fields_that_clients_require() {
        let member = node_member(&crate::state::fixtures::node(1));
        assert_eq!((member["Name"].as_str(), member["Status"].as_u64()), (Some("n1"), Some(1)));
        for field in ["ProtocolMin", "ProtocolMax", "ProtocolCur", "DelegateMin", "DelegateMax", "DelegateCur"] {
            assert!(member[field].is_u64(), "{field}");
        }
    }

    #[test]
    fn servers_are_wan_members() {
        let server = AgentMember { name: "s1".to_owned(), status: "failed".to_owned(), ..AgentMember::default() };
        let member = wan_member(server, "dc1");
        assert_eq!((member["Name"].as_str(), member["Tags"]["role"].as_str()), (Some("s1.dc1"), Some("consul")));
        assert_eq!(member["Status"], 4);
    }
}
