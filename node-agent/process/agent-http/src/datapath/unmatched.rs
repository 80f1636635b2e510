//! `/v1/mesh/unmatched`: the recent calls on this node that have matched nothing.

use super::NamespaceQuery;
use crate::authz::Caller;
use crate::{ApiState, json_body};
use axum::Extension;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use http_util::HttpError;
use traffic::unmatched::{Hints, UnmatchedCalls};

/// The list has parts of requests, so it takes the permission of a tap.
pub(crate) async fn list(
    State(agent): State<ApiState>,
    Query(scope): Query<NamespaceQuery>,
    caller: Option<Extension<Caller>>,
) -> Result<Response, HttpError> {
    let namespaces = agent.authorizer.tappable(caller.as_deref(), scope.names(), &agent.routing).await?;
    let _permit = agent.acquire_reader_permit()?;
    let listed = tokio::task::spawn_blocking(move || {
        let routing = agent.routing.borrow().clone().unwrap_or_default();
        let domain = &agent.config().dns.options.domain;
        agent.unmatched.list(&Hints { routing: &routing, domain, namespaces: namespaces.as_ref() })
    });
    let calls = listed.await.map_err(|error| HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    Ok(json_body(StatusCode::OK, &UnmatchedCalls { calls, nodes_missing: 0 }))
}
