//! Errors in the form that Consul's clients know.

use api_core::response::HttpError;
use axum::http::StatusCode;
use serde::de::DeserializeOwned;
use server::ServerState;

/// Reads a request body that is a JSON object.
pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, HttpError> {
    // serde would take the items of a list for the fields in their order.
    if body.trim_ascii_start().starts_with(b"[") {
        return Err(HttpError::bad_request("Request decode failed: expected a JSON object, not a list"));
    }
    http_util::read_body(body)
        .map_err(|error| HttpError::bad_request(format!("Request decode failed: {}", error.text())))
}

/// Consul's servers report a request that is well-formed but invalid with status 500. So does compatibility mode.
pub(crate) fn as_server_error(state: &ServerState, error: HttpError) -> HttpError {
    if state.compatibility_mode() && error.status() == StatusCode::BAD_REQUEST {
        HttpError::internal(error.text())
    } else {
        error
    }
}

/// The part of Go's error for a duration that clients look for.
pub(crate) fn invalid_duration(text: &str) -> String {
    format!("time: invalid duration {text:?}; expected a duration such as 15s")
}
