//! Snapshots under Nomad's routes.

use api_core::operator::snapshot::{self, Format};
use api_core::request::AppState;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, json_response, run_detached};
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, header};
use nomad_api::replies;
use serde_json::json;

pub(crate) async fn save(State(state): AppState, options: QueryOptions, headers: HeaderMap) -> ApiResult {
    // Nomad's own command verifies what it has downloaded, and has no other mark than Go's default.
    let is_go = headers.get(header::USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Go-http-client/"));
    let format = if state.compatibility_mode() || is_go { Format::Archive } else { Format::Plain };
    snapshot::save(&state, &options, format).await
}

pub(crate) async fn restore(State(state): AppState, options: QueryOptions, body: Body) -> ApiResult {
    run_detached(async move {
        let (applied, meta) =
            snapshot::restore(&state, &options, body, cluster_state::RestoreScope::Everything).await?;
        let reply = replies::SnapshotRestoreResponse { index: applied.index.0, restored: json!(meta) };
        Ok(json_response(&state, &options, applied.index, &reply))
    })
    .await
}

pub(crate) async fn plan_restore(State(state): AppState, options: QueryOptions, body: Body) -> ApiResult {
    let preview = snapshot::preview(&state, &options, body).await?;
    let changes = preview.changes.into_iter().map(|change| replies::RestoreChange {
        action: change.action().to_owned(),
        namespace: change.namespace,
        name: change.name,
        from_node: change.from,
        to_node: change.to,
    });
    let unplaced = preview.unplaced.into_iter().map(|(job, group, count)| replies::UnplacedGroup {
        namespace: job.namespace().to_owned(),
        job: job.name().to_owned(),
        group,
        count,
    });
    let reply = replies::RestorePlan { changes: changes.collect(), unplaced: unplaced.collect() };
    Ok(json_response(&state, &options, state.snapshot().index(), &reply))
}
