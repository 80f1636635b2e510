//! `/v1/mesh`: inspection of this node's data path.

use super::authz::Caller;
use super::{ApiState, json_body};
use axum::Extension;
use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use bpf_loader::one_line;
use futures::{TryFutureExt, stream};
use nomad_api::routes::{EventQuery, FlowQuery, TraceQuery};
use std::convert::Infallible;

pub(super) async fn routes(State(agent): State<ApiState>, caller: Option<Extension<Caller>>) -> Response {
    match agent.data_path.report().and_then(|report| agent.data_path.count_connections(report)).await {
        Ok(mut report) => {
            agent.ingress.add_to_report(&mut report).await;
            agent.authorizer.hide_alloc_ids(caller.as_deref(), &mut report).await;
            json_body(StatusCode::OK, &report)
        }
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, one_line(&error)).into_response(),
    }
}

pub(super) async fn flows(State(agent): State<ApiState>, Query(query): Query<FlowQuery>) -> Response {
    match agent.data_path.flows(query).await {
        Ok(report) => json_body(StatusCode::OK, &report),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, one_line(&error)).into_response(),
    }
}

/// Streams one line of JSON for each event, until the client disconnects.
pub(super) async fn events(State(agent): State<ApiState>, Query(query): Query<EventQuery>) -> Response {
    let events = match agent.data_path.subscribe(query).await {
        Ok(events) => events,
        Err(error) => return (StatusCode::BAD_REQUEST, one_line(&error)).into_response(),
    };
    let lines = stream::unfold(events, |mut events| async move {
        let mut line = serde_json::to_vec(&events.recv().await?).ok()?;
        line.push(b'\n');
        Some((Ok::<_, Infallible>(line), events))
    });
    ([(header::CONTENT_TYPE, "application/json")], Body::from_stream(lines)).into_response()
}

pub(super) async fn trace(State(agent): State<ApiState>, Query(query): Query<TraceQuery>) -> Response {
    match agent.data_path.trace(query).await {
        Ok(report) => json_body(StatusCode::OK, &report),
        Err(error) => (StatusCode::BAD_REQUEST, one_line(&error)).into_response(),
    }
}
