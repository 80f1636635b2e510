//! Nomad's `client/` routes: operations on this node and its allocations.

use super::params::{HttpResult, QueryParams, alloc_id, json};
use super::{exec, fs};
use crate::AgentHandle;
use crate::allocs::AllocAction;
use crate::node::description::{Meta, MetaChanges, MetaError};
use crate::node::host_stats;
use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Path, State};
use axum::http::header;
use axum::response::IntoResponse;
use axum::routing::{get, post};
use futures::future::join_all;
use http_util::{HttpError, read_body};
use model::{AllocId, Health};
use serde::Deserialize;
use serde_json::{Value, json as json_value};
use std::collections::BTreeMap;

type Shared = State<AgentHandle>;

/// Routes for requests that arrive through the servers' tunnel; some are available only there.
pub fn tunnel_router(agent: AgentHandle) -> Router {
    let control = post(control_volumes).with_state(agent.clone());
    let snapshot = get(fs::snapshot).with_state(agent.clone());
    let usage = get(usage).with_state(agent.clone());
    router(agent)
        .route("/v1/client/csi/{plugin}", control)
        .route("/v1/client/allocation/{id}/snapshot", snapshot)
        .route("/v1/client/usage", usage)
}

/// Routes for both the servers' tunnel and this node's own listener.
pub fn router(agent: AgentHandle) -> Router {
    Router::new()
        .route("/v1/client/allocation/{id}/restart", post(restart).put(restart))
        .route("/v1/client/allocation/{id}/signal", post(signal).put(signal))
        .route("/v1/client/allocation/{id}/stats", get(stats))
        .route("/v1/client/allocation/{id}/gc", get(collect_garbage))
        .route("/v1/client/allocation/{id}/check/{service}/{check}", post(set_check).put(set_check))
        .route("/v1/client/allocation/{id}/exec", get(exec::open))
        .route("/v1/client/stats", get(host_stats))
        .route("/v1/client/routes", get(super::routes))
        .route("/v1/agent/monitor", get(monitor))
        .route("/v1/agent/host", get(host_info))
        .route("/v1/client/gc", get(collect_all).post(collect_all).put(collect_all))
        .route("/v1/client/metadata", get(metadata).post(change_metadata).put(change_metadata))
        .route("/v1/client/fs/ls/{id}", get(fs::list))
        .route("/v1/client/fs/stat/{id}", get(fs::stat))
        .route("/v1/client/fs/cat/{id}", get(fs::cat))
        .route("/v1/client/fs/readat/{id}", get(fs::read_at))
        .route("/v1/client/fs/stream/{id}", get(fs::stream))
        .route("/v1/client/fs/logs/{id}", get(fs::logs))
        .with_state(agent)
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RestartBody {
    task_name: String,
    all_tasks: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SignalBody {
    task: String,
    signal: String,
}

/// Status of a ttl check, in the format of Consul's agent.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct CheckBody {
    status: String,
    output: String,
}

async fn restart(State(agent): Shared, Path(id): Path<String>, body: Bytes) -> HttpResult {
    let params: RestartBody = if body.is_empty() { RestartBody::default() } else { read_body(&body)? };
    run_action(&agent, &id, AllocAction::Restart { task: non_empty(params.task_name), all_tasks: params.all_tasks })
        .await
}

async fn signal(State(agent): Shared, Path(id): Path<String>, body: Bytes) -> HttpResult {
    let params: SignalBody = read_body(&body)?;
    if params.signal.is_empty() {
        return Err(HttpError::bad_request("Signal: name one, for example SIGHUP"));
    }
    run_action(&agent, &id, AllocAction::Signal { task: non_empty(params.task), signal: params.signal }).await
}

async fn stats(State(agent): Shared, Path(id): Path<String>, params: QueryParams) -> HttpResult {
    let task = params.get("task").map(str::to_owned);
    let body = agent.allocs.perform(alloc_id(&id)?, AllocAction::Stats { task }).await?;
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from(body)).into_response())
}

async fn host_stats(State(agent): Shared) -> HttpResult {
    json(&host_usage(&agent).await)
}

async fn host_usage(agent: &AgentHandle) -> Value {
    let core_mhz = host_stats::core_mhz(&agent.description.node());
    host_stats::collect(agent.data_dir.root()).await.to_json(core_mhz)
}

/// The statistics of the node and of all that runs there. The servers leave out what the caller may not see.
async fn usage(State(agent): Shared) -> HttpResult {
    let ids: Vec<AllocId> = agent.reports.borrow().keys().copied().collect();
    let params = ids.iter().map(async |id| {
        // One that has ended, or is just ending, uses nothing.
        let stats = agent.allocs.perform(*id, AllocAction::Stats { task: None }).await.ok()?;
        Some((id.to_string(), serde_json::from_slice::<Value>(&stats).ok()?))
    });
    let allocations: BTreeMap<String, Value> = join_all(params).await.into_iter().flatten().collect();
    json(&json_value!({ "Node": host_usage(&agent).await, "Allocations": allocations }))
}

async fn control_volumes(State(agent): Shared, Path(plugin): Path<String>, body: Bytes) -> HttpResult {
    let response = agent.csi.control(&plugin, read_body(&body)?).await;
    json(&response.map_err(HttpError::internal)?)
}

async fn monitor(params: QueryParams) -> HttpResult {
    http_util::monitor::monitor(params.get("log_level"), params.flag("plain", false)?)
}

async fn host_info(State(agent): Shared) -> HttpResult {
    let host_data = tokio::task::spawn_blocking(http_util::host::describe).await;
    let host_data = host_data.map_err(|error| HttpError::internal(error.to_string()))?;
    json(&json_value!({ "AgentID": agent.description.node().id.to_string(), "HostData": host_data }))
}

async fn metadata(State(agent): Shared) -> HttpResult {
    json(&meta_json(&agent.description.meta()))
}

/// Changes of metadata; `null` removes a key.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct MetaBody {
    meta: MetaChanges,
}

async fn change_metadata(State(agent): Shared, body: Bytes) -> HttpResult {
    let MetaBody { meta } = read_body(&body)?;
    let changed = tokio::task::spawn_blocking(move || agent.description.change_meta(meta)).await;
    let changed = changed.map_err(|error| HttpError::internal(error.to_string()))?;
    let changed = changed.map_err(|error| match error {
        MetaError::Store(_) => HttpError::internal(error.to_string()),
        MetaError::InvalidKey(_) | MetaError::TooLarge => HttpError::bad_request(error.to_string()),
    });
    json(&meta_json(&changed?))
}

fn meta_json(meta: &Meta) -> Value {
    json_value!({ "Meta": meta.effective, "Dynamic": meta.changes, "Static": meta.configured })
}

/// Go's client expects no body at all, not even an empty object.
async fn collect_all(State(agent): Shared) {
    agent.allocs.collect_garbage().await;
}

async fn collect_garbage(State(agent): Shared, Path(id): Path<String>) -> HttpResult {
    run_action(&agent, &id, AllocAction::CollectGarbage).await
}

/// Sets the status of a ttl check, as reported by its task.
async fn set_check(
    State(agent): Shared,
    Path((id, service, check)): Path<(String, String, String)>,
    body: Bytes,
) -> HttpResult {
    let params: CheckBody = read_body(&body)?;
    let health = match params.status.as_str() {
        "passing" => Health::Passing,
        "warning" => Health::Warning,
        "critical" => Health::Critical,
        other => {
            let message = format!("Status: `{other}` is none of passing, warning, critical");
            return Err(HttpError::bad_request(message));
        }
    };
    let action = AllocAction::SetCheck { check: format!("{service}/{check}"), health, output: params.output };
    run_action(&agent, &id, action).await
}

async fn run_action(agent: &AgentHandle, id: &str, action: AllocAction) -> HttpResult {
    agent.allocs.perform(alloc_id(id)?, action).await?;
    json(&json_value!({}))
}

fn non_empty(task: String) -> Option<String> {
    Some(task).filter(|task| !task.is_empty())
}
