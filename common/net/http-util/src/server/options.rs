//! How an HTTP API listens, apart from its main address and its certificate.

use crate::auth::origin::OriginPolicy;
use crate::{InsecureListenerError, TlsFiles, UnixSocket};
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use axum::middleware::map_response;
use axum::response::Response;
use axum::{Extension, Router};
use std::net::SocketAddr;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListenerOptions {
    pub more_addresses: Vec<SocketAddr>,
    pub unix_sockets: Vec<UnixSocket>,
    /// Whether other machines may connect without TLS, or without having to authenticate.
    pub allow_insecure: bool,
    /// Whether a listener that has a certificate rejects plain HTTP from loopback, too.
    pub require_tls: bool,
    /// Added to every response.
    pub response_headers: Vec<(String, String)>,
    /// `None` is the default.
    pub handshake_timeout: Option<std::time::Duration>,
}

impl ListenerOptions {
    /// Checks whether an API with this certificate may listen at the address and with these options.
    pub fn check(
        &self,
        address: Option<SocketAddr>,
        tls: Option<&TlsFiles>,
        needs_tokens: bool,
    ) -> Result<(), InsecureListenerError> {
        if let Some((name, _)) = self.response_headers.iter().find(|header| parse_header(header).is_none()) {
            return Err(InsecureListenerError::ResponseHeader(name.clone()));
        }
        let mut checked = address.iter().chain(&self.more_addresses).filter(|_| !self.allow_insecure);
        checked.try_for_each(|address| TlsFiles::check(tls, *address, needs_tokens))
    }

    /// Adds the response headers, and what they mean for requests from web pages.
    pub(crate) fn apply(&self, router: Router) -> Router {
        if self.response_headers.is_empty() {
            return router;
        }
        let headers: HeaderMap = self.response_headers.iter().filter_map(parse_header).collect();
        let policy = OriginPolicy { allowed: headers.get(header::ACCESS_CONTROL_ALLOW_ORIGIN).cloned() };
        let add_headers = map_response(move |mut response: Response| {
            response.headers_mut().extend(headers.clone());
            std::future::ready(response)
        });
        Router::new().fallback_service(router).layer((add_headers, Extension(policy)))
    }
}

/// Returns `None` for an invalid header, and for those that frame the message.
fn parse_header((name, value): &(String, String)) -> Option<(HeaderName, HeaderValue)> {
    let framing = [header::CONTENT_LENGTH, header::TRANSFER_ENCODING, header::CONTENT_ENCODING, header::UPGRADE];
    let name = HeaderName::try_from(name).ok().filter(|name| !framing.contains(name))?;
    Some((name, HeaderValue::from_bytes(value.as_bytes()).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_address_needs_tls_unless_that_is_waived() {
        let loopback = SocketAddr::from(([127, 0, 0, 1], 1));
        let public = SocketAddr::from(([10, 0, 0, 1], 1));
        let options = ListenerOptions { more_addresses: vec![public], ..ListenerOptions::default() };
        assert_eq!(options.check(Some(loopback), None, true), Err(InsecureListenerError::WithoutTls(public)));
        assert_eq!(ListenerOptions { allow_insecure: true, ..options }.check(Some(public), None, false), Ok(()));
    }

    #[test]
    fn invalid_response_headers_are_refused() {
        for (name, value, is_valid) in
            [("X-A", "b", true), ("X A", "b", false), ("X-A", "b\r\nc: d", false), ("Content-Length", "1", false)]
        {
            let response_headers = vec![(name.to_owned(), value.to_owned())];
            let options = ListenerOptions { response_headers, ..ListenerOptions::default() };
            assert_eq!(options.check(None, None, true).is_ok(), is_valid, "{name}: {value}");
        }
    }
}
