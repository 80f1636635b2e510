//! Consul's API for processes on this node. Requests about the cluster are forwarded to the servers, except for the
//! reads that [`service_cache`] answers.

pub(super) mod agent_info;
pub(super) mod background;
pub(super) mod leaf_cache;
mod local_catalog;
pub(super) mod membership;
mod paths;
pub(super) mod port;
mod service_cache;
pub(super) mod services;

use super::{ApiState, audit_trail, authz, in_request_span, json_body, routes};
use agent_core::node::host_stats;
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::{from_fn, from_fn_with_state, map_request};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use consul_api::AgentVersion;
use futures::FutureExt;
use http_util::HttpError;
use service_cache::{Format, Nodes, ServiceCache};
use std::sync::Arc;
use tokio::sync::oneshot;

/// Path prefix of Consul's API on the servers, to keep it apart from Nomad's.
const PREFIX: &str = "/consul";
pub(super) const LEAF_PATH: &str = "/v1/agent/connect/ca/leaf/{name}";
/// What Consul's libraries for native services read besides their certificate. Nomad's API has none of these paths.
const NATIVE_SERVICE_READS: [&str; 7] = [
    "/v1/agent/connect/ca/roots",
    "/v1/catalog/connect/{name}",
    "/v1/catalog/datacenters",
    "/v1/catalog/service/{name}",
    "/v1/catalog/services",
    "/v1/health/connect/{name}",
    "/v1/health/service/{name}",
];
const APPLY_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

pub fn router(agent: ApiState) -> Router {
    let routed = routes::router([routes::consul_agent()])
        .method_not_allowed_fallback(method_not_allowed)
        .fallback(forward_to_servers)
        .layer(from_fn_with_state(agent.clone(), authz::authorize_consul_request))
        .layer(from_fn_with_state((agent.clone(), model::acl::Api::Consul), audit_trail::record))
        .layer(from_fn(http_util::reject_cross_origin))
        .layer(from_fn(in_request_span))
        .with_state(agent.clone());
    // A layer of a router runs after its routing, so the one that changes paths needs a router around it.
    Router::new().fallback_service(routed).layer(map_request(paths::with_escaped_id)).merge(service_reads(agent))
}

async fn method_not_allowed(method: Method, uri: Uri) -> HttpError {
    HttpError::new(StatusCode::METHOD_NOT_ALLOWED, format!("method {method} not allowed for {}", uri.path()))
}

/// These routes skip the layers of the others: they are the most frequent by far, and a server authorizes them.
fn service_reads(agent: ApiState) -> Router {
    let nodes = Nodes { own: agent.description.node().id, routing: agent.routing.clone() };
    let session = agent.session.clone();
    let recent = agent.registry.recent_changes();
    let authorizer = Arc::clone(&agent.authorizer);
    let with_tokens = Arc::clone(&agent.authorizer);
    let forward = move |request| forward_to_servers(State(agent.clone()), request).boxed();
    let cache = ServiceCache::new(Box::new(forward), session, nodes, recent);
    tokio::spawn(Arc::clone(&cache).follow_sessions(move || Arc::clone(&authorizer).is_acl_disabled()));
    let handler = |format| {
        let authorizer = Arc::clone(&with_tokens);
        any(move |State(cache): State<Arc<ServiceCache>>, request: Request| async move {
            match http_util::check_host(&request) {
                Ok(()) => cache.serve(format, authorizer.tokens().with_default(request)).await,
                Err(error) => error.into_response(),
            }
        })
    };
    let [(health, _), (catalog, _)] = routes::CONSUL_SERVICE_READS;
    Router::new().route(health, handler(Format::Health)).route(catalog, handler(Format::Catalog)).with_state(cache)
}

/// The part of Consul's API that tasks have at their socket.
pub(super) fn native_service_router(agent: ApiState) -> Router {
    let reads =
        NATIVE_SERVICE_READS.iter().fold(Router::new(), |router, path| router.route(path, get(forward_to_servers)));
    let routes =
        reads.route(LEAF_PATH, get(leaf_cache::read)).route("/v1/agent/connect/authorize", post(forward_to_servers));
    routes.route_layer(from_fn(in_request_span)).with_state(agent)
}

/// For the node's DNS resolver, which executes prepared queries on the servers.
pub fn prepared_query_router(agent: ApiState) -> Router {
    let execute = async |State(agent): State<ApiState>, request: Request| {
        let request = agent.authorizer.tokens().with_dns(request);
        forward_to_servers(State(agent), request).await
    };
    Router::new().route("/v1/query/{id}/execute", get(execute)).with_state(agent)
}

pub(super) async fn version() -> Response {
    json_body(StatusCode::OK, &AgentVersion { human_version: model::VERSION.to_owned(), ..AgentVersion::default() })
}

pub(super) async fn host(State(agent): State<ApiState>) -> Response {
    let host = host_stats::collect(agent.data_dir.root()).await;
    json_body(StatusCode::OK, &host.to_consul(&agent.description.node()))
}

/// Reads the configuration files again, as SIGHUP does, and reports what is wrong with them.
pub(super) async fn reload(State(agent): State<ApiState>) -> Result<StatusCode, HttpError> {
    let reloader =
        agent.reloader.as_ref().ok_or_else(|| HttpError::bad_request("this agent has no configuration files"))?;
    let (result_tx, result_rx) = oneshot::channel();
    let shutting_down = || HttpError::internal("the agent is shutting down");
    let mut definitions = agent.registry.admissions();
    reloader.send(result_tx).await.map_err(|_| shutting_down())?;
    result_rx.await.map_err(|_| shutting_down())?.map_err(HttpError::internal)?;
    // The files are valid by now, but the agent applies them a moment later, and callers read the result at once.
    let _ = tokio::time::timeout(APPLY_TIMEOUT, definitions.changed()).await;
    Ok(StatusCode::OK)
}

async fn forward_to_servers(State(agent): State<ApiState>, request: Request) -> Response {
    if let Some(response) = membership::answer_without_cluster(&agent, request.uri().path()) {
        return response;
    }
    let mut response = try_forward(&agent, request).await.into_response();
    *response.status_mut() = retryable_status(response.status());
    response
}

/// Sends a request with the method and the token of a client's request to another path of the servers.
async fn ask_servers(agent: &ApiState, request: Request, path: &'static str) -> Response {
    let (mut parts, _) = request.into_parts();
    let token = http_util::take_token(&mut parts);
    parts.uri = Uri::from_static(path);
    parts.headers.clear();
    token.iter().for_each(|token| http_util::set_token(&mut parts, token));
    forward_to_servers(State(agent.clone()), Request::from_parts(parts, Body::empty())).await
}

async fn try_forward(agent: &ApiState, request: Request) -> Result<Response, HttpError> {
    if !agent.servers.has_servers() {
        return Err(HttpError::internal(format!("No known Consul servers: {}", agent.why_no_servers())));
    }
    crate::forward_below(agent, PREFIX, request).await
}

/// Consul reports temporary failures with status 500, and only then do its clients retry. After any other error, they
/// release their locks, and Patroni demotes its primary database.
fn retryable_status(status: StatusCode) -> StatusCode {
    match status {
        StatusCode::TOO_MANY_REQUESTS | StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_or_unreachable_servers_yield_a_retryable_status() {
        for (status, expected) in [(429, 500), (502, 500), (504, 500), (500, 500), (200, 200), (403, 403), (404, 404)] {
            let status = StatusCode::from_u16(status).expect("a status");
            assert_eq!(retryable_status(status).as_u16(), expected, "{status}");
        }
    }
}
