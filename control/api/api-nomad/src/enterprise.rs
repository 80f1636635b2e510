//! Routes that only Nomad Enterprise serves. Clients tell the editions apart by these responses.

use api_core::response::{ApiResult, HttpError};
use axum::http::{StatusCode, Uri};
use axum::response::IntoResponse;

pub(crate) async fn unavailable(uri: Uri) -> ApiResult {
    let text = format!("Nomad Enterprise only endpoint: {} is not supported by meshctl", uri.path());
    Err(HttpError::not_implemented(text))
}

/// meshctl needs no license.
pub(crate) async fn license() -> ApiResult {
    Ok(StatusCode::NO_CONTENT.into_response())
}
