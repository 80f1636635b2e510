//! Serves the web interface. It uses the same API as other clients, with the token that its user enters.

use api_core::response::{ApiResult, HttpError};
use axum::http::{HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Redirect};

/// Disables content sniffing and referrers, and makes browsers revalidate so that they pick up an upgrade.
const HEADERS: [(HeaderName, HeaderValue); 3] = [
    (header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    (header::REFERRER_POLICY, HeaderValue::from_static("no-referrer")),
    (header::CACHE_CONTROL, HeaderValue::from_static("no-cache")),
];

pub(crate) async fn redirect() -> ApiResult {
    Ok(Redirect::to(ui::ROOT).into_response())
}

/// The path is not decoded, because names in a page's URL may contain escapes that a decoder would reject.
pub(crate) async fn file(uri: Uri) -> ApiResult {
    let path = uri.path().strip_prefix(ui::ROOT).unwrap_or_default();
    let missing = || HttpError::new(StatusCode::NOT_FOUND, format!("file not found: {path}"));
    let file = ui::file(path).ok_or_else(missing)?;
    let file_headers = [
        (header::CONTENT_TYPE, file.content_type),
        (header::CONTENT_SECURITY_POLICY, ui::content_security_policy(path)),
    ];
    Ok((HEADERS, file_headers, file.text).into_response())
}
