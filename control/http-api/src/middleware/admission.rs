//! Admission of requests to Nomad's API. It is a single layer, because each layer would hold memory for every one of
//! thousands of blocking queries.

use super::{authz, region_forwarding, request_span};
use crate::nomad::events::grpc;
use crate::request::AppState;
use crate::request::offload;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use server::ServerState;
use std::sync::Arc;
use tonic::codegen::Service;
use tracing::Instrument;

/// Middleware that rejects cross-origin requests, forwards those for another region, and authorizes the rest. It counts
/// all rejections, including those by handlers.
pub(crate) fn run(State(state): AppState, request: Request, mut next: Next) -> impl Future<Output = Response> {
    let span = request_span(&request);
    let route = request.extensions().get::<axum::extract::MatchedPath>();
    let timing = route.and_then(|route| crate::metrics::operations::timing_of(request.method(), route.as_str()));
    let started_at = std::time::Instant::now();
    state.replica().timings().count("nomad.nomad.rpc.request");
    let admitted = Box::pin(admit(Arc::clone(&state), request));
    async move {
        let response = match admitted.await {
            Ok((request, watch)) if offload::has_filter(&request) => {
                Box::pin(authz::run_filtered(request, watch, next)).await
            }
            Ok((request, None)) => next.call(request).await.unwrap_or_else(|never| match never {}),
            Ok((request, Some(watch))) => Box::pin(watch.run(request, next)).await,
            Err(response) => response,
        };
        state.rejections().count_http(response.status());
        if let Some(name) = timing {
            state.replica().timings().measure(name, started_at);
        }
        response
    }
    .instrument(span)
}

async fn admit(state: Arc<ServerState>, request: Request) -> Result<(Request, Option<authz::TokenWatch>), Response> {
    http_util::check_host(&request).map_err(IntoResponse::into_response)?;
    let request = region_forwarding::forward_if_remote(&state, request).await?;
    let grpc_state = (request.uri().path() == grpc::FOLLOW_PATH).then(|| Arc::clone(&state));
    authz::authorize(state, authz::Port::Nomad, request).await.map_err(|error| match grpc_state {
        Some(state) => {
            state.rejections().count_http(error.status());
            grpc::to_status(error).into_http()
        }
        None => error.into_response(),
    })
}
