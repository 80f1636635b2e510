//! Nomad's `/v1/agent/` routes on a server: its configuration, health, members and scheduler threads.

use crate::request::AppState;
use crate::request::body::RequestBody;
use crate::request::params::QueryOptions;
use crate::response::{ApiResult, HttpError, json_response};
use crate::views::{agent_member, known_servers};

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use http_util::read_body;
use model::{Index, ServerRecord, Table};
use serde::Deserialize;
use serde_json::json;

/// Removes a failed server by its name. A live server is rejected: in Nomad it would rejoin at once through gossip, but
/// here it would be removed permanently.
pub(crate) async fn force_leave(State(state): AppState, options: QueryOptions) -> ApiResult {
    let name = options
        .get("node")
        .ok_or_else(|| HttpError::bad_request("node is required: the name of the server to remove"))?;
    state.read_barrier().await?;
    // Nomad's server names end with the region.
    let name = name.strip_suffix(&format!(".{}", state.region())).unwrap_or(name);
    let found = state.snapshot().servers().find(|server| server.name == name).map(|server| server.id);
    let id = found.ok_or_else(|| HttpError::not_found(format!("server `{name}` not found")))?;
    if id == state.id() || state.membership().hello_of(id).await.is_some() {
        return Err(HttpError::bad_request(format!(
            "server `{name}` is alive; to remove it anyway, run `meshctl operator raft remove-peer -peer-id \
             {id}`"
        )));
    }
    state.membership().remove_server(id).await?;
    Ok(json_response(&state, &options, Index::default(), &()))
}

/// Lists the servers that this one knows. As in Nomad, this works without a leader, so that clients
/// can find the other servers.
pub(crate) async fn members(State(state): AppState, options: QueryOptions) -> ApiResult {
    let members = known_servers(&state).await;
    let catalog = state.snapshot();
    let response = nomad_api::AgentMembers {
        server_name: state.name().to_owned(),
        server_region: state.region().to_owned(),
        server_dc: state.datacenter().to_owned(),
        members,
        mesh_feature_level: catalog.feature_level(),
    };
    Ok(json_response(&state, &options, catalog.table_index(Table::Servers), &response))
}

/// Reports status 500 while there is no leader. Reads with `stale` may still work then.
pub(crate) async fn health(State(state): AppState) -> Response {
    let (status, ok, message) = match state.leader() {
        _ if state.raft().is_disk_full() => (StatusCode::INTERNAL_SERVER_ERROR, false, "disk full"),
        Some(_) => (StatusCode::OK, true, "ok"),
        None => (StatusCode::INTERNAL_SERVER_ERROR, false, "no cluster leader"),
    };
    (status, axum::Json(json!({ "server": { "ok": ok, "message": message } }))).into_response()
}

pub(crate) async fn agent_self(State(state): AppState, options: QueryOptions) -> ApiResult {
    let record = ServerRecord { id: state.id(), name: state.name().to_owned(), rpc_address: state.rpc_address() };
    let status = state.raft().status();
    let response = json!({
        "config": {
            "Region": state.region(),
            "Datacenter": state.datacenter(),
            "NodeName": state.name(),
            "Version": { "Version": model::VERSION, "VersionPrerelease": "", "VersionMetadata": "", "Revision": "" },
            "Server": { "Enabled": true },
            "ACL": { "Enabled": state.callers().is_acl_enabled() },
        },
        "member": agent_member(&state, &record).await,
        "stats": {
            "raft": {
                "term": status.term.to_string(),
                "commit_index": status.commit.to_string(),
                "applied_index": status.applied.to_string(),
                "state": format!("{:?}", status.role),
                "num_peers": status.voters.len().saturating_sub(1).to_string(),
            },
        },
    });
    Ok(json_response(&state, &options, Index::default(), &response))
}

/// Upper limit of `num_schedulers`.
const SCHEDULERS_MAX: usize = 256;
/// The job types that every scheduler thread handles. `_core` is Nomad's name for garbage collection.
const SCHEDULER_TYPES: [&str; 5] = ["service", "batch", "system", "sysbatch", "_core"];

/// This server's scheduler threads. On a follower they plan evaluations that the leader hands out.
pub(crate) async fn schedulers(State(state): AppState, options: QueryOptions) -> ApiResult {
    let status = if state.snapshot().scheduler_settings().is_paused { "Paused" } else { "Started" };
    let scheduler = |number: usize| {
        let id = format!("{}-{number}", state.id());
        json!({ "id": id, "status": status, "enabled_schedulers": SCHEDULER_TYPES })
    };
    let all: Vec<_> = (1..=state.scheduler().threads()).map(scheduler).collect();
    let response = json!({ "server_id": state.id().to_string(), "schedulers": all });
    Ok(json_response(&state, &options, Index::default(), &response))
}

pub(crate) async fn scheduler_config(State(state): AppState, options: QueryOptions) -> ApiResult {
    let response = json!({
        "server_id": state.id().to_string(),
        "num_schedulers": state.scheduler().threads(),
        "enabled_schedulers": SCHEDULER_TYPES,
    });
    Ok(json_response(&state, &options, Index::default(), &response))
}

#[derive(Deserialize)]
pub(crate) struct SchedulerRequest {
    num_schedulers: usize,
    enabled_schedulers: Option<Vec<String>>,
}

/// Changes how many evaluations this server plans at once, until it is restarted.
pub(crate) async fn set_scheduler_config(
    State(state): AppState,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let SchedulerRequest { num_schedulers: count, enabled_schedulers: enabled } = read_body(&body)?;
    if count > SCHEDULERS_MAX {
        return Err(HttpError::bad_request(format!("invalid num_schedulers: at most {SCHEDULERS_MAX} are allowed")));
    }
    let names = enabled.unwrap_or_default();
    let has_all_types = SCHEDULER_TYPES.iter().all(|kind| *kind == "_core" || names.iter().any(|name| name == kind));
    if !names.is_empty() && !has_all_types {
        let reason =
            "invalid enabled_schedulers: every scheduler handles all job types; omit it, or set num_schedulers to 0";
        return Err(HttpError::bad_request(reason));
    }
    state.scheduler().set_threads(count);
    scheduler_config(State(state), options).await
}
