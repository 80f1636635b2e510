//! Consul's API for processes on this node. Requests about the cluster are forwarded to the servers, except for the
//! reads that [`service_cache`] answers.

mod local_catalog;
pub(crate) mod port;
mod service_cache;
pub(super) mod services;

use super::{ApiState, authz, in_request_span, json_body, routes};
use crate::node::host_stats;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use consul_api::{AgentConfig, AgentMember, AgentSelf, AgentVersion};
use futures::FutureExt;
use http_util::HttpError;
use model::Node;
use model::store::lock::TTL_MIN;
use service_cache::{Format, Nodes, ServiceCache};
use std::sync::Arc;
use tokio::sync::oneshot;

/// Path prefix of Consul's API on the servers, to keep it apart from Nomad's.
const PREFIX: &str = "/consul";

pub(crate) fn router(agent: ApiState) -> Router {
    routes::router([routes::consul_agent()])
        .fallback(forward_to_servers)
        .layer(from_fn_with_state(agent.clone(), authz::authorize_request))
        .layer(from_fn(http_util::reject_cross_origin))
        .layer(from_fn(in_request_span))
        .with_state(agent.clone())
        .merge(service_reads(agent))
}

/// These routes skip the layers of the others: they are the most frequent by far, and a server authorizes them.
fn service_reads(agent: ApiState) -> Router {
    let nodes = Nodes { own: agent.description.node().id, routing: agent.routing.clone() };
    let (session, recent) = (agent.session.clone(), agent.registry.recent_changes());
    let authorizer = Arc::clone(&agent.authorizer);
    let forward = move |request| forward_to_servers(State(agent.clone()), request).boxed();
    let cache = ServiceCache::new(Box::new(forward), session, nodes, recent);
    tokio::spawn(Arc::clone(&cache).follow_sessions(move || Arc::clone(&authorizer).is_acl_disabled()));
    let handler = |format| {
        any(move |State(cache): State<Arc<ServiceCache>>, request: Request| async move {
            match http_util::check_host(&request) {
                Ok(()) => cache.serve(format, request).await,
                Err(error) => error.into_response(),
            }
        })
    };
    let [(health, _), (catalog, _)] = routes::CONSUL_SERVICE_READS;
    Router::new().route(health, handler(Format::Health)).route(catalog, handler(Format::Catalog)).with_state(cache)
}

/// For the node's DNS resolver, which executes prepared queries on the servers.
pub(crate) fn prepared_query_router(agent: ApiState) -> Router {
    Router::new().route("/v1/query/{id}/execute", get(forward_to_servers)).with_state(agent)
}

pub(super) async fn agent_self(State(agent): State<ApiState>) -> Response {
    let node = agent.description.node();
    // Clients compare this address and port with `/v1/status/leader`, to find out whether the leader is here.
    let server = agent.session.borrow().servers.iter().find(|server| server.ip() == node.address).copied();
    json_body(StatusCode::OK, &describe_agent(&node, server.map_or(0, |server| server.port())))
}

fn describe_agent(node: &Node, port: u16) -> AgentSelf {
    let tags = [
        ("dc", node.datacenter.clone()),
        ("id", node.id.to_string()),
        ("role", "node".to_owned()),
        ("port", port.to_string()),
    ];
    let tags = tags.map(|(name, value)| (name.to_owned(), value)).into();
    AgentSelf {
        config: AgentConfig {
            datacenter: node.datacenter.clone(),
            primary_datacenter: node.datacenter.clone(),
            node_name: node.name.clone(),
            node_id: node.id.to_string(),
            server: false,
            version: node.attributes.get("consul.version").cloned(),
            revision: String::new(),
            session_ttl_min: TTL_MIN.as_nanos() as u64,
        },
        member: AgentMember::new(node.name.clone(), node.address.to_string(), port, tags, true),
        meta: node.meta.clone(),
        ..AgentSelf::default()
    }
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
    let reloader = agent.reloader.ok_or_else(|| HttpError::bad_request("this agent has no configuration files"))?;
    let (result_tx, result_rx) = oneshot::channel();
    let shutting_down = || HttpError::internal("the agent is shutting down");
    reloader.send(result_tx).await.map_err(|_| shutting_down())?;
    result_rx.await.map_err(|_| shutting_down())?.map_err(HttpError::internal)?;
    Ok(StatusCode::OK)
}

async fn forward_to_servers(State(agent): State<ApiState>, request: Request) -> Response {
    let mut response = try_forward(&agent, request).await.into_response();
    *response.status_mut() = retryable_status(response.status());
    response
}

async fn try_forward(agent: &ApiState, request: Request) -> Result<Response, HttpError> {
    let (mut parts, body) = request.into_parts();
    agent.authorizer.prepare_forward(&mut parts);
    let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
    parts.uri = format!("{PREFIX}{path}").parse().map_err(|_| HttpError::bad_request("the path is too long"))?;
    http_util::forward(agent.servers.open_http_stream().await?, Request::from_parts(parts, body)).await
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
    fn agent_self_has_the_fields_that_clients_require() {
        let actual = serde_json::json!(describe_agent(&crate::node::fingerprint::tests::node(), 4647));
        let version = actual["Config"]["Version"].as_str().expect("a version");
        // What Nomad's servers demand of the nodes for jobs with services.
        assert!(model::job::version::matches(version, ">= 1.8.0", model::job::version::Rules::Semver), "{version}");
        for field in ["ProtocolMin", "ProtocolMax", "ProtocolCur", "DelegateMin", "DelegateMax", "DelegateCur"] {
            assert!(actual["Member"][field].is_u64(), "{field}");
        }
        assert_eq!(actual["Config"]["SessionTTLMin"], 10_000_000_000_u64);
    }

    #[test]
    fn busy_or_unreachable_servers_yield_a_retryable_status() {
        for (status, expected) in [(429, 500), (502, 500), (504, 500), (500, 500), (200, 200), (403, 403), (404, 404)] {
            let status = StatusCode::from_u16(status).expect("a status");
            assert_eq!(retryable_status(status).as_u16(), expected, "{status}");
        }
    }
}
