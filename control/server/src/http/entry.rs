//! What every request passes before its handler. It is a single layer, as each one would keep room for the request while
//! thousands of them wait for news.

use super::{event_rpc, needs, offload, regions};
use crate::raft::replica::ServerState;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use std::sync::Arc;
use tonic::codegen::Service;

/// Middleware that refuses web pages of others, sends requests for another region there, and checks the permission. It
/// counts what is refused, also by handlers.
pub(super) fn enter(
    State(member): State<Arc<ServerState>>,
    request: Request,
    mut next: Next,
) -> impl Future<Output = Response> {
    let admitted = Box::pin(admit(Arc::clone(&member), request));
    async move {
        let answer = match admitted.await {
            Ok((request, watch)) if offload::has_filter(&request) => {
                Box::pin(needs::run_filtered(request, watch, next)).await
            }
            Ok((request, None)) => next.call(request).await.unwrap_or_else(|never| match never {}),
            Ok((request, Some(watch))) => Box::pin(watch.run(request, next)).await,
            Err(answer) => answer,
        };
        member.rejections.count_http(answer.status());
        answer
    }
}

async fn admit(member: Arc<ServerState>, request: Request) -> Result<(Request, Option<needs::Watch>), Response> {
    http_util::check_host(&request).map_err(IntoResponse::into_response)?;
    let request = regions::pass_on(&member, request).await?;
    let followed = (request.uri().path() == event_rpc::FOLLOW).then(|| Arc::clone(&member));
    needs::let_in(member, request).await.map_err(|refusal| match followed {
        Some(member) => {
            member.rejections.count_http(refusal.status());
            event_rpc::status(refusal).into_http()
        }
        None => refusal.into_response(),
    })
}
