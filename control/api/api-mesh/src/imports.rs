//! The services that other regions export to this one.

use acl::{Permission, Verb};
use api_core::request::AppState;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, blocking_query};
use axum::extract::State;
use cluster_state::Table;
use model::federation::{Import, InstanceGroup};
use model::namespace;
use serde::Serialize;
use std::collections::BTreeSet;
use std::net::IpAddr;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ImportView {
    region: String,
    service: String,
    namespace: String,
    address: Option<IpAddr>,
    ports: BTreeSet<u16>,
    healthy: u64,
    instances: u64,
    datacenters: BTreeSet<String>,
    reachable: bool,
}

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    let may_read =
        |name: &str| options.may(Permission::Service { namespace: namespace::split(name).0, name, verb: Verb::Read });
    blocking_query(&state, &options, &[Table::Services], |catalog| {
        let all = catalog.regions().imports();
        let is_reachable = |region: &str| all.regions.get(region).is_some_and(|record| record.is_reachable);
        let visible = all.imports.values().filter(|import| may_read(&import.service));
        Ok(visible.map(|import| to_view(import, is_reachable(&import.region))).collect::<Vec<_>>())
    })
    .await
}

fn to_view(import: &Import, reachable: bool) -> ImportView {
    let (namespace, service) = namespace::split(&import.service);
    let count = |group: &InstanceGroup| u64::from(group.count);
    ImportView {
        region: import.region.clone(),
        service: service.to_owned(),
        namespace: namespace.to_owned(),
        address: import.vip(),
        ports: import.groups.iter().map(|group| group.port).collect(),
        healthy: import.groups.iter().filter(|group| group.is_active()).map(count).sum(),
        instances: import.groups.iter().map(count).sum(),
        datacenters: import.groups.iter().map(|group| group.datacenter.clone()).collect(),
        reachable,
    }
}
