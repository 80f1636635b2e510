//! This server's scheduler threads. On a follower they plan evaluations that the leader hands out.

use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::State;
use http_util::read_body;
use model::Index;
use serde::Deserialize;
use serde_json::json;
use server::ServerState;
use server::cluster::members::nomad_name;
use server::scheduling::JobKinds;

/// Upper limit of `num_schedulers`.
const SCHEDULERS_MAX: usize = 256;

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    let status = if state.snapshot().cluster().scheduler_settings().is_paused { "Paused" } else { "Started" };
    let kinds = state.scheduler().kinds().names();
    let started = nomad_api::rfc3339(state.started_at());
    let scheduler = |number: usize| {
        // The threads share one queue, so none has a state of its own.
        let id = format!("{}-{number}", state.id());
        json!({ "id": id, "status": status, "workload_status": "Unknown", "enabled_schedulers": kinds, "started": started })
    };
    let all: Vec<_> = (1..=state.scheduler().threads()).map(scheduler).collect();
    let response = json!({ "server_id": server_id(&state), "schedulers": all });
    Ok(json_response(&state, &options, Index::default(), &response))
}

pub(crate) async fn config(State(state): AppState, options: QueryOptions) -> ApiResult {
    let response = json!({
        "server_id": server_id(&state),
        "num_schedulers": state.scheduler().threads(),
        "enabled_schedulers": state.scheduler().kinds().names(),
    });
    Ok(json_response(&state, &options, Index::default(), &response))
}

#[derive(Deserialize)]
struct ConfigRequest {
    num_schedulers: usize,
    /// Without any, the types stay as they are.
    enabled_schedulers: Option<Vec<String>>,
}

/// Changes how many evaluations this server plans at once, and of which jobs, until it is restarted.
pub(crate) async fn set_config(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let invalid = |reason: &dyn std::fmt::Display| {
        if !state.compatibility_mode() {
            return HttpError::bad_request(format!("Invalid request: {reason}"));
        }
        // Nomad's clients compare the whole text.
        tracing::warn!(%reason, "refused to change the scheduler workers");
        HttpError::bad_request("Invalid request")
    };

    // Check the whole request before either setting changes.
    let request: ConfigRequest = read_body(&body).map_err(|error: HttpError| invalid(&error.text()))?;
    if request.num_schedulers > SCHEDULERS_MAX {
        return Err(invalid(&format!("invalid num_schedulers: at most {SCHEDULERS_MAX} are allowed")));
    }
    if let Some(names) = request.enabled_schedulers.filter(|names| !names.is_empty()) {
        let kinds = JobKinds::parse(names.iter().map(String::as_str)).map_err(|error| invalid(&error))?;
        if state.compatibility_mode() && !names.iter().any(|name| name == "_core") {
            return Err(invalid(&"enabled_schedulers must include _core"));
        }
        state.scheduler().set_kinds(kinds);
    }
    state.scheduler().set_threads(request.num_schedulers);
    config(State(state), options).await
}

fn server_id(state: &ServerState) -> String {
    if state.compatibility_mode() { nomad_name(state.config(), state.name()) } else { state.id().to_string() }
}
