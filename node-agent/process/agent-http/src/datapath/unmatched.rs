//! `/v1/mesh/unmatched`: the recent calls on this node that have matched nothing.

use super::NamespaceQuery;
use crate::authz::{Caller, LIST_ALLOCS, TAP};
use crate::{ApiState, json_body};
use axum::Extension;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use http_util::HttpError;
use serde::Deserialize;
use std::collections::BTreeSet;
use traffic::unmatched::{Hints, UnmatchedCalls};

#[derive(Deserialize)]
pub(crate) struct ReadableQuery {
    /// The namespaces whose services the causes may name, separated by commas. A server sets it for its caller.
    readable: Option<String>,
}

/// The list has parts of requests, so it takes the permission of a tap.
pub(crate) async fn list(
    State(agent): State<ApiState>,
    Query(scope): Query<NamespaceQuery>,
    Query(ReadableQuery { readable }): Query<ReadableQuery>,
    caller: Option<Extension<Caller>>,
) -> Result<Response, HttpError> {
    let namespaces =
        agent.authorizer.permitted_namespaces(caller.as_deref(), TAP, scope.names(), &agent.routing).await?;
    let readable = readable.map(|names| names.split(',').map(str::to_owned).collect());
    // A token may have the logs of a namespace without the right to read jobs anywhere.
    let mut readable = agent
        .authorizer
        .permitted_namespaces(caller.as_deref(), LIST_ALLOCS, readable, &agent.routing)
        .await
        .unwrap_or(Some(BTreeSet::new()));
    if let Some(readable) = &mut readable {
        readable.extend(namespaces.iter().flatten().cloned());
    }
    let _permit = agent.acquire_reader_permit()?;
    let listed = tokio::task::spawn_blocking(move || {
        let routing = agent.routing.borrow().clone().unwrap_or_default();
        let domain = &agent.config().dns.options.domain;
        agent.unmatched.list(namespaces.as_ref(), &Hints { routing: &routing, domain, namespaces: readable.as_ref() })
    });
    let calls = listed.await.map_err(|error| HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    Ok(json_body(StatusCode::OK, &UnmatchedCalls { calls, nodes_missing: 0 }))
}
