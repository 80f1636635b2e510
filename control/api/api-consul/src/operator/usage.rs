//! How many nodes, services and instances the region has.

use super::OperatorRequest;
use api_core::request::AppState;
use api_core::response::{ApiResult, blocking_query};
use axum::extract::State;
use cluster_state::Table;
use serde_json::json;
use std::collections::BTreeSet;

/// The kinds of Connect proxies that Consul counts. The service mesh here registers none.
const PROXY_KINDS: [&str; 6] =
    ["api-gateway", "connect-native", "connect-proxy", "ingress-gateway", "mesh-gateway", "terminating-gateway"];

pub(crate) async fn read(State(state): AppState, request: OperatorRequest) -> ApiResult {
    blocking_query(&state, &request.options, &[Table::Nodes, Table::Services], |catalog| {
        let names: BTreeSet<_> = catalog.services().instances().map(|instance| &instance.service).collect();
        let instances = catalog.services().instances().count();
        // The servers are the instances of the service `consul`, which is not billable.
        let servers = if state.compatibility_mode() { catalog.cluster().servers().count() } else { 0 };
        let proxies: serde_json::Map<_, _> = PROXY_KINDS.iter().map(|kind| ((*kind).to_owned(), 0.into())).collect();
        // A node with an agent may also have an external record of the same name.
        let mut nodes: BTreeSet<_> = catalog.nodes().iter_named().map(|node| &node.name).collect();
        nodes.extend(catalog.registrations().external_nodes().map(|node| &node.name));
        let usage = json!({
            "Nodes": nodes.len(),
            "Services": names.len() + usize::from(servers > 0),
            "ServiceInstances": instances + servers,
            "BillableServiceInstances": instances,
            "ConnectServiceInstances": proxies,
        });
        Ok(json!({ "Usage": { &request.datacenter: usage }, "KnownLeader": state.leader().is_some() }))
    })
    .await
}
