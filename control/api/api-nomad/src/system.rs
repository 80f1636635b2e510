//! Maintenance operations that Nomad's clients can request.

use api_core::request::AppState;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, empty_response};
use axum::extract::State;
use cluster_state::Retention;
use server::leader::gc;

/// Accepts the request to reconcile job summaries. They are computed on demand, so there is nothing to do.
pub(crate) async fn reconcile_summaries(State(state): AppState, options: QueryOptions) -> ApiResult {
    Ok(empty_response(&state, &options, state.snapshot().index()))
}

pub(crate) async fn collect_garbage(State(state): AppState, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    let rows = gc::collect(state.replica(), Retention::NONE).await?;
    tracing::info!(rows, "garbage collection forced through the API");
    Ok(empty_response(&state, &options, state.snapshot().index()))
}
