//! The agent's HTTP API: what only this node knows. All other requests of Nomad's API are forwarded to
//! a server.

mod authz;
mod client;
pub(crate) mod consul;
mod exec;
mod fs;
pub(crate) mod metrics;
mod params;
mod peer;

pub use authz::Authorizer;
pub(crate) use client::{router as client_router, tunnel_router};
pub(crate) use consul::{prepared_query_router, router as consul};
pub use metrics::with_metrics;

use crate::AgentHandle;
use axum::body::Body;
use axum::extract::{Query, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use futures::TryFutureExt;
use futures::stream;
use http_util::HttpError;
use model::TaskPhase;
use nomad_api::routes::{EventQuestion, FlowQuestion, TraceQuestion};
use serde::Serialize;
use serde_json::json;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

/// First path segment after `/v1/` of all routes that servers answer.
const SERVER_ROUTES: [&str; 40] = [
    "jobs",
    "job",
    "validate",
    "allocations",
    "allocation",
    "client",
    "nodes",
    "node",
    "evaluations",
    "evaluation",
    "deployments",
    "deployment",
    "services",
    "service",
    "event",
    "operator",
    "agent",
    "status",
    "regions",
    "metrics",
    "search",
    "system",
    "namespaces",
    "namespace",
    "vars",
    "var",
    "acl",
    "scaling",
    "volumes",
    "volume",
    "plugins",
    "plugin",
    "mesh",
    "quota",
    "quotas",
    "quota-usages",
    "kv",
    "session",
    "txn",
    "connect",
];

/// Routes that only agents have; `dev` merges them with those of its server.
pub fn router(agent: AgentHandle) -> Router {
    Router::new()
        .route("/v1/mesh/routes", get(routes))
        .route("/v1/mesh/trace", get(trace))
        .route("/v1/mesh/flows", get(flows))
        .route("/v1/mesh/events", get(events))
        .with_state(agent)
}

/// All routes of an agent that has its own listener.
pub(crate) fn standalone(agent: AgentHandle) -> Router {
    Router::new()
        .route("/v1/agent/self", get(agent_self))
        .route("/v1/agent/health", get(health))
        .route("/v1/metrics", get(metrics::read))
        .fallback(forward_to_servers)
        .with_state(agent.clone())
        .merge(router(agent.clone()))
        .merge(client_router(agent.clone()))
        .layer(from_fn_with_state(agent.clone(), authz::authorize_request))
        .layer(from_fn_with_state(agent, forward_if_remote))
        .layer(from_fn(http_util::reject_cross_origin))
}

/// The routes at a task's own socket, where nobody is let in without a token.
pub(crate) fn task_api_router(agent: AgentHandle) -> Router {
    standalone(agent.clone()).layer(from_fn_with_state(agent, authz::authenticate_task))
}

/// The routes of a listener that other machines may reach.
pub(crate) fn with_remote_authorization(routes: Router, agent: AgentHandle) -> Router {
    routes.layer(from_fn_with_state(agent, authz::authorize_remote))
}

/// Maximum number of concurrently open terminals, files and logs.
pub(crate) const READERS_MAX: usize = 64;

impl AgentHandle {
    /// Whether this node knows the allocation, or still has its files.
    fn has_alloc(&self, id: &str) -> bool {
        let id = params::alloc_id(id).ok();
        id.is_some_and(|id| self.reports.borrow().contains_key(&id) || self.data_dir.alloc(id).is_dir())
    }

    fn acquire_reader_permit(&self) -> Result<OwnedSemaphorePermit, HttpError> {
        let exhausted = |_| {
            let text =
                format!("{READERS_MAX} terminals, files and logs of this node are open; close some and try again");
            HttpError::new(StatusCode::TOO_MANY_REQUESTS, text)
        };
        Arc::clone(&self.readers).try_acquire_owned().map_err(exhausted)
    }
}

async fn routes(State(agent): State<AgentHandle>, caller: Option<Extension<authz::Caller>>) -> Response {
    match agent.data_path.report().and_then(|report| agent.data_path.count_connections(report)).await {
        Ok(mut report) => {
            agent.ingress.add_to_report(&mut report).await;
            agent.gate.hide_alloc_ids(caller.as_deref(), &mut report).await;
            json_body(StatusCode::OK, &report)
        }
        Err(reason) => (StatusCode::INTERNAL_SERVER_ERROR, reason).into_response(),
    }
}

async fn flows(State(agent): State<AgentHandle>, Query(query): Query<FlowQuestion>) -> Response {
    match agent.data_path.flows(query).await {
        Ok(report) => json_body(StatusCode::OK, &report),
        Err(reason) => (StatusCode::INTERNAL_SERVER_ERROR, reason).into_response(),
    }
}

/// Streams one line of JSON for each event, until the client disconnects.
async fn events(State(agent): State<AgentHandle>, Query(query): Query<EventQuestion>) -> Response {
    let events = match agent.data_path.subscribe(query).await {
        Ok(events) => events,
        Err(reason) => return (StatusCode::BAD_REQUEST, reason).into_response(),
    };
    let lines = stream::unfold(events, |mut events| async move {
        let mut line = serde_json::to_vec(&events.recv().await?).ok()?;
        line.push(b'\n');
        Some((Ok::<_, Infallible>(line), events))
    });
    ([(header::CONTENT_TYPE, "application/json")], Body::from_stream(lines)).into_response()
}

async fn trace(State(agent): State<AgentHandle>, Query(query): Query<TraceQuestion>) -> Response {
    match agent.data_path.trace(query).await {
        Ok(report) => json_body(StatusCode::OK, &report),
        Err(reason) => (StatusCode::BAD_REQUEST, reason).into_response(),
    }
}

async fn agent_self(State(agent): State<AgentHandle>) -> Response {
    let (node, link) = (agent.description.node(), agent.session.borrow().clone());
    let running = agent.reports.borrow().values().filter(|update| is_running(update)).count();
    let servers: Vec<String> = link.servers.iter().map(SocketAddr::to_string).collect();
    let body = json!({
        "config": {
            "Name": node.name,
            "Datacenter": node.datacenter,
            "Region": "global",
            "Version": { "Version": node.version },
            "Server": { "Enabled": false },
            "Client": { "Enabled": true },
        },
        "stats": { "client": {
            "node_id": node.id.to_string(),
            "known_servers": servers.join(","),
            "connected_to": link.connected_to.map(|server| server.to_string()).unwrap_or_default(),
            "running_allocations": running.to_string(),
        } },
    });
    json_body(StatusCode::OK, &body)
}

fn is_running(update: &model::AllocUpdate) -> bool {
    update.task_states.values().any(|state| state.phase == TaskPhase::Running)
}

/// Fails with status 500 while there is no session, like Nomad's clients: tasks and the data path
/// continue, but the node receives no changes.
async fn health(State(agent): State<AgentHandle>) -> Response {
    let link = agent.session.borrow().clone();
    let message = link.last_error.unwrap_or_else(|| "no server reached yet".to_owned());
    let (status, ok, message) = match link.connected_to {
        Some(_) => (StatusCode::OK, true, "ok".to_owned()),
        None => (StatusCode::INTERNAL_SERVER_ERROR, false, message),
    };
    json_body(status, &json!({ "client": { "ok": ok, "message": message } }))
}

/// Forwards requests that servers or other nodes have to answer.
async fn forward_to_servers(State(agent): State<AgentHandle>, request: Request) -> Result<Response, HttpError> {
    match is_server_route(request.uri().path()) {
        true => {
            let (mut parts, body) = request.into_parts();
            agent.gate.prepare_forward(&mut parts);
            http_util::forward(agent.servers.open_http_stream().await?, Request::from_parts(parts, body)).await
        }
        false => Err(HttpError::not_found("no such route")),
    }
}

fn is_server_route(path: &str) -> bool {
    let first = path.strip_prefix("/v1/").and_then(|rest| rest.split('/').next()).unwrap_or_default();
    SERVER_ROUTES.contains(&first) || path.starts_with("/.well-known/")
}

/// Forwards requests for other nodes and their allocations to the servers.
async fn forward_if_remote(State(agent): State<AgentHandle>, request: Request, next: Next) -> Response {
    let uri = request.uri();
    let is_remote = alloc_id_in_path(uri.path()).is_some_and(|id| !agent.has_alloc(id))
        || uri
            .query()
            .and_then(node_id_in_query)
            .is_some_and(|id| !agent.description.node().id.to_string().starts_with(id));
    match is_remote {
        true => forward_to_servers(State(agent), request).await.into_response(),
        false => next.run(request).await,
    }
}

fn node_id_in_query(query: &str) -> Option<&str> {
    query.split('&').find_map(|pair| pair.strip_prefix("node_id=")).filter(|id| !id.is_empty())
}

/// The allocation id in paths `client/allocation/<id>/…` and `client/fs/<verb>/<id>`.
fn alloc_id_in_path(path: &str) -> Option<&str> {
    let parts: Vec<&str> = path.split('/').collect();
    match parts.as_slice() {
        ["", "v1", "client", "allocation", id, ..] | ["", "v1", "client", "fs", _, id] => Some(id),
        _ => None,
    }
}

fn json_body(status: StatusCode, body: &impl Serialize) -> Response {
    match serde_json::to_vec(body) {
        Ok(body) => (status, [(header::CONTENT_TYPE, "application/json")], body).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kv_and_sessions_are_server_routes() {
        for path in ["/v1/kv/", "/v1/kv/app/limit", "/v1/txn", "/v1/session/list", "/v1/jobs", "/.well-known/jwks.json"]
        {
            assert!(is_server_route(path), "{path}");
        }
        assert!(!is_server_route("/v1/kvs") && !is_server_route("/kv/a"));
    }

    #[test]
    fn allocations_are_found_in_paths() {
        assert_eq!(alloc_id_in_path("/v1/client/allocation/a1/exec"), Some("a1"));
        assert_eq!(alloc_id_in_path("/v1/client/fs/logs/a1"), Some("a1"));
        assert_eq!((alloc_id_in_path("/v1/client/stats"), alloc_id_in_path("/v1/allocation/a1")), (None, None));
        assert_eq!((node_id_in_query("pretty&node_id=n1"), node_id_in_query("node_id=")), (Some("n1"), None));
    }
}
