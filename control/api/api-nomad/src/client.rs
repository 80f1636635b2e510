//! Nomad's `/v1/client/` routes, which only a node's agent can serve. Any server forwards them through the node's
//! tunnel.

use crate::allocations::find_client_alloc;
use crate::errors::if_not_found;
use acl::{Capability, Permission};
use api_core::lookup::find_node;
use api_core::node_client::{forward_to_node, read_report};
use api_core::request::params::QueryOptions;
use api_core::request::{AppState, body};
use api_core::response::{ApiResult, HttpError};
use axum::extract::{Path, Request, State};
use axum::http::{Method, header};
use axum::response::IntoResponse;
use catalog::Catalog;
use model::{NodeId, namespace};
use serde_json::Value;
use server::ServerState;
use server::auth::acl::Caller;
use std::sync::Arc;

/// Requests about an allocation: restart, signal, statistics and exec.
pub(crate) async fn allocation(
    State(state): AppState,
    Path((id, _)): Path<(String, String)>,
    options: QueryOptions,
    request: Request,
) -> ApiResult {
    let (node_id, id) = locate_alloc(&state, &options, &id).await?;
    let path = replace_segment(request.uri().path(), 4, &id);
    forward_to_node(&state, node_id, &path, request).await
}

/// Files and logs of an allocation.
pub(crate) async fn files(
    State(state): AppState,
    Path((_, id)): Path<(String, String)>,
    options: QueryOptions,
    request: Request,
) -> ApiResult {
    let (node_id, id) = locate_alloc(&state, &options, &id).await?;
    let path = replace_segment(request.uri().path(), 5, &id);
    forward_to_node(&state, node_id, &path, request).await
}

/// Requests about a node as a whole, which is specified by `node_id`.
pub(crate) async fn node(State(state): AppState, options: QueryOptions, request: Request) -> ApiResult {
    let (requested, request) = match options.get("node_id") {
        Some(requested) => (Some(requested.to_owned()), request),
        None => node_id_in_body(&state, request).await?,
    };
    let catalog = options.wait_for_tables(&state, &[]).await?;
    let node_id = match requested {
        Some(id) => find_node(&catalog, &id).map_err(|error| if_not_found(&format!("Unknown node {id}"), error))?.id,
        None => only_node(&catalog)?,
    };
    let path = request.uri().path().to_owned();
    forward_to_node(&state, node_id, &path, request).await
}

/// A node's routes, without the allocations, checks and options of namespaces that the caller may not read.
pub(crate) async fn routes(State(state): AppState, options: QueryOptions, mut request: Request) -> ApiResult {
    let caller = Arc::clone(&options.caller);
    // The report is parsed and edited here, so the agent must not compress it.
    request.headers_mut().remove(header::ACCEPT_ENCODING);
    let is_head = request.method() == Method::HEAD;
    let response = node(State(state), options, request).await?;
    if is_head || !response.status().is_success() {
        return Ok(response);
    }

    let mut report = read_report(response).await?;
    hide_alloc_ids(&mut report, &caller);
    Ok(axum::Json(report).into_response())
}

fn hide_alloc_ids(report: &mut Value, caller: &Caller) {
    for service in items(report, "services") {
        let (namespace, _) = namespace::split(service["name"].as_str().unwrap_or_default());
        if caller.may(Permission::Namespace { namespace, capability: Capability::ReadJob }) {
            continue;
        }
        for backend in items(service, "backends").filter_map(Value::as_object_mut) {
            if let Some(id) = backend.get_mut("alloc_id") {
                *id = "".into();
            }
            backend.remove("reason");
        }
        for route in items(service, "http").filter_map(Value::as_object_mut) {
            route.remove("options");
        }
    }
}

fn items<'a>(object: &'a mut Value, field: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    object.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten()
}

/// The default node, if there is only one.
fn only_node(catalog: &Catalog) -> Result<NodeId, HttpError> {
    let mut nodes = catalog.nodes().iter().filter(|node| node.runs_tasks());
    match (nodes.next(), nodes.next()) {
        (Some(only), None) => Ok(only.id),
        _ => Err(HttpError::bad_request("node_id is required; `/v1/nodes` lists the nodes")),
    }
}

/// The node named in the request's body, where Nomad's clients put it.
async fn node_id_in_body(state: &ServerState, request: Request) -> Result<(Option<String>, Request), HttpError> {
    let (head, body) = request.into_parts();
    let body = body::read(body, state.request_bytes_max()).await?;
    // A body that is missing or not JSON names no node. It is passed on to the agent as it is.
    let value: Value = serde_json::from_slice(&body).unwrap_or_default();
    let node_id = value["NodeID"].as_str().filter(|id| !id.is_empty()).map(str::to_owned);
    Ok((node_id, Request::from_parts(head, body.into())))
}

/// The node and the full id of an allocation.
async fn locate_alloc(state: &ServerState, options: &QueryOptions, id: &str) -> Result<(NodeId, String), HttpError> {
    let catalog = options.wait_for_tables(state, &[]).await?;
    let alloc = find_client_alloc(&catalog, id)?;
    Ok((alloc.node_id, alloc.id.to_string()))
}

/// Replaces the id prefix in a path by the full id. Everything else stays escaped as it was.
fn replace_segment(path: &str, at: usize, id: &str) -> String {
    let parts: Vec<&str> =
        path.split('/').enumerate().map(|(index, part)| if index == at { id } else { part }).collect();
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_id_segment_is_replaced() {
        assert_eq!(
            replace_segment("/v1/client/allocation/ab/check/a%20b/c", 4, "abcd"),
            "/v1/client/allocation/abcd/check/a%20b/c"
        );
        assert_eq!(replace_segment("/v1/client/fs/ls/ab", 5, "abcd"), "/v1/client/fs/ls/abcd");
    }

    #[test]
    fn routes_show_allocation_ids_only_to_readers_of_the_namespace() {
        let report = |id| serde_json::json!({ "services": [{ "name": "web@prod", "backends": [{ "alloc_id": id }] }] });
        let unrestricted = Caller::unrestricted();
        for (caller, id) in [(&unrestricted, "a1"), (&Caller::anonymous(), "")] {
            let mut filtered = report("a1");
            hide_alloc_ids(&mut filtered, caller);
            assert_eq!(filtered, report(id));
        }
    }
}
