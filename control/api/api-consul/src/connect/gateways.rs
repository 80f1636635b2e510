//! The services behind gateways, and the gateways in front of a service.

use crate::discovery::{of_service, selected, service_entries};
use crate::params::ConsulParams;
use acl::{Permission, Verb};
use api_core::config_entries;
use api_core::request::AppState;
use api_core::request::params::max_index;
use api_core::response::{ApiResult, json_response};
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::Table;
use consul_api::{GatewayService, ServiceName};
use mesh_config::ConfigEntries;
use model::service::connect::ANY;
use model::{GatewayKind, namespace};
use server::state::watch::Topic;
use std::collections::BTreeSet;

const TABLES: [Table; 3] = [Table::Cluster, Table::Services, Table::Nodes];

pub(crate) async fn services(State(state): AppState, Path(gateway): Path<String>, params: ConsulParams) -> ApiResult {
    let options = &params.options;
    let read = |name| Permission::Service { namespace: namespace::split(name).0, name, verb: Verb::Read };
    options.require(read(&gateway))?;
    let catalog = options.wait_for_tables(&state, &TABLES).await?;
    let all = services_of(&catalog, &config_entries::load(&catalog), &gateway);
    let readable: Vec<&GatewayService> = all.iter().filter(|row| options.may(read(&row.service.name))).collect();
    Ok(json_response(&state, options, max_index(&catalog, &TABLES), &readable))
}

/// The instances of the ingress gateways that lead to a service.
pub(crate) async fn ingress_health(
    State(state): AppState,
    Path(name): Path<String>,
    params: ConsulParams,
) -> ApiResult {
    let index = |catalog: &Catalog| max_index(catalog, &TABLES).max(catalog.services().checks_index());
    let topics = TABLES.map(Topic::Table).into_iter().chain([Topic::Checks]).collect();
    let catalog = params.options.wait_for_index(&state, topics, &index).await?;
    params.check_datacenter(&catalog, state.datacenter())?;

    // A caller that may not read the service gets an empty list. Only the rows of ingress listeners have a port.
    let entries = config_entries::load(&catalog);
    let is_readable =
        params.options.may(Permission::Service { namespace: namespace::split(&name).0, name: &name, verb: Verb::Read });
    let mut instances = Vec::new();
    if is_readable {
        for (gateway, _) in entries.ingress_gateways() {
            let services = services_of(&catalog, &entries, gateway);
            if services.iter().any(|row| row.port.is_some() && row.service.name == name) {
                instances.extend(of_service(&catalog, gateway, state.datacenter()));
            }
        }
    }

    let rows = service_entries(&params, &selected(&catalog, &params, instances.into_iter()));
    Ok(json_response(&state, &params.options, index(&catalog), &rows))
}

fn services_of(catalog: &Catalog, entries: &ConfigEntries, gateway: &str) -> Vec<GatewayService> {
    // An ingress gateway has rows for each listener. A wildcard there covers only services that speak HTTP.
    let mut all = Vec::new();
    for listener in entries.ingress_gateway(gateway).into_iter().flat_map(|entry| &entry.listeners) {
        for service in &listener.services {
            for mut row in expand(catalog, gateway, GatewayKind::Ingress, &service.service) {
                if row.from_wildcard && !entries.protocol(&row.service.name).is_http() {
                    continue;
                }
                row.port = Some(listener.port);
                row.protocol = Some(listener.protocol.as_str().to_owned());
                row.hosts = service.hosts.clone();
                all.push(row);
            }
        }
    }

    // A terminating gateway has one row for each service: a link by name takes precedence over a wildcard.
    let Some(entry) = entries.terminating_gateway(gateway) else { return all };
    for linked in &entry.services {
        for mut row in expand(catalog, gateway, GatewayKind::Terminating, &linked.service) {
            if entry.link(&row.service.name) != Some(linked) {
                continue;
            }
            row.ca_file = linked.ca_file.clone();
            row.cert_file = linked.cert_file.clone();
            row.key_file = linked.key_file.clone();
            row.sni = linked.sni.clone();
            all.push(row);
        }
    }
    all
}

/// The rows for a service as a gateway's entry names it. A wildcard yields a row for each service with instances in its
/// namespace, except for the gateway itself.
fn expand(catalog: &Catalog, gateway: &str, kind: GatewayKind, written: &str) -> Vec<GatewayService> {
    let (of_namespace, name) = namespace::split(written);
    let keys: BTreeSet<&str> = if name == ANY {
        let all = catalog.services().instances().map(|instance| instance.service.as_str());
        all.filter(|key| namespace::split(key).0 == of_namespace && *key != gateway).collect()
    } else {
        [written].into()
    };
    let rows = keys.into_iter().map(|key| GatewayService {
        gateway: ServiceName { name: gateway.to_owned() },
        service: ServiceName { name: key.to_owned() },
        gateway_kind: kind.consul_kind().to_owned(),
        from_wildcard: name == ANY,
        ..GatewayService::default()
    });
    rows.collect()
}
