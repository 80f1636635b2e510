//! `/v1/catalog` and `/v1/health`: services, nodes and their health.

use super::asked::Asked;
use super::view::{Check, Host, Registration, host_of};
use crate::http::answer::{Answer, HttpError, json, newest, write};
use crate::http::identifiers::Name;
use crate::http::operator::known_servers;
use crate::http::services::is_registered;
use crate::member::Member;
use crate::regions::own_datacenters;
use crate::waits::Topic;
use access::{Ask, Kind, Verb};
use api::consul_member;
use axum::extract::{Path, State};
use catalog::Catalog;
use model::{AllocId, Health, Index, Instance, Node, NodeId, Table};
use serde::Serialize;
use serde_json::{Value, json as json_value};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use wire::nomad::AgentMember;

type Shared = State<Arc<Member>>;

/// Tables that determine the instances and the state of their nodes.
const TABLES: [Table; 2] = [Table::Services, Table::Nodes];

async fn show<T: Serialize>(
    member: &Member,
    asked: &Asked,
    tables: &[Table],
    view: impl FnOnce(&Catalog) -> T,
) -> Answer {
    let catalog = asked.options.settle(member, tables).await?;
    asked.check_datacenter(&catalog, &member.datacenter)?;
    Ok(json(member, &asked.options, newest(&catalog, tables), &view(&catalog)))
}

/// Like [`show`], for responses that contain the state of checks.
pub(super) async fn show_checks(member: &Member, asked: &Asked, view: impl FnOnce(&Catalog) -> Vec<Value>) -> Answer {
    let (catalog, index) = settle_checks(member, asked).await?;
    Ok(json(member, &asked.options, index, &view(&catalog)))
}

/// The catalog and its index for responses that contain the state of checks.
pub(super) async fn settle_checks(member: &Member, asked: &Asked) -> Result<(Catalog, Index), HttpError> {
    let index = |catalog: &Catalog| newest(catalog, &TABLES).max(catalog.checks_index());
    let topics = TABLES.map(Topic::Table).into_iter().chain([Topic::Checks]).collect();
    let catalog = asked.options.settle_by(member, topics, index).await?;
    asked.check_datacenter(&catalog, &member.datacenter)?;
    let index = index(&catalog);
    Ok((catalog, index))
}

/// Like [`show_checks`], but a blocking query is woken only by changes of one service. Its name is not
/// case-sensitive.
async fn show_service(
    member: &Member,
    asked: &Asked,
    name: &str,
    view: impl FnOnce(&Catalog, &str) -> Vec<Value>,
) -> Answer {
    let index = |catalog: &Catalog| catalog.health_index(catalog.registered_name(name));
    let catalog = asked.options.settle_by(member, vec![Topic::service(name)], index).await?;
    asked.check_datacenter(&catalog, &member.datacenter)?;
    Ok(json(member, &asked.options, index(&catalog), &view(&catalog, catalog.registered_name(name))))
}

fn registrations<'a>(
    catalog: &'a Catalog,
    asked: &'a Asked,
    name: &'a str,
) -> impl Iterator<Item = Registration<'a>> + 'a {
    let instances =
        catalog.instances_of_service(name).filter(|instance| is_registered(instance) && asked.sees(instance));
    let all = instances.map(|instance| Registration::of(catalog, instance));
    let wanted = |registration: &Registration<'_>| {
        asked.wants(&registration.host) && asked.has_tags(&registration.instance.tags)
    };
    let mut wanted: Vec<_> = all.filter(wanted).collect();
    asked.put_in_order(catalog, &mut wanted, |registration| registration.host);
    wanted.into_iter()
}

pub(super) async fn datacenters(State(member): Shared, asked: Asked) -> Answer {
    show(&member, &asked, &[Table::Nodes], |catalog| {
        let own = own_datacenters(&member, catalog).into_iter().map(str::to_owned);
        own.chain(member.regions.datacenters()).collect::<BTreeSet<_>>()
    })
    .await
}

/// The nodes that match the request, also those without an agent.
pub(super) fn hosts<'a>(catalog: &'a Catalog, asked: &'a Asked) -> impl Iterator<Item = Host<'a>> + 'a {
    let listed = catalog.outside_nodes().map(|node| Host::Listed(node));
    catalog.named_nodes().map(|node| Host::Node(node)).chain(listed).filter(|host| asked.wants(host))
}

pub(super) async fn nodes(State(member): Shared, asked: Asked) -> Answer {
    show(&member, &asked, &[Table::Nodes], |catalog| {
        let mut hosts: Vec<Host<'_>> = hosts(catalog, &asked).collect();
        asked.put_in_order(catalog, &mut hosts, |host| *host);
        hosts.iter().map(Host::shown).collect::<Vec<_>>()
    })
    .await
}

/// Lists service names, each with the tags of all its instances.
pub(super) async fn services(State(member): Shared, asked: Asked) -> Answer {
    // Otherwise only node names and datacenters matter, which the instances contain.
    let tables = if asked.looks_at_nodes() { &TABLES[..] } else { &[Table::Services] };
    let catalog = asked.options.settle(&member, tables).await?;
    asked.check_datacenter(&catalog, &member.datacenter)?;
    let mut services: BTreeMap<&str, BTreeSet<&String>> = BTreeMap::new();
    let wanted = |instance: &&Instance| {
        is_registered(instance) && asked.sees(instance) && asked.wants(&host_of(&catalog, instance))
    };
    for instance in catalog.instances().filter(wanted) {
        if asked.admits(&catalog, instance)? {
            services.entry(&instance.service).or_default().extend(&instance.tags);
        }
    }
    write(&member, &asked.options, newest(&catalog, tables), &services)
}

pub(super) async fn service(State(member): Shared, Path(name): Path<String>, asked: Asked) -> Answer {
    show_service(&member, &asked, &name, |catalog, name| {
        registrations(catalog, &asked, name).map(|registration| registration.flat()).collect()
    })
    .await
}

/// Finds a node by name or, as in Consul since 1.0, by id, if the caller may see it.
pub(super) fn find_host<'a>(catalog: &'a Catalog, asked: &Asked, wanted: &str) -> Option<Host<'a>> {
    let node = catalog.node_named(wanted).or_else(|| catalog.node(NodeId(wanted.parse().ok()?)));
    let listed = || catalog.outside_node(wanted).map(|node| Host::Listed(node));
    node.map(|node| Host::Node(node)).or_else(listed).filter(|host| asked.wants(host))
}

pub(super) fn registrations_of<'a>(catalog: &'a Catalog, asked: &Asked, host: &Host<'a>) -> Vec<Registration<'a>> {
    let ids: Vec<AllocId> = match host {
        Host::Node(node) => {
            let of_allocs = catalog.allocs_of_node(node.id).map(|alloc| alloc.id);
            of_allocs.chain(catalog.node_services(node.id).map(|service| service.instance_id())).collect()
        }
        Host::Listed(node) => catalog.listed_on(&node.name).collect(),
        Host::Outside(_) => return Vec::new(),
    };
    let instances = ids.into_iter().flat_map(|id| catalog.instances_of_alloc(id));
    instances
        .filter(|instance| is_registered(instance) && asked.sees(instance))
        .map(|instance| Registration::of(catalog, instance))
        .collect()
}

fn by_id(registrations: &[Registration<'_>]) -> BTreeMap<String, Value> {
    registrations.iter().map(|registration| (registration.id(), registration.service())).collect()
}

/// Returns one node with its services; `null` for an unknown node, as in Consul.
pub(super) async fn node(State(member): Shared, Path(name): Path<String>, asked: Asked) -> Answer {
    show(&member, &asked, &TABLES, |catalog| {
        let host = find_host(catalog, &asked, &name)?;
        Some(json_value!({ "Node": host.shown(), "Services": by_id(&registrations_of(catalog, &asked, &host)) }))
    })
    .await
}

pub(super) async fn node_services(State(member): Shared, Path(name): Path<String>, asked: Asked) -> Answer {
    show(&member, &asked, &TABLES, |catalog| {
        let host = find_host(catalog, &asked, &name)?;
        let services: Vec<Value> = registrations_of(catalog, &asked, &host).iter().map(Registration::service).collect();
        Some(json_value!({ "Node": host.shown(), "Services": services }))
    })
    .await
}

pub(super) async fn health_of_service(State(member): Shared, Path(name): Path<String>, asked: Asked) -> Answer {
    let only_passing = asked.options.is_set("passing");
    show_service(&member, &asked, &name, |catalog, name| {
        let entry = |registration: Registration<'_>| {
            let checks = all_checks(catalog, &registration);
            let passes = !only_passing || checks.iter().all(|check| check.health == Health::Passing);
            passes.then(|| entry_of(&registration, &checks))
        };
        registrations(catalog, &asked, name).filter_map(entry).collect()
    })
    .await
}

/// The checks of an instance and of its whole node.
fn all_checks<'a>(catalog: &'a Catalog, registration: &Registration<'a>) -> Vec<Check<'a>> {
    Check::of_host(catalog, registration.host).into_iter().chain(registration.checks()).collect()
}

fn entry_of(registration: &Registration<'_>, checks: &[Check<'_>]) -> Value {
    json_value!({
        "Node": registration.host.shown(),
        "Service": registration.service(),
        "Checks": checks.iter().map(Check::shown).collect::<Vec<_>>(),
    })
}

/// An instance as `/v1/health/service` shows it.
pub(super) fn with_checks(catalog: &Catalog, registration: &Registration<'_>) -> Value {
    entry_of(registration, &all_checks(catalog, registration))
}

pub(super) async fn checks_of_service(State(member): Shared, Path(name): Path<String>, asked: Asked) -> Answer {
    show_service(&member, &asked, &name, |catalog, name| {
        let registrations: Vec<_> = registrations(catalog, &asked, name).collect();
        registrations.iter().flat_map(Registration::checks).map(|check| check.shown()).collect()
    })
    .await
}

/// The checks that decide the health of a service's instances: their own and those of their nodes. The service is named
/// as in Nomad's API.
pub(super) async fn deciding_checks(State(member): Shared, Path(name): Path<Name>, asked: Asked) -> Answer {
    let key = asked.options.key(&name);
    show_service(&member, &asked, &key, |catalog, name| {
        let checks = registrations(catalog, &asked, name).flat_map(|registration| all_checks(catalog, &registration));
        // Instances on the same node share its checks.
        let by_id: BTreeMap<_, _> =
            checks.map(|check| ((check.node.clone(), check.id.clone()), check.shown())).collect();
        by_id.into_values().collect()
    })
    .await
}

/// Checks of the node itself and of everything that runs on it.
fn checks_of(catalog: &Catalog, asked: &Asked, host: &Host<'_>, is_wanted: impl Fn(&Check<'_>) -> bool) -> Vec<Value> {
    let registrations = registrations_of(catalog, asked, host);
    let checks = Check::of_host(catalog, *host).into_iter().chain(registrations.iter().flat_map(Registration::checks));
    checks.filter(|check| is_wanted(check)).map(|check| check.shown()).collect()
}

pub(super) async fn checks_of_node(State(member): Shared, Path(name): Path<String>, asked: Asked) -> Answer {
    show_checks(&member, &asked, |catalog| {
        find_host(catalog, &asked, &name).map(|host| checks_of(catalog, &asked, &host, |_| true)).unwrap_or_default()
    })
    .await
}

pub(super) async fn checks_in_state(State(member): Shared, Path(state): Path<String>, asked: Asked) -> Answer {
    if !["any", "passing", "warning", "critical"].contains(&state.as_str()) {
        let text = format!("state `{state}` is not known; there are any, passing, warning and critical");
        return Err(HttpError::bad_request(text));
    }
    show_checks(&member, &asked, |catalog| {
        let is_wanted = |check: &Check<'_>| state == "any" || check.health.as_str() == state;
        hosts(catalog, &asked).flat_map(|host| checks_of(catalog, &asked, &host, is_wanted)).collect::<Vec<_>>()
    })
    .await
}

/// Lists the nodes. Consul lists the members of its gossip pool here, which does not exist in this
/// cluster.
pub(super) async fn members(State(member): Shared, asked: Asked) -> Answer {
    if asked.options.is_set("wan") {
        return servers(&member, &asked).await;
    }
    show(&member, &asked, &[Table::Nodes], |catalog| {
        let wanted = catalog.named_nodes().filter(|node| asked.wants(&Host::Node(node)));
        wanted.map(|node| member_of(node)).collect::<Vec<_>>()
    })
    .await
}

/// Lists the servers: Consul's pool of members in all datacenters has nobody else.
async fn servers(member: &Member, asked: &Asked) -> Answer {
    let servers = known_servers(member).await;
    let catalog = member.snapshot();
    asked.check_datacenter(&catalog, &member.datacenter)?;
    let may_see = |name: &str| asked.options.may(Ask::Thing { kind: Kind::Node, name, verb: Verb::Read });
    let seen = servers.into_iter().filter(|server| may_see(&server.name));
    let rows: Vec<Value> = seen.map(|server| member_of_all(server, &member.datacenter)).collect();
    Ok(json(member, &asked.options, newest(&catalog, &[Table::Servers]), &rows))
}

/// As in Consul, the name ends with the datacenter.
fn member_of_all(server: AgentMember, datacenter: &str) -> Value {
    let AgentMember { name, addr, port, mut tags, status, .. } = server;
    tags.insert("role".to_owned(), "consul".to_owned());
    consul_member(&format!("{name}.{datacenter}"), &addr, port, &json_value!(tags), status == "alive")
}

fn member_of(node: &Node) -> Value {
    let tags = json_value!({ "dc": node.datacenter, "id": node.id.to_string(), "role": "node", "build": node.version });
    consul_member(&node.name, &node.address.to_string(), 0, &tags, node.status.is_reachable())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_has_all_fields_that_clients_require() {
        let told = member_of(&crate::fixtures::node(1));
        assert_eq!((told["Name"].as_str(), told["Status"].as_u64()), (Some("n1"), Some(1)));
        for field in ["ProtocolMin", "ProtocolMax", "ProtocolCur", "DelegateMin", "DelegateMax", "DelegateCur"] {
            assert!(told[field].is_u64(), "{field}");
        }
    }

    #[test]
    fn a_server_is_a_member_of_all_datacenters() {
        let server = AgentMember { name: "s1".to_owned(), status: "failed".to_owned(), ..AgentMember::default() };
        let told = member_of_all(server, "dc1");
        assert_eq!((told["Name"].as_str(), told["Tags"]["role"].as_str()), (Some("s1.dc1"), Some("consul")));
        assert_eq!(told["Status"], 4);
    }
}
