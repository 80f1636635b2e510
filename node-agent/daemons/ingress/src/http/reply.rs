//! Responses that the ingress makes itself.

use crate::telemetry::record::Cause;
use bytes::Bytes;
use http::StatusCode;
use http_codec::{Headers, name};

#[derive(Clone, Debug, PartialEq)]
pub struct Reply {
    pub status: u16,
    pub headers: Headers,
    pub body: Bytes,
    /// Why the request has failed, or is refused.
    pub cause: Option<Cause>,
}

impl Reply {
    pub fn empty(status: u16) -> Self {
        Self { status, headers: Headers::default(), body: Bytes::new(), cause: None }
    }

    pub fn text(status: u16, text: impl Into<Bytes>) -> Self {
        Self::with_type(status, "text/plain; charset=utf-8", text.into())
    }

    pub fn html(status: u16, page: impl Into<Bytes>) -> Self {
        Self::with_type(status, "text/html; charset=utf-8", page.into())
    }

    /// A redirect with the body that servers written in Go send.
    pub fn redirect(status: u16, location: &str, method: &str) -> Self {
        let escapes = [('&', "&amp;"), ('<', "&lt;"), ('>', "&gt;"), ('"', "&#34;"), ('\'', "&#39;")];
        let mut link = location.to_owned();
        for (character, escape) in escapes {
            link = link.replace(character, escape);
        }
        let reason = StatusCode::from_u16(status).ok().and_then(|status| status.canonical_reason()).unwrap_or_default();
        let mut reply = match method {
            "GET" | "HEAD" => Self::html(status, format!("<a href=\"{link}\">{reason}</a>.\n\n")),
            _ => Self::empty(status),
        };
        reply.headers.append(name::LOCATION, location);
        reply
    }

    /// Sets the cause that the access log and the metrics give for this reply.
    pub fn because(self, cause: Cause) -> Self {
        Self { cause: Some(cause), ..self }
    }

    fn with_type(status: u16, content_type: &str, body: Bytes) -> Self {
        Self { status, headers: Headers::from_iter([(name::CONTENT_TYPE, content_type)]), body, cause: None }
    }
}
