//! Request bodies, with the server's size limit.

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{FromRequest, Request};
use axum::http::StatusCode;
use http_body_util::LengthLimitError;
use http_util::HttpError;
use server::ServerState;
use server::config::REQUEST_BYTES_MAX;
use std::error::Error;
use std::ops::Deref;
use std::sync::Arc;

/// A request body, read into memory.
pub struct RequestBody(Bytes);

impl Deref for RequestBody {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl FromRequest<Arc<ServerState>> for RequestBody {
    type Rejection = HttpError;

    async fn from_request(request: Request, state: &Arc<ServerState>) -> Result<Self, HttpError> {
        read(request.into_body(), state.request_bytes_max()).await.map(Self)
    }
}

/// Deserializes a body of Nomad's API.
pub fn read_body<T: serde::de::DeserializeOwned>(body: &[u8]) -> Result<T, HttpError> {
    if body.is_empty() {
        return Err(HttpError::bad_request("Request body is empty: expected a JSON object"));
    }
    http_util::read_body(body)
}

/// Reads a body of at most `bytes_max` bytes, whether or not the request says how long it is.
pub async fn read(body: Body, bytes_max: usize) -> Result<Bytes, HttpError> {
    to_bytes(body, bytes_max).await.map_err(|error| match error.source() {
        Some(cause) if cause.is::<LengthLimitError>() => too_large(bytes_max),
        _ => HttpError::bad_request(format!("failed to read request body: {error}")),
    })
}

fn too_large(bytes_max: usize) -> HttpError {
    let text = format!(
        "request body exceeds {bytes_max} bytes; split it, or raise `http_max_req_len` in the `limits` block of \
         the server configuration (at most {REQUEST_BYTES_MAX})"
    );
    HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, text)
}
