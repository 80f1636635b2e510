//! Nomad's `client/` routes: operations on this node and its allocations.

use super::params::{HttpResult, QueryParams, alloc_id, json};

use crate::ApiState;
use agent_allocs::AllocAction;
use agent_core::node::description::{Meta, MetaError};
use agent_core::node::host_stats;
use agent_core::node::store::MetaChanges;

use axum::body::{Body, Bytes};
use axum::extract::{Path, State};
use axum::http::header;
use axum::response::IntoResponse;
use futures::future::join_all;
use http_util::{HttpError, read_body};
use model::{AllocId, RestartKind};
use ordered::CollectMap;
use serde::Deserialize;
use serde_json::{Value, json as json_value};
use std::collections::BTreeMap;
use usertext::one_line;

type Shared = State<ApiState>;

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RestartBody {
    task_name: String,
    all_tasks: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
struct QueueRestartBody {
    task_name: String,
    all_tasks: bool,
    reschedule: bool,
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

pub(super) async fn restart(State(agent): Shared, Path(id): Path<String>, body: Bytes) -> HttpResult {
    let request: RestartBody = if body.is_empty() { RestartBody::default() } else { read_body(&body)? };
    run_action(&agent, &id, AllocAction::Restart { task: non_empty(request.task_name), all_tasks: request.all_tasks })
        .await
}

pub(super) async fn queue_restart(State(agent): Shared, Path(id): Path<String>, body: Bytes) -> HttpResult {
    let request: QueueRestartBody = if body.is_empty() { QueueRestartBody::default() } else { read_body(&body)? };
    let task = non_empty(request.task_name);
    let kind = match (&task, request.all_tasks, request.reschedule) {
        (_, false, false) => RestartKind::Task,
        (None, true, false) => RestartKind::Allocation,
        (None, false, true) => RestartKind::Reschedule,
        _ => return Err(HttpError::bad_request("specify only one of TaskName, AllTasks and Reschedule")),
    };
    json(&json_value!({ "Queued": agent.allocs.queue_restart(alloc_id(&id)?, task, kind).await? }))
}

pub(super) async fn signal(State(agent): Shared, Path(id): Path<String>, body: Bytes) -> HttpResult {
    let request: SignalBody = read_body(&body)?;
    if request.signal.is_empty() {
        return Err(HttpError::bad_request("missing Signal: expected a name such as SIGHUP"));
    }
    run_action(&agent, &id, AllocAction::Signal { task: non_empty(request.task), signal: request.signal }).await
}

pub(super) async fn stats(State(agent): Shared, Path(id): Path<String>, params: QueryParams) -> HttpResult {
    let task = params.get("task").map(str::to_owned);
    let body = agent.allocs.perform(alloc_id(&id)?, AllocAction::Stats { task }).await?;
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from(body)).into_response())
}

pub(super) async fn host_stats(State(agent): Shared) -> HttpResult {
    json(&host_usage(&agent).await)
}

async fn host_usage(agent: &ApiState) -> Value {
    let core_mhz = host_stats::core_mhz(&agent.description.node());
    host_stats::collect(agent.data_dir.root()).await.to_json(core_mhz)
}

/// Resource usage of the node and of all its allocations. The servers remove what the caller may not see.
pub(super) async fn usage(State(agent): Shared) -> HttpResult {
    let ids: Vec<AllocId> = agent.reports.borrow().keys().copied().collect();
    let pending = ids.iter().map(async |id| {
        // An allocation that has stopped, or is stopping, has no usage.
        let stats = agent.allocs.perform(*id, AllocAction::Stats { task: None }).await.ok()?;
        Some((id.to_string(), serde_json::from_slice::<Value>(&stats).ok()?))
    });
    let allocations: BTreeMap<String, Value> = join_all(pending).await.into_iter().flatten().collect_map();
    json(&json_value!({ "Node": host_usage(&agent).await, "Allocations": allocations }))
}

pub(super) async fn control_volumes(State(agent): Shared, Path(plugin): Path<String>, body: Bytes) -> HttpResult {
    let response = agent.csi.control(&plugin, read_body(&body)?).await;
    json(&response.map_err(|error| HttpError::internal(one_line(&error)))?)
}

/// The job may be larger than the usual limit of a body.
pub(super) async fn prepare(State(agent): Shared, body: Body) -> HttpResult {
    let body = axum::body::to_bytes(body, 64 << 20).await.map_err(|error| HttpError::bad_request(one_line(&error)))?;
    let draft = wire::allocation::decode(&body).ok_or_else(|| HttpError::bad_request("invalid allocation"))?;
    json(&agent.allocs.prepare(&draft).await)
}

pub(super) async fn metadata(State(agent): Shared) -> HttpResult {
    json(&meta_json(&agent.description.meta(), agent.config().compatibility_mode))
}

/// Changes of metadata; `null` removes a key.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct MetaBody {
    meta: MetaChanges,
}

pub(super) async fn change_metadata(State(agent): Shared, body: Bytes) -> HttpResult {
    let MetaBody { meta } = read_body(&body)?;
    let is_compatible = agent.config().compatibility_mode;
    if is_compatible && meta.is_empty() {
        return Err(HttpError::bad_request("missing required Meta object; set at least one key"));
    }
    let changed = tokio::task::spawn_blocking(move || agent.description.change_meta(meta)).await;
    let changed = changed.map_err(|error| HttpError::internal(error.to_string()))?;
    let changed = changed.map_err(|error| match error {
        MetaError::Store(_) => HttpError::internal(one_line(&error)),
        MetaError::InvalidKey(_) | MetaError::ReservedKey(_) | MetaError::TooLarge => {
            HttpError::bad_request(error.to_string())
        }
    });
    json(&meta_json(&changed?, is_compatible))
}

fn meta_json(meta: &Meta, is_compatible: bool) -> Value {
    let mut effective = meta.effective.clone();
    let mut configured = meta.configured.clone();
    if is_compatible {
        nomad_api::add_default_meta(&mut effective);
        nomad_api::add_default_meta(&mut configured);
    }
    json_value!({ "Meta": effective, "Dynamic": meta.changes, "Static": configured })
}

/// Go's client expects no body at all, not even an empty object.
pub(super) async fn collect_all(State(agent): Shared) {
    agent.allocs.collect_garbage().await;
}

pub(super) async fn collect_garbage(State(agent): Shared, Path(id): Path<String>) -> HttpResult {
    let response = run_action(&agent, &id, AllocAction::CollectGarbage).await?;
    Ok(if agent.config().compatibility_mode { ().into_response() } else { response })
}

/// Sets the status of a ttl check, as reported by its task.
pub(super) async fn set_check(
    State(agent): Shared,
    Path((id, service, check)): Path<(String, String, String)>,
    body: Bytes,
) -> HttpResult {
    let request: CheckBody = read_body(&body)?;
    let health =
        consul_api::parse_status(&request.status).map_err(|error| HttpError::bad_request(error.to_string()))?;
    let action = AllocAction::SetCheck { check: format!("{service}/{check}"), health, output: request.output };
    run_action(&agent, &id, action).await
}

async fn run_action(agent: &ApiState, id: &str, action: AllocAction) -> HttpResult {
    let is_signal_or_restart = matches!(action, AllocAction::Signal { .. } | AllocAction::Restart { .. });
    let is_rejected_as_in_nomad =
        agent.config().compatibility_mode && (is_signal_or_restart || matches!(action, AllocAction::CollectGarbage));
    match agent.allocs.perform(alloc_id(id)?, action).await {
        Ok(_) if is_signal_or_restart => json(&json_value!({ "Index": 0 })),
        Ok(_) => json(&json_value!({})),
        Err(error) if is_rejected_as_in_nomad => Err(HttpError::internal(error.text())),
        Err(error) => Err(error),
    }
}

fn non_empty(task: String) -> Option<String> {
    Some(task).filter(|task| !task.is_empty())
}
