//! The servers' calls that create and delete dynamic host volumes. They run to their end even if the tunnel breaks.

use super::params::{HttpResult, json};
use crate::ApiState;
use agent_allocs::host_volumes::HostVolumeError;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use http_util::{HttpError, read_body};
use model::HostVolumeId;
use nomad_api::NodeVolume;
use usertext::one_line;

pub(super) async fn put(State(agent): State<ApiState>, Path(id): Path<String>, body: Bytes) -> HttpResult {
    let (id, volume) = parse(&id, &body)?;
    json(&detached(async move { agent.host_volumes.put(id, volume).await }).await?)
}

pub(super) async fn delete(State(agent): State<ApiState>, Path(id): Path<String>, body: Bytes) -> HttpResult {
    let (id, volume) = parse(&id, &body)?;
    json(&detached(async move { agent.host_volumes.delete(id, &volume.name).await }).await?)
}

fn parse(id: &str, body: &[u8]) -> Result<(HostVolumeId, NodeVolume), HttpError> {
    let id = id.parse().map_err(|_| HttpError::bad_request(format!("invalid volume ID `{id}`: expected a UUID")))?;
    Ok((id, read_body(body)?))
}

async fn detached<T: Send + 'static>(
    operation: impl Future<Output = Result<T, HostVolumeError>> + Send + 'static,
) -> Result<T, HttpError> {
    let outcome = tokio::spawn(operation).await.map_err(|error| HttpError::internal(error.to_string()))?;
    outcome.map_err(|error| {
        let status = match error {
            HostVolumeError::Busy(_) => StatusCode::CONFLICT,
            HostVolumeError::Parameter { .. } | HostVolumeError::Forbidden { .. } => StatusCode::BAD_REQUEST,
            HostVolumeError::Plugin { .. } | HostVolumeError::Io { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        };
        HttpError::new(status, one_line(&error))
    })
}
