//! The servers' calls that work on host volumes. They run to their end even if the tunnel breaks.

use super::params::{HttpResult, json};
use crate::ApiState;
use agent_allocs::host_volumes::HostVolumeError;
use agent_volumes::VolumeError;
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
    json(&detached(agent.volume_data.clone().delete(id, volume.name)).await?)
}

pub(super) async fn call(State(agent): State<ApiState>, body: Bytes) -> HttpResult {
    json(&detached(agent.volume_data.clone().call(read_body(&body)?)).await?)
}

fn parse(id: &str, body: &[u8]) -> Result<(HostVolumeId, NodeVolume), HttpError> {
    let id = id.parse().map_err(|_| HttpError::bad_request(format!("invalid volume ID `{id}`: expected a UUID")))?;
    Ok((id, read_body(body)?))
}

async fn detached<T: Send + 'static, E: Into<VolumeError> + Send + 'static>(
    operation: impl Future<Output = Result<T, E>> + Send + 'static,
) -> Result<T, HttpError> {
    let outcome = tokio::spawn(operation).await.map_err(|error| HttpError::internal(error.to_string()))?;
    outcome.map_err(Into::into).map_err(|error| HttpError::new(status_of(&error), one_line(&error)))
}

fn status_of(error: &VolumeError) -> StatusCode {
    use HostVolumeError::{Busy, Copy, File, Forbidden, Io, Parameter, Plugin};
    match error {
        VolumeError::Busy(_) | VolumeError::Volume(Busy(_)) => StatusCode::CONFLICT,
        VolumeError::Refused(_) | VolumeError::Volume(Parameter { .. } | Forbidden { .. } | Copy { .. }) => {
            StatusCode::BAD_REQUEST
        }
        VolumeError::Failed(_)
        | VolumeError::File(_)
        | VolumeError::Identity(_)
        | VolumeError::Volume(Plugin { .. } | Io { .. } | File(_)) => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
