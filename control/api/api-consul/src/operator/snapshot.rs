//! Snapshots under Consul's routes. They hold the whole state, but a restore takes only Consul's data from them.

use super::{OperatorRequest, require_trusted_nodes};
use api_core::operator::snapshot::{self, Format};
use api_core::request::AppState;
use api_core::response::{ApiResult, run_detached};
use axum::body::Body;
use axum::extract::State;
use axum::response::IntoResponse;
use cluster_state::RestoreScope;

pub(crate) async fn save(State(state): AppState, request: OperatorRequest) -> ApiResult {
    require_trusted_nodes(&state)?;
    snapshot::save(&state, &request.options, Format::Archive).await
}

pub(crate) async fn restore(State(state): AppState, request: OperatorRequest, body: Body) -> ApiResult {
    require_trusted_nodes(&state)?;
    run_detached(async move {
        snapshot::restore(&state, &request.options, body, RestoreScope::Consul).await.map(|_| ().into_response())
    })
    .await
}
