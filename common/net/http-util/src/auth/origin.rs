//! Protects the API from cross-origin requests and DNS rebinding by pages in a browser on this machine.

use crate::HttpError;
use crate::server::tls::TlsConnection;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use std::net::IpAddr;

/// Marks a request whose `Host` header is not checked, because DNS rebinding gains nothing at its listener.
#[derive(Clone, Copy)]
pub(crate) struct AnyHost;

/// The web pages that the operator has allowed to use the API. An extension of the request.
#[derive(Clone)]
pub(crate) struct OriginPolicy {
    /// The configured `Access-Control-Allow-Origin`.
    pub allowed: Option<HeaderValue>,
}

/// Middleware for [`check_host`].
pub async fn reject_cross_origin(request: Request, next: Next) -> Response {
    match check_host(&request) {
        Ok(()) => next.run(request).await,
        Err(error) => error.into_response(),
    }
}

/// Rejects requests from foreign web pages. Some endpoints need no token, so a page must not reach them: neither
/// through a host name that it resolves to loopback (DNS rebinding), nor by a form or a websocket. Over TLS, the
/// certificate has proven the name.
pub fn check_host(request: &Request) -> Result<(), HttpError> {
    let headers = request.headers();
    let host = request.uri().host().or_else(|| text(headers, header::HOST));
    let extensions = request.extensions();
    let is_proven = || extensions.get::<TlsConnection>().is_some() || extensions.get::<AnyHost>().is_some();
    if host.is_some_and(|host| !is_local(host)) && !is_proven() {
        let reason =
            "invalid Host header: without TLS, only IP addresses and localhost are allowed, to prevent DNS rebinding";
        return Err(HttpError::forbidden(reason));
    }
    // Pages may come from an IP address, too, and from tasks and other programs on this machine.
    let origin = text(headers, header::ORIGIN).map(|origin| origin.split_once("://").map(|(_, host)| host));
    let is_own = origin.is_none_or(|origin| origin == text(headers, header::HOST)) && !is_cross_site_gc(request);
    if is_own || is_allowed_origin(request) {
        Ok(())
    } else {
        Err(HttpError::forbidden("cross-origin requests are not allowed"))
    }
}

fn is_allowed_origin(request: &Request) -> bool {
    let allowed = request.extensions().get::<OriginPolicy>().and_then(|policy| policy.allowed.as_ref());
    allowed.is_some_and(|allowed| allowed == "*" || Some(allowed) == request.headers().get(header::ORIGIN))
}

/// Whether another site triggers a node's garbage collection. In Nomad's API that is a GET, which a page can cause with
/// an image or a link, and to which browsers add no `Origin`.
fn is_cross_site_gc(request: &Request) -> bool {
    let path = request.uri().path();
    let site = request.headers().get("sec-fetch-site");
    path.starts_with("/v1/client/")
        && path.ends_with("/gc")
        && site.is_some_and(|site| site != "same-origin" && site != "none")
}

fn text(headers: &HeaderMap, name: header::HeaderName) -> Option<&str> {
    headers.get(name).map(|value| value.to_str().unwrap_or("?"))
}

fn is_local(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.rsplit_once(':').map_or(host, |(name, _)| name),
    };
    name == "localhost" || name.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::Body;

    #[test]
    fn only_addresses_and_localhost_are_local() {
        for host in ["127.0.0.1:4646", "localhost", "localhost:1", "[::1]:4646", "10.0.0.1", "127.0.0.1"] {
            assert!(is_local(host), "{host}");
        }
        for host in ["evil.example", "evil.example:4646", "localhost.evil.example", "", "null", "127.0.0.1.nip.io"] {
            assert!(!is_local(host), "{host}");
        }
    }

    #[test]
    fn a_web_page_uses_only_the_server_that_sent_it() {
        let is_allowed = |host: &str, origin: &str| {
            let request = Request::builder().uri("/v1/jobs").header("host", host).header("origin", origin);
            check_host(&request.body(Body::empty()).expect("a request")).is_ok()
        };
        for own in ["127.0.0.1:4646", "localhost:4646", "[::1]:4646"] {
            assert!(is_allowed(own, &format!("http://{own}")), "{own}");
            for page in ["http://203.0.113.1", "http://localhost:8080", "https://evil.example", "null"] {
                assert!(!is_allowed(own, page), "{page} at {own}");
            }
        }
        assert!(!is_allowed("evil.example:4646", "http://evil.example:4646"));
    }

    #[test]
    fn a_web_page_deletes_nothing_by_an_image() {
        let is_allowed = |path: &str, site: &str| {
            let request = Request::builder().uri(path).header("host", "127.0.0.1:4646").header("sec-fetch-site", site);
            check_host(&request.body(Body::empty()).expect("a request")).is_ok()
        };
        for path in ["/v1/client/gc", "/v1/client/gc?node_id=1", "/v1/client/allocation/1/gc"] {
            assert!(is_allowed(path, "same-origin") && is_allowed(path, "none"), "{path}");
            assert!(!is_allowed(path, "same-site") && !is_allowed(path, "cross-site"), "{path}");
        }
        for path in ["/v1/jobs", "/ui/jobs/gc"] {
            assert!(is_allowed(path, "cross-site"), "a link leads to {path}");
        }
    }
}
