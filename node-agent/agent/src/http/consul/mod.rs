//! Consul's API for processes on this node. Questions about the cluster are forwarded to the servers.

pub(crate) mod port;
pub(crate) mod services;

use super::authz::{self, Caller};
use super::{json_body, metrics};
use crate::{AgentHandle, node::host_stats};
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, put};
use http_util::{HttpError, consul_member};
use model::Node;
use model::store::lock::TTL_MIN;
use serde_json::{Value, json};
use tokio::sync::oneshot;

/// Path prefix of Consul's API on the servers, to keep it apart from Nomad's.
const PREFIX: &str = "/consul";
const RESPONSE_BYTES_MAX: usize = 16 << 20;

pub(crate) fn router(agent: AgentHandle) -> Router {
    Router::new()
        .route("/v1/agent/self", get(agent_self))
        .route("/v1/agent/version", get(version))
        .route("/v1/agent/host", get(host))
        .route("/v1/agent/reload", put(reload))
        .route("/v1/agent/metrics", get(metrics::read))
        .merge(services::routes())
        .fallback(forward_to_servers)
        .layer(from_fn_with_state(agent.clone(), authz::authorize_request))
        .layer(from_fn(http_util::reject_cross_origin))
        .with_state(agent)
}

/// What the node's resolver asks the servers.
pub(crate) fn prepared_query_router(agent: AgentHandle) -> Router {
    Router::new().route("/v1/query/{id}/execute", get(forward_to_servers)).with_state(agent)
}

async fn agent_self(State(agent): State<AgentHandle>) -> Response {
    let node = agent.description.node();
    // Clients compare this address and port with `/v1/status/leader`, to find out whether the leader is here.
    let server = agent.session.borrow().servers.iter().find(|server| server.ip() == node.address).copied();
    json_body(StatusCode::OK, &describe_agent(&node, server.map_or(0, |server| server.port())))
}

fn describe_agent(node: &Node, port: u16) -> Value {
    let tags = json!({ "dc": node.datacenter, "id": node.id.to_string(), "role": "node", "port": port.to_string() });
    json!({
        "Config": {
            "Datacenter": node.datacenter,
            "PrimaryDatacenter": node.datacenter,
            "NodeName": node.name,
            "NodeID": node.id.to_string(),
            "Server": false,
            // Of the interface, not of the agent: Nomad and consul-esm refuse to work with an early one.
            "Version": node.attributes.get("consul.version"),
            "Revision": "",
            // Patroni reads this when its own TTL is refused.
            "SessionTTLMin": TTL_MIN.as_nanos() as u64,
        },
        "DebugConfig": {},
        "Coord": null,
        "Member": consul_member(&node.name, &node.address.to_string(), port, &tags, true),
        "Stats": {},
        "Meta": node.meta,
    })
}

async fn version() -> Response {
    let body = json!({ "SHA": "", "BuildDate": null, "HumanVersion": model::VERSION, "FIPS": "" });
    json_body(StatusCode::OK, &body)
}

async fn host(State(agent): State<AgentHandle>) -> Response {
    let host = host_stats::collect(agent.data_dir.root()).await;
    json_body(StatusCode::OK, &host.to_consul(&agent.description.node()))
}

/// Reads the configuration files again, as SIGHUP does, and reports what is wrong with them.
async fn reload(State(agent): State<AgentHandle>) -> Result<StatusCode, HttpError> {
    let reloader = agent.reloader.ok_or_else(|| HttpError::bad_request("this agent has no configuration files"))?;
    let (response, answered) = oneshot::channel();
    let ended = |_| HttpError::internal("the agent ends");
    reloader.send(response).await.map_err(|_| HttpError::internal("the agent ends"))?;
    answered.await.map_err(ended)?.map_err(HttpError::internal)?;
    Ok(StatusCode::OK)
}

/// Forwards a request for one of Consul's paths to the servers, with the caller's token. `None` if they
/// cannot or will not answer.
pub(super) async fn get_from_servers(agent: &AgentHandle, caller: Option<&Caller>, path: &str) -> Option<Value> {
    // Without a session there is no point in waiting for an answer.
    agent.session.borrow().connected_to?;
    let mut request = Request::builder().uri(format!("{PREFIX}{path}")).header(header::HOST, "servers");
    if let Some(secret) = caller.and_then(Caller::secret) {
        request = request.header("x-consul-token", secret);
    }
    let request = request.body(Body::empty()).ok()?;
    let response = http_util::forward(agent.servers.open_http_stream().await.ok()?, request).await.ok()?;
    let body = axum::body::to_bytes(response.into_body(), RESPONSE_BYTES_MAX).await.ok()?;
    serde_json::from_slice(&body).ok()
}

async fn forward_to_servers(State(agent): State<AgentHandle>, request: Request) -> Response {
    let mut response = try_forward(&agent, request).await.into_response();
    *response.status_mut() = retryable_status(response.status());
    response
}

async fn try_forward(agent: &AgentHandle, request: Request) -> Result<Response, HttpError> {
    let (mut parts, body) = request.into_parts();
    agent.gate.prepare_forward(&mut parts);
    let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
    parts.uri = format!("{PREFIX}{path}").parse().map_err(|_| HttpError::bad_request("the path is too long"))?;
    http_util::forward(agent.servers.open_http_stream().await?, Request::from_parts(parts, body)).await
}

/// When Consul cannot answer now, it says 500, and only then do its clients try again. After any other error, holders of
/// locks give them up, and Patroni demotes its primary database.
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
        let actual = describe_agent(&crate::node::fingerprint::tests::node(), 4647);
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
        for (status, actual) in [(429, 500), (502, 500), (504, 500), (500, 500), (200, 200), (403, 403), (404, 404)] {
            let status = StatusCode::from_u16(status).expect("a status");
            assert_eq!(retryable_status(status).as_u16(), actual, "{status}");
        }
    }
}
