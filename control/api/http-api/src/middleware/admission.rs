//! Admission of requests to Nomad's API. It is a single layer, because each layer would hold memory for every one of
//! thousands of blocking queries.

use super::audit_trail::Trail;
use super::node_access::Denied;
use super::{author, authz, region_forwarding, request_span};
use api_core::request::{AppState, offload};
use api_core::response::HttpError;
use api_mesh::metrics::operations::timing_of;
use api_nomad::events::grpc;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http_util::RefusalReason;
use server::ServerState;
use std::sync::Arc;
use tracing::Instrument;

/// Middleware that rejects cross-origin requests, forwards those for another region, and authorizes the rest. It counts
/// all rejections, including those by handlers.
pub(crate) fn run(State(state): AppState, request: Request, next: Next) -> impl Future<Output = Response> {
    let span = request_span(&request);
    let route = request.extensions().get::<axum::extract::MatchedPath>();
    let timing = route.and_then(|route| timing_of(request.method(), route.as_str()));
    let started_at = std::time::Instant::now();
    state.replica().timings().count("nomad.nomad.rpc.request");
    let admitted = Box::pin(admit(Arc::clone(&state), request));
    async move {
        let response = match admitted.await {
            Ok((request, watch, trail)) => {
                let response = match watch {
                    watch if offload::has_filter(&request) => Box::pin(authz::run_filtered(request, watch, next)).await,
                    None => author::run(request, next).await,
                    Some(watch) => Box::pin(watch.run(request, next)).await,
                };
                trail.finish(response).await
            }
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

async fn admit(state: Arc<ServerState>, mut request: Request) -> Result<authz::Admitted, Response> {
    let mut trail = Box::new(Trail::begin(&state, authz::Port::Nomad, &mut request));
    let denial = request.extensions().get().map(|&Denied(hint)| HttpError::forbidden(hint));
    if let Some(error) = denial.or_else(|| http_util::check_host(&request).err()) {
        trail.reject(&error);
        return Err(error.into_response());
    }
    let request = match region_forwarding::forward_if_remote(&state, request).await {
        Ok(request) => request,
        // This server has refused to forward it.
        Err(response) if response.extensions().get::<RefusalReason>().is_some() => {
            return Err(trail.finish(response).await);
        }
        Err(response) => return Err(response),
    };
    let grpc_state = (request.uri().path() == grpc::FOLLOW_PATH).then(|| Arc::clone(&state));
    let authorized = authz::authorize(state, authz::Port::Nomad, request, &mut trail).await;
    authz::conclude(authorized, trail).await.map_err(|error| match grpc_state {
        Some(state) => {
            state.rejections().count_http(error.status());
            grpc::to_status(error).into_http()
        }
        None => error.into_response(),
    })
}
