//! Joining and leaving through Consul's API, and what a node answers about its cluster before it has one.

use super::PREFIX;
use super::agent_info::own_member;
use crate::params::{HttpResult, QueryParams};
use crate::status::{RPC_PORT, check_server, with_port};
use crate::{ApiState, json_body};
use agent_core::config::JoinRequest;
use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use http_util::HttpError;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// The servers ask for no token here, so requests of clients must never get there.
const LEAVE_PATH: &str = "/v1/internal/agent/leave";
/// Consul's default port for joining, at which servers under its name accept RPCs too.
const SERF_PORT: u16 = 8301;
/// How long a join waits for the node to appear in the catalog. It goes on afterwards.
const REGISTRATION_WAIT: Duration = Duration::from_secs(3);
/// A process has five seconds to exit, and its server may have to leave, too.
const DEREGISTRATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Makes this node, and its server if it has one, join the cluster of the server at the address.
pub(crate) async fn join(State(agent): State<ApiState>, Path(host): Path<String>, params: QueryParams) -> HttpResult {
    if params.get("wan").is_some() {
        return Err(HttpError::not_implemented(
            "joining over the WAN is not supported; `meshctl region invite` links clusters",
        ));
    }
    let default_port = if agent.config().compatibility_mode { SERF_PORT } else { RPC_PORT };
    let address = with_port(&host, default_port).map_err(HttpError::internal)?;
    if let Some(server) = &agent.config().local_server {
        let failed = |reason| HttpError::internal(format!("Failed to join {host}: {reason}"));
        join_as_server(server, address).await.map_err(failed)?;
    } else {
        check_server(&agent, &address).await.map_err(HttpError::internal)?;
        agent.add_servers(vec![address]);
        let _ = timeout(REGISTRATION_WAIT, agent.registered()).await;
    }
    Ok(().into_response())
}

async fn join_as_server(server: &mpsc::Sender<JoinRequest>, address: String) -> Result<(), String> {
    let (reply, outcome) = oneshot::channel();
    // If the request is not taken, `reply` is dropped.
    let _ = server.send(JoinRequest { address, reply }).await;
    outcome.await.map_err(|_| "this node's server is not running; try again".to_owned())?
}

/// Removes this node from the catalog if it runs no tasks, and ends the process.
pub(crate) async fn leave(State(agent): State<ApiState>) -> StatusCode {
    deregister(&agent).await;
    agent.finish_leave();
    StatusCode::OK
}

/// Removes this node and its services from the catalog, unless it runs tasks. Its certificate authorizes that.
pub async fn deregister(agent: &ApiState) {
    if agent.config().mode.runs_tasks() || !agent.servers.has_session() {
        return;
    }
    let request = async {
        let request = Request::put(format!("{PREFIX}{LEAVE_PATH}")).body(Body::empty()).ok()?;
        Some(http_util::forward(agent.servers.open_http_stream().await.ok()?, request).await.ok()?.status())
    };
    if timeout(DEREGISTRATION_TIMEOUT, request).await != Ok(Some(StatusCode::OK)) {
        tracing::warn!("failed to deregister this node; it will be listed as failed");
    }
}

/// The answer to a request that is not to be forwarded, such as those that Consul answers before it has a cluster.
pub(super) fn answer_without_cluster(agent: &ApiState, path: &str) -> Option<Response> {
    let is_server = agent.config().local_server.is_some();
    match path {
        LEAVE_PATH => Some(HttpError::not_found("no such route; use /v1/agent/leave").into_response()),
        "/v1/agent/members" | "/v1/status/leader" | "/v1/status/peers" if agent.servers.is_enrolled() => None,
        // As Consul hides what the caller may not read, and no token can be checked yet.
        "/v1/agent/members" if agent.config().acl.protects_consul_api() => Some(json_body(StatusCode::OK, &[(); 0])),
        "/v1/agent/members" => Some(json_body(StatusCode::OK, &[own_member(agent)])),
        "/v1/status/leader" if is_server => Some(json_body(StatusCode::OK, &"")),
        "/v1/status/peers" if is_server => Some(json_body(StatusCode::OK, &[(); 0])),
        _ => None,
    }
}
