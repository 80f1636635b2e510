//! The bodies of requests, as far as this server accepts them.

use super::answer::HttpError;
use crate::config::REQUEST_BYTES_MAX;
use crate::raft::replica::ServerState;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{FromRequest, Request};
use axum::http::StatusCode;
use http_body_util::LengthLimitError;
use std::error::Error;
use std::ops::Deref;
use std::sync::Arc;

/// The whole body of a request.
pub(super) struct Whole(Bytes);

impl Deref for Whole {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl FromRequest<Arc<ServerState>> for Whole {
    type Rejection = HttpError;

    async fn from_request(request: Request, member: &Arc<ServerState>) -> Result<Self, HttpError> {
        read(request.into_body(), member.request_bytes_max).await.map(Self)
    }
}

/// Reads a body of at most `bytes_max` bytes, whether or not the request says how long it is.
pub(super) async fn read(body: Body, bytes_max: usize) -> Result<Bytes, HttpError> {
    to_bytes(body, bytes_max).await.map_err(|error| match error.source() {
        Some(cause) if cause.is::<LengthLimitError>() => too_long(bytes_max),
        _ => HttpError::bad_request(format!("the body cannot be read: {error}")),
    })
}

fn too_long(bytes_max: usize) -> HttpError {
    let text = format!(
        "the request has more than {bytes_max} bytes; split it, or set `http_max_req_len` in `limits` in the servers' \
         configuration, to {REQUEST_BYTES_MAX} at most"
    );
    HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, text)
}
