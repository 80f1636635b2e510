//! Snapshots under Consul's routes. They hold the whole state, including what belongs to Nomad's API.

use super::{OperatorRequest, require_trusted_nodes};
use api_core::operator::snapshot::{self, Format};
use api_core::request::AppState;
use api_core::response::{ApiResult, run_detached};
use axum::body::Body;
use axum::extract::State;
use axum::response::IntoResponse;

pub(crate) async fn save(State(state): AppState, request: OperatorRequest) -> ApiResult {
    require_trusted_nodes(&state)?;
    snapshot::save(&state, &request.options, Format::Archive).await
}

pub(crate) async fn restore(State(state): AppState, request: OperatorRequest, body: Body) -> ApiResult {
    require_trusted_nodes(&state)?;
    run_detached(async move { snapshot::restore(&state, &request.options, body).await.map(|_| ().into_response()) })
        .await
}
