//! Routes that only Nomad Enterprise serves. Clients tell the editions apart by these responses.

use crate::response::HttpError;
use axum::http::{StatusCode, Uri};

pub(crate) async fn unavailable(uri: Uri) -> HttpError {
    HttpError::not_implemented(format!("Nomad Enterprise only endpoint: {} is not supported by meshctl", uri.path()))
}

/// meshctl needs no license.
pub(crate) async fn license() -> StatusCode {
    StatusCode::NO_CONTENT
}
