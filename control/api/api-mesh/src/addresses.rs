//! Address pools, and who holds their addresses. Only the nodes know the latter, so each request asks them.

use crate::cluster_routes::ask_node;
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::{Command, Table};
use futures::StreamExt;
use http_util::read_body;
use model::{AddressPool, NodeId};
use nomad_api::routes::addresses::{AddressStatus, Pool};
use serde_json::Value;
use server::ServerState;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// For all nodes together.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
const ASKED_AT_ONCE: usize = 128;
const REPLY_BYTES_MAX: usize = 1 << 20;
/// Further nodes with the same problem are counted.
const NAMED_MAX: usize = 3;

/// What each node has said, by its name. `None` if it has not answered.
type Reports = BTreeMap<String, Option<Vec<AddressStatus>>>;

pub(crate) async fn list_pools(State(state): AppState, options: QueryOptions) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[Table::Cluster]).await?;
    let pools: Vec<Pool> = catalog.addresses().pools.values().map(Pool::from).collect();
    Ok(json_response(&state, &options, catalog.table_index(Table::Cluster), &pools))
}

pub(crate) async fn set_pool(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let pool =
        AddressPool::try_from(read_body::<Pool>(&body)?).map_err(|error| HttpError::bad_request(error.to_string()))?;
    let index = state.propose(Command::SetAddressPool(pool)).await?.index;
    Ok(json_response(&state, &options, index, &Value::Null))
}

pub(crate) async fn delete_pool(State(state): AppState, Path(name): Path<String>, options: QueryOptions) -> ApiResult {
    let index = state.propose(Command::DeleteAddressPool { name }).await?.index;
    Ok(json_response(&state, &options, index, &Value::Null))
}

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[]).await?;
    Ok(json_response(&state, &options, catalog.index(), &statuses(&state, &catalog).await))
}

/// The state of each address that is in use, in order.
pub(crate) async fn statuses(state: &ServerState, catalog: &Catalog) -> Vec<AddressStatus> {
    let addresses = catalog.addresses();
    let nodes = catalog.nodes_of_pools();

    // Ask each node once, even if it is in several pools.
    let deadline = Instant::now() + ASK_TIMEOUT;
    let mut questions = Vec::new();
    for (id, name) in nodes.values().flatten().cloned().collect::<BTreeMap<_, _>>() {
        questions.push(async move { (name, timeout_at(deadline, ask(state, id)).await.ok().flatten()) });
    }
    let reports: Reports = futures::stream::iter(questions).buffer_unordered(ASKED_AT_ONCE).collect().await;

    let mut all = Vec::new();
    for address in addresses.in_use() {
        let Some(pool) = addresses.pool_of(address) else { continue };
        let names = nodes.get(&pool.name).into_iter().flatten().map(|(_, name)| name.as_str());
        all.push(merge(catalog, address, pool, &names.collect::<Vec<_>>(), &reports));
    }
    all.sort_by_key(|status| status.address);
    all
}

async fn ask(state: &ServerState, node: NodeId) -> Option<Vec<AddressStatus>> {
    let response = ask_node(state, node, "/v1/client/addresses").await.ok()?;
    serde_json::from_slice(&axum::body::to_bytes(response.into_body(), REPLY_BYTES_MAX).await.ok()?).ok()
}

/// The state of an address according to the `nodes` of its pool.
fn merge(catalog: &Catalog, address: IpAddr, pool: &AddressPool, nodes: &[&str], reports: &Reports) -> AddressStatus {
    let services = catalog.addresses().assigned.get(&address).into_iter().flatten().cloned().collect();
    let mut merged = AddressStatus::new(address, &pool.name, services);

    // Collect the holders, the reason of the latest move, and the nodes that have each problem.
    let mut problems: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut is_known = false;
    for node in nodes {
        let Some(Some(report)) = reports.get(*node) else {
            problems.entry("no answer from the agent").or_default().push(node);
            continue;
        };
        let Some(status) = report.iter().find(|status| status.address == address) else { continue };
        is_known = true;
        merged.holders.extend(status.holders.iter().cloned());
        merged.foreign = merged.foreign.or_else(|| status.foreign.clone());
        // A holder knows the names in its reason best.
        let is_holder = status.holders.iter().any(|holder| holder == node);
        if status.since > merged.since || (status.since == merged.since && is_holder) {
            merged.reason = status.reason.clone();
            merged.since = status.since;
        }
        for problem in &status.problems {
            problems.entry(problem).or_default().push(node);
        }
    }
    merged.holders.sort();
    merged.holders.dedup();

    // Explain an address that no node reports, and list each problem once, with its nodes.
    if nodes.is_empty() {
        merged.problems.push("no running node matches the pool; see `meshctl address pool list`".to_owned());
    } else if !is_known && problems.is_empty() {
        merged.reason = "reserved; its service is not running".to_owned();
    }
    merged.problems.extend(problems.iter().map(|(problem, nodes)| format!("{}: {problem}", named(nodes))));
    merged
}

fn named(nodes: &[&str]) -> String {
    match nodes.split_at_checked(NAMED_MAX) {
        Some((first, more)) if !more.is_empty() => format!("{} and {} more", first.join(", "), more.len()),
        _ => nodes.join(", "),
    }
}
