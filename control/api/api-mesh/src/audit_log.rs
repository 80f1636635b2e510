//! Searches and verifies the audit logs of all servers. Each server reads its own files.

use api_core::operator::forwarding::{find_server, to_server};
use api_core::request::AppState;
use api_core::response::{ApiResult, HttpError};
use audit::{Found, Query, SEARCH_PATH, Search, Unanswered, VERIFY_PATH, Verification, VerifyReply};
use axum::Json;
use axum::body::{Body, to_bytes};
use axum::extract::rejection::QueryRejection;
use axum::extract::{self, Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use cluster_state::ServerRecord;
use futures::future::join_all;
use ordered::SharedSort;
use serde::de::DeserializeOwned;
use server::ServerState;
use server::audit_log::{self, AuditError};
use std::time::Duration;

/// Both leave a server the time that it allows itself.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(8);
const VERIFY_TIMEOUT: Duration = Duration::from_secs(28);
const REPLY_BYTES_MAX: usize = 32 << 20;

type Parameters = Result<extract::Query<Query>, QueryRejection>;

pub(crate) async fn search(State(state): AppState, query: Parameters) -> ApiResult {
    let query = query.map_err(|error| HttpError::bad_request(error.body_text()))?.0;
    let search = parse(&query)?;
    let own = search_own(&state, &query);
    let (found, unanswered) = ask_all(&state, &query, SEARCH_PATH, SEARCH_TIMEOUT, own).await?;
    Ok(Json(search.merge(found, unanswered)).into_response())
}

pub(crate) async fn verify(State(state): AppState, query: Parameters) -> ApiResult {
    let query = query.map_err(|error| HttpError::bad_request(error.body_text()))?.0;
    let own = verify_own(&state);
    let (servers, unanswered) = ask_all(&state, &query, VERIFY_PATH, VERIFY_TIMEOUT, own).await?;
    Ok(Json(VerifyReply { servers, unanswered }).into_response())
}

/// Serves [`SEARCH_PATH`] to other servers.
pub(crate) async fn answer_search(State(state): AppState, Json(query): Json<Query>) -> ApiResult {
    Ok(Json(search_own(&state, &query).await?).into_response())
}

/// Serves [`VERIFY_PATH`] to other servers.
pub(crate) async fn answer_verify(State(state): AppState) -> ApiResult {
    Ok(Json(verify_own(&state).await?).into_response())
}

async fn search_own(state: &ServerState, query: &Query) -> Result<Found, HttpError> {
    state.audit_log().search(parse(query)?).await.map_err(failed)
}

async fn verify_own(state: &ServerState) -> Result<Verification, HttpError> {
    // A server that has just started may not have applied its last checkpoint yet.
    state.read_barrier().await?;
    let checkpoint = state.snapshot().cluster().audit_checkpoint(state.id());
    state.audit_log().verify(checkpoint).await.map_err(failed)
}

fn parse(query: &Query) -> Result<Search, HttpError> {
    Search::new(query, audit_log::now()).map_err(|error| HttpError::bad_request(error.to_string()))
}

fn failed(error: AuditError) -> HttpError {
    HttpError::internal(error.to_string())
}

/// The answers of the servers that the query is for, by name. `own` gives this server's.
async fn ask_all<T: DeserializeOwned>(
    state: &ServerState,
    query: &Query,
    path: &str,
    limit: Duration,
    own: impl Future<Output = Result<T, HttpError>>,
) -> Result<(Vec<T>, Vec<Unanswered>), HttpError> {
    let unknown =
        || HttpError::not_found(format!("no server is named `{}`; see `meshctl server members`", query.server));
    let mut servers: Vec<ServerRecord> = match query.server.as_str() {
        "" => state.snapshot().cluster().servers().cloned().collect(),
        name => vec![find_server(state, name).ok_or_else(unknown)?],
    };
    servers.shared_sort_by(|one, other| one.name.cmp(&other.name));

    // Ask all servers at once, each with its own timeout.
    let mut own = Some(own);
    let mut asked = Vec::new();
    for server in &servers {
        let own = own.take_if(|_| server.id == state.id());
        asked.push(tokio::time::timeout(limit, async move {
            match own {
                Some(own) => own.await,
                None => ask(state, server, path, query).await,
            }
        }));
    }

    // A server that fails is listed as unanswered, and does not fail the request.
    let mut answers = Vec::new();
    let mut unanswered = Vec::new();
    for (answer, server) in join_all(asked).await.into_iter().zip(&servers) {
        match answer.unwrap_or_else(|_| Err(HttpError::internal(format!("no answer within {} s", limit.as_secs())))) {
            Ok(answer) => answers.push(answer),
            Err(error) => unanswered.push(Unanswered { server: server.name.clone(), reason: error.text().to_owned() }),
        }
    }
    Ok((answers, unanswered))
}

async fn ask<T: DeserializeOwned>(
    state: &ServerState,
    server: &ServerRecord,
    path: &str,
    query: &Query,
) -> Result<T, HttpError> {
    let request = Request::post(path).header(CONTENT_TYPE, "application/json");
    let request = request.body(Body::from(http_util::encode_json(query, false)?));
    let request = request.map_err(|error| HttpError::internal(error.to_string()))?;
    let (parts, body) = to_server(state, server.id, request).await?.into_parts();
    let body = to_bytes(body, REPLY_BYTES_MAX).await.map_err(|error| HttpError::internal(error.to_string()))?;
    if !parts.status.is_success() {
        return Err(HttpError::internal(String::from_utf8_lossy(&body)));
    }
    serde_json::from_slice(&body).map_err(|error| HttpError::internal(format!("invalid answer: {error}")))
}
