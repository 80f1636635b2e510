//! The agent's log, machine and profiles in Nomad's API. Requests that name a server are forwarded.

use super::params::{HttpResult, QueryParams, json};
use super::{ApiState, forward_to_servers};
use axum::extract::{Path, Request, State};
use http_util::HttpError;

pub(super) async fn monitor(State(agent): State<ApiState>, params: QueryParams, request: Request) -> HttpResult {
    if is_for_server(&params) {
        return forward_to_servers(State(agent), request).await;
    }
    http_util::monitor::nomad(request.uri(), agent.config().compatibility_mode)
}

pub(super) async fn host(State(agent): State<ApiState>, params: QueryParams, request: Request) -> HttpResult {
    if is_for_server(&params) {
        return forward_to_servers(State(agent), request).await;
    }
    let host_data = tokio::task::spawn_blocking(http_util::host::describe).await;
    let host_data = host_data.map_err(|error| HttpError::internal(error.to_string()))?;
    json(&serde_json::json!({ "AgentID": agent.description.node().id.to_string(), "HostData": host_data }))
}

pub(super) async fn profile(
    State(agent): State<ApiState>,
    Path(name): Path<String>,
    params: QueryParams,
    request: Request,
) -> HttpResult {
    if is_for_server(&params) {
        return forward_to_servers(State(agent), request).await;
    }
    http_util::profile::profile(&name, params.get("seconds"), params.get("debug")).await
}

/// A request that a server has forwarded names this node, and is never sent back.
fn is_for_server(params: &QueryParams) -> bool {
    let is_given = |name| params.get(name).is_some_and(|id| !id.is_empty());
    is_given("server_id") && !is_given("node_id")
}
