//! Forwards requests to the one server that can answer them, after this server has authorized them.

use crate::response::{ApiResult, HttpError};
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use cluster_state::ServerRecord;
use model::ServerId;
use serde::de::DeserializeOwned;
use server::ServerState;
use std::time::Duration;

const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
const REPLY_BYTES_MAX: usize = 16 << 20;

/// Marks a request that another server has authorized and forwarded. It is never forwarded again.
#[derive(Clone, Copy)]
pub struct FromServer;

pub async fn to_server(state: &ServerState, id: ServerId, request: Request) -> ApiResult {
    http_util::forward(state.membership().open_http_stream(id).await?, request).await
}

/// Gets what only the leader knows: from `own` on the leader, and elsewhere as JSON from its route at `path`.
pub async fn ask_leader<T: DeserializeOwned>(
    state: &ServerState,
    path: &str,
    own: impl FnOnce(&ServerState) -> T,
) -> Result<T, HttpError> {
    let leader = state.leader().ok_or_else(|| HttpError::internal("no leader is elected"))?;
    if leader == state.id() {
        return Ok(own(state));
    }

    // The time limit covers opening the stream and reading the body too.
    let failed = |error: &dyn std::fmt::Display| HttpError::internal(format!("failed to ask the leader: {error}"));
    let asked = async {
        let request = Request::get(path).body(Body::empty()).map_err(|error| failed(&error))?;
        let response = to_server(state, leader, request).await?;
        if !response.status().is_success() {
            return Err(failed(&format_args!("{}; it may be of an earlier release", response.status())));
        }
        let body = to_bytes(response.into_body(), REPLY_BYTES_MAX).await.map_err(|error| failed(&error))?;
        serde_json::from_slice(&body).map_err(|error| failed(&error))
    };
    let answer = tokio::time::timeout(LEADER_TIMEOUT, asked).await;
    answer.map_err(|_| HttpError::internal("the leader did not answer in time"))?
}

pub async fn leader(state: &ServerState) -> Result<ServerId, HttpError> {
    state.read_barrier().await?;
    state.leader().ok_or_else(|| HttpError::internal("No cluster leader: an election is in progress; try again"))
}

/// The server with this id or name. In Nomad's API, a name may end with the region.
pub fn find_server(state: &ServerState, wanted: &str) -> Option<ServerRecord> {
    let catalog = state.snapshot();
    let short = wanted.strip_suffix(&format!(".{}", state.region()));
    let by_name = |name: &str| catalog.cluster().servers().find(|server| server.name == name);
    let by_id = || catalog.cluster().server(ServerId(wanted.parse().ok()?));
    by_name(wanted).or_else(|| by_name(short?)).or_else(by_id).cloned()
}
