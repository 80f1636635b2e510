//! Nomad's API of a server that has no cluster yet: enough to see whom it has met, and to tell it where its peers are.
//!
//! Without a cluster there are no tokens. So if ACLs are enabled, the routes that need one serve only loopback.

use crate::cluster::members::{nomad_config, nomad_member, nomad_version};
use crate::config::ServerConfig;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn, from_fn_with_state, map_response};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, put};
use axum::{Json, Router};
use http_util::{Endpoints, HttpError};
use metrics::{Family, Sample};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::Arc;

type Config = State<Arc<ServerConfig>>;

/// The routes to serve until [`super::Server::start`] has returned.
pub fn waiting_router(config: &ServerConfig) -> Router {
    let config = Arc::new(config.clone());
    Router::new()
        .route("/v1/agent/self", get(agent_self))
        .route("/v1/agent/members", get(members))
        .route("/v1/agent/join", put(join).post(join))
        // This layer covers only the routes above it, which are those that need a token.
        .route_layer(from_fn_with_state(Arc::clone(&config), require_loopback))
        .route("/v1/agent/health", get(health))
        .route("/v1/metrics", get(waiting_metrics))
        .route("/v1/regions", get(async |State(config): Config| Json(json!([config.region]))))
        .route("/v1/status/leader", get(async |uri: Uri| if_stale(&uri, json!(""))))
        .route("/v1/status/peers", get(async |uri: Uri| if_stale(&uri, json!([]))))
        .fallback(async || no_leader())
        .layer((map_response(close_connection), from_fn(http_util::reject_cross_origin)))
        .with_state(config)
}

async fn require_loopback(State(config): Config, request: Request, next: Next) -> Response {
    let client = request.extensions().get::<Endpoints>().map(|endpoints| endpoints.client.ip().to_canonical());
    if config.acl.protects_nomad_api() && client.is_some_and(|client| !client.is_loopback()) {
        let text = "Permission denied: this server cannot check tokens before it has a cluster; send the request from \
                    its own machine";
        return HttpError::forbidden(text).into_response();
    }
    next.run(request).await
}

/// The client's next request must reach the running server, if there is one by then.
async fn close_connection(mut response: Response) -> Response {
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

async fn agent_self(State(config): Config) -> Json<Value> {
    Json(json!({
        "config": nomad_config(&config, own_address(&config), config.acl.protects_nomad_api()),
        "member": member(&config, &config.name, own_address(&config)),
        "stats": {
            "nomad": { "server": "true", "leader": "false", "leader_addr": "", "known_regions": "1" },
            "raft": { "state": "Follower", "term": "0", "commit_index": "0", "applied_index": "0", "num_peers": "0" },
            "runtime": http_util::host::runtime_stats(model::VERSION),
        },
    }))
}

async fn members(State(config): Config) -> Json<nomad_api::AgentMembers> {
    let all = [(config.name.clone(), own_address(&config))].into_iter().chain(config.joiner.met());
    Json(nomad_api::AgentMembers {
        server_name: config.name.clone(),
        server_region: config.region.clone(),
        server_dc: config.datacenter.clone(),
        members: all.map(|(name, address)| member(&config, &name, address)).collect(),
        mesh_feature_level: 0,
    })
}

async fn join(State(config): Config, uri: Uri) -> Result<Response, HttpError> {
    let report = config.joiner.join_all(&uri, own_address(&config).port()).await.map_err(HttpError::bad_request)?;
    Ok(Json(report).into_response())
}

async fn health() -> (StatusCode, Json<Value>) {
    (StatusCode::INTERNAL_SERVER_ERROR, Json(json!({ "server": { "ok": false, "message": "No cluster leader" } })))
}

/// The metrics that alerts about a missing leader are based on.
async fn waiting_metrics(uri: Uri) -> Response {
    let families = vec![
        Family::untyped("meshctl_raft_is_leader", "1 on the leader, else 0.").value(0.0),
        Family::untyped("meshctl_raft_term", "The current Raft term.").value(0.0),
    ];
    if uri.query().unwrap_or_default().split('&').any(|pair| pair == "format=prometheus") {
        return ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], metrics::encode(families)).into_response();
    }
    let gauge = |Sample { name, value, .. }| json!({ "Name": name, "Value": value as u64, "Labels": {} });
    let gauges = families.into_iter().flat_map(Family::samples).map(gauge).collect();
    Json(nomad_api::metrics(server_core::clock::now(), gauges)).into_response()
}

fn if_stale(uri: &Uri, answer: Value) -> Result<Json<Value>, HttpError> {
    let is_stale =
        uri.query().unwrap_or_default().split('&').any(|pair| matches!(pair, "stale" | "stale=" | "stale=true"));
    if is_stale { Ok(Json(answer)) } else { Err(no_leader()) }
}

fn no_leader() -> HttpError {
    HttpError::internal("No cluster leader: this server is waiting for its peers; its log says for which")
}

fn member(config: &ServerConfig, name: &str, address: SocketAddr) -> nomad_api::AgentMember {
    let build = (name == config.name).then(|| ("build", nomad_version(config, model::VERSION).to_owned()));
    nomad_member(config, name, address, "alive", build)
}

fn own_address(config: &ServerConfig) -> SocketAddr {
    config.rpc_advertise.unwrap_or(config.rpc_bind)
}
