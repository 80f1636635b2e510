//! The servers' calls that store, read and remove the blobs of pushed images.

use super::params::{HttpResult, json};
use crate::ApiState;
use agent_core::node::driver_set;
use axum::body::{Body, Bytes};
use axum::extract::{Path, State};
use axum::response::IntoResponse;
use futures::{StreamExt, TryStreamExt, stream};
use http_util::{HttpError, read_body};
use images::BlobStore;
use nomad_api::pushed_images::BlobCall;
use std::io;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use usertext::one_line;

const CHUNK_BYTES: usize = 256 << 10;

pub(super) async fn call(State(agent): State<ApiState>, body: Bytes) -> HttpResult {
    let call: BlobCall = read_body(&body)?;
    let blobs = blobs_of(&agent, &call.namespace)?;
    let sizes = tokio::task::spawn_blocking(move || {
        call.touch.iter().try_for_each(|id| blobs.touch(id))?;
        if let Some(keep) = &call.keep {
            blobs.retain(keep, Duration::from_secs(call.grace_s))?;
        }
        Ok(blobs.sizes())
    });
    json(&sizes.await.map_err(|error| HttpError::internal(error.to_string()))?.map_err(failure)?)
}

pub(super) async fn read(State(agent): State<ApiState>, Path((namespace, id)): Path<(String, String)>) -> HttpResult {
    let file = tokio::fs::File::from_std(blobs_of(&agent, &namespace)?.open(&id).map_err(failure)?);
    let chunks = stream::try_unfold(file, |mut file| async move {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        io::Result::Ok((file.read_buf(&mut chunk).await? > 0).then_some((chunk, file)))
    });
    Ok(Body::from_stream(chunks).into_response())
}

pub(super) async fn write(
    State(agent): State<ApiState>,
    Path((namespace, id, bytes_max)): Path<(String, String, u64)>,
    body: Body,
) -> HttpResult {
    let chunks = body.into_data_stream().map_err(io::Error::other).boxed();
    json(&blobs_of(&agent, &namespace)?.receive(id, chunks, bytes_max).await.map_err(failure)?)
}

fn blobs_of(agent: &ApiState, namespace: &str) -> Result<BlobStore, HttpError> {
    model::namespace::check_name(namespace).map_err(|error| HttpError::bad_request(error.to_string()))?;
    Ok(driver_set::image_store(&agent.config).blobs(namespace))
}

fn failure(error: images::Error) -> HttpError {
    tracing::warn!(error = one_line(&error), "failed to store or read a blob of a pushed image");
    match error {
        images::Error::OverQuota(_) | images::Error::DigestMismatch { .. } => HttpError::bad_request(one_line(&error)),
        _ => HttpError::internal(one_line(&error)),
    }
}
