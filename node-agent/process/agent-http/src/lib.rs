//! The agent's HTTP APIs, Nomad's and Consul's. The agent handles what only this node knows ([`routes`]), and forwards
//! all other requests to a server.
//!
//! ```text
//! request ─► span ─► cross-origin check ─► for another node? ─► authz ─► handler
//!                                                 └─────► server ◄───────┘ no such route here
//! ```

mod acl_tokens;
mod audit_trail;
mod authz;
mod client;
mod consul;
mod datapath;
mod diagnostics;
mod exec;
mod fs;
mod host_volumes;
mod image_blobs;
mod image_store;
mod merged;
mod metrics;
mod params;
mod peer;
mod port_forward;
#[cfg(test)]
mod reference;
mod routes;
mod state;
mod status;

pub use acl_tokens::AgentTokens;
pub use audit_trail::send_reports as send_audit_reports;
pub use authz::Authorizer;
pub use consul::background::run as serve_registry;
pub use consul::membership::deregister;
pub use consul::port::serve_once_free;
pub use consul::{prepared_query_router, router as consul};
pub use merged::merge_with_server;
pub use metrics::with_metrics;
pub use state::{ApiState, Reloader, Subsystems};

use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use http_util::HttpError;
use model::acl::Api;
use serde::Serialize;
use tracing::Instrument;

/// The routes that servers do not have. `meshctl dev` merges them with those of its server.
pub fn router(agent: ApiState) -> Router {
    let layers = (from_fn(in_request_span), Extension(datapath::BesideServer));
    routes::router([routes::data_path()]).layer(layers).with_state(agent)
}

/// Nomad's API of an agent that has its own listener.
pub fn standalone(agent: ApiState) -> Router {
    routes::router([routes::agent(), routes::data_path(), routes::nomad_client()])
        .fallback(forward_to_servers)
        .layer(from_fn_with_state(agent.clone(), authz::authorize_request))
        .layer(from_fn_with_state((agent.clone(), Api::Nomad), audit_trail::record))
        .layer(from_fn_with_state(agent.clone(), forward_if_remote))
        .layer(from_fn(http_util::reject_cross_origin))
        .layer(from_fn(in_request_span))
        .with_state(agent)
}

/// The routes for requests through the tunnel, which a server has authorized already.
pub fn tunnel_router(agent: ApiState) -> Router {
    routes::router([routes::nomad_client(), routes::tunnel_only()]).layer(from_fn(in_request_span)).with_state(agent)
}

/// The routes at a task's socket, which always require a token.
pub fn task_api_router(agent: ApiState) -> Router {
    let for_consul = from_fn_with_state((agent.clone(), Api::Consul), authz::authenticate_task);
    let for_nomad = from_fn_with_state((agent.clone(), Api::Nomad), authz::authenticate_task);
    // The fallback of the inner router must stay inside its layer.
    let nomad = standalone(agent.clone()).layer(for_nomad);
    consul::native_service_router(agent).route_layer(for_consul).fallback_service(nomad)
}

/// Protects the routes of a listener that other machines can reach.
pub fn with_remote_authorization(routes: Router, api: Api, agent: ApiState) -> Router {
    routes.layer(from_fn_with_state((agent, api), authz::authorize_remote))
}

/// The span has no query string, which may contain a token.
async fn in_request_span(request: Request, next: Next) -> Response {
    let span = tracing::info_span!("http_request", method = %request.method(), path = request.uri().path());
    next.run(request).instrument(span).await
}

/// Forwards requests that servers or other nodes have to handle.
async fn forward_to_servers(State(agent): State<ApiState>, request: Request) -> Result<Response, HttpError> {
    if !is_server_route(request.uri().path()) {
        return Err(HttpError::not_found("no such route"));
    }
    if !agent.servers.has_servers() {
        return Err(HttpError::internal(format!("no servers: {}", agent.why_no_servers())));
    }
    forward_below(&agent, "", request).await
}

async fn forward_below(agent: &ApiState, api_prefix: &str, request: Request) -> Result<Response, HttpError> {
    let (mut parts, body) = request.into_parts();
    agent.authorizer.prepare_forward(&mut parts);
    let caller = authz::caller_prefix(agent, &parts).await?;
    let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
    parts.uri =
        format!("{caller}{api_prefix}{path}").parse().map_err(|_| HttpError::bad_request("the path is too long"))?;
    http_util::forward(agent.servers.open_http_stream().await?, Request::from_parts(parts, body)).await
}

/// The servers' route table decides which paths of the API exist, so that a node needs no list of them, and also
/// forwards the routes of newer servers. What only agents may send has other prefixes.
fn is_server_route(path: &str) -> bool {
    path.starts_with("/v1/") || path.starts_with("/.well-known/")
}

/// Forwards requests for other nodes and their allocations to the servers.
async fn forward_if_remote(State(agent): State<ApiState>, request: Request, next: Next) -> Response {
    let uri = request.uri();
    let is_remote = alloc_id_in_path(uri.path()).is_some_and(|id| !agent.has_alloc(id))
        || uri
            .query()
            .and_then(node_id_in_query)
            .is_some_and(|id| !agent.description.node().id.to_string().starts_with(id));
    if is_remote { forward_to_servers(State(agent), request).await.into_response() } else { next.run(request).await }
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
    fn only_the_public_api_is_forwarded() {
        for path in ["/v1/kv/", "/v1/kv/app/limit", "/v1/txn", "/v1/config", "/v1/jobs", "/.well-known/jwks.json"] {
            assert!(is_server_route(path), "{path}");
        }
        for path in ["/kv/a", audit::REPORT_PATH, "/consul/v1/internal/agent/self", "/local/v1/acl/bootstrap"] {
            assert!(!is_server_route(path), "{path}");
        }
    }

    #[test]
    fn allocations_are_found_in_paths() {
        assert_eq!(alloc_id_in_path("/v1/client/allocation/a1/exec"), Some("a1"));
        assert_eq!(alloc_id_in_path("/v1/client/fs/logs/a1"), Some("a1"));
        assert_eq!((alloc_id_in_path("/v1/client/stats"), alloc_id_in_path("/v1/allocation/a1")), (None, None));
        assert_eq!((node_id_in_query("pretty&node_id=n1"), node_id_in_query("node_id=")), (Some("n1"), None));
    }
}
