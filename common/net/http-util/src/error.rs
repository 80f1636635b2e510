//! API errors in the form that Nomad's clients expect: a status and plain text.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use bexpr::FilterError;

/// An HTTP status and the message for the user.
#[derive(Debug, PartialEq, Eq)]
pub struct HttpError {
    status: StatusCode,
    text: String,
}

/// An extension of a response with status 401 or 403: why the request was refused, for the audit log.
#[derive(Clone, Debug)]
pub struct RefusalReason(pub String);

impl HttpError {
    pub fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, text: text.into() }
    }

    pub fn status(&self) -> StatusCode {
        self.status
    }

    pub fn text(&self) -> &str {
        &self.text
    }

    /// The text without its hint, if the error is a refusal. Unlike other errors, those quote only names.
    pub fn refusal_reason(&self) -> Option<&str> {
        let is_refusal = matches!(self.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
        self.text.split("; ").next().filter(|_| is_refusal)
    }

    pub fn bad_request(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    pub fn forbidden(text: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, text)
    }

    pub fn not_found(text: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, text)
    }

    pub fn not_implemented(text: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_IMPLEMENTED, text)
    }

    pub fn internal(text: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    }
}

impl From<FilterError> for HttpError {
    fn from(error: FilterError) -> Self {
        Self::bad_request(error.to_string())
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let reason = self.refusal_reason().map(|reason| axum::Extension(RefusalReason(reason.to_owned())));
        (self.status, [(header::CONTENT_TYPE, "text/plain; charset=utf-8")], reason, self.text).into_response()
    }
}
