//! HTTP probes: each request has a connection of its own, also after a redirect. Bodies are not read.

use super::ProbeResult;
use super::connect::{connect, resolve};
use super::error::ProbeError;
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode, header};
use model::{CheckTls, Health};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use url::{Position, Url};

/// Redirects to follow at most, as in Consul.
pub const REDIRECTS_MAX: usize = 10;
/// Largest response head that is accepted.
const HEAD_BYTES_MAX: usize = 16 * 1024;

pub struct HttpProbe<'a> {
    pub target: SocketAddr,
    pub method: &'a str,
    pub path: &'a str,
    pub headers: &'a BTreeMap<String, Vec<String>>,
    pub body: &'a str,
    pub tls: Option<&'a CheckTls>,
    pub redirects_max: usize,
}

impl HttpProbe<'_> {
    /// Sends the request, follows redirects, and evaluates the last response.
    pub async fn run(&self) -> Result<ProbeResult, ProbeError> {
        let response = self.send().await?;
        match self.redirect(&response).filter(|_| self.redirects_max > 0) {
            Some(url) => Box::pin(self.follow(&url)).await,
            None => Ok(self.evaluate(response.status())),
        }
    }

    async fn send(&self) -> Result<Response<Incoming>, ProbeError> {
        let target = self.target;
        let request = self.request()?;
        let stream = connect(target, self.tls, Some(b"http/1.1")).await?;
        let response = http_client::exchange(stream, request, Some(HEAD_BYTES_MAX)).await;
        response.map_err(|source| ProbeError::Http { target, source })
    }

    fn redirect(&self, response: &Response<Incoming>) -> Option<Url> {
        let is_redirect = matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308);
        let location = response.headers().get(header::LOCATION).filter(|_| is_redirect)?.to_str().ok()?;
        let url = self.url()?.join(location).ok()?;
        matches!(url.scheme(), "http" | "https").then_some(url)
    }

    /// The request's URL, with the name from its `Host` header if it has one.
    fn url(&self) -> Option<Url> {
        let host = self.headers.iter().find(|(name, _)| name.eq_ignore_ascii_case("host"));
        let host = host.and_then(|(_, values)| values.first().cloned()).unwrap_or_else(|| self.target.to_string());
        Url::parse(&format!("{}://{host}{}", self.scheme(), self.path)).ok()
    }

    /// Follows a redirect. The target is chosen by the server, so it gets no body, and another host gets
    /// none of the check's headers.
    async fn follow(&self, url: &Url) -> Result<ProbeResult, ProbeError> {
        let method = if self.method == "HEAD" { "HEAD" } else { "GET" };
        let path = &url[Position::BeforePath..Position::AfterQuery];
        let next = HttpProbe { method, path, body: "", redirects_max: self.redirects_max - 1, ..*self };
        if self.url().is_some_and(|own| own.origin() == url.origin()) {
            return next.run().await;
        }
        let host = url.host_str().unwrap_or_default();
        let port = url.port_or_known_default().unwrap_or_default();
        let target = resolve(&format!("{host}:{port}")).await?;
        let headers =
            BTreeMap::from([("Host".to_owned(), vec![url[Position::BeforeHost..Position::AfterPort].to_owned()])]);
        let skip_verify = self.tls.is_some_and(|tls| tls.skip_verify);
        let tls = CheckTls { server_name: url.domain().unwrap_or_default().to_owned(), skip_verify };
        let tls = (url.scheme() == "https").then_some(&tls);
        HttpProbe { target, headers: &headers, tls, ..next }.run().await
    }

    fn request(&self) -> Result<Request<Full<Bytes>>, ProbeError> {
        let method = Method::from_bytes(self.method.as_bytes());
        let method = method.map_err(|_| ProbeError::Method(self.method.to_owned()))?;
        let mut request = Request::builder().method(method).uri(self.path);
        let is_unset =
            |name: &header::HeaderName| !self.headers.keys().any(|key| key.eq_ignore_ascii_case(name.as_str()));
        for (name, values) in self.headers {
            request = values.iter().fold(request, |request, value| request.header(name, value.as_bytes()));
        }
        if is_unset(&header::HOST) {
            request = request.header(header::HOST, self.target.to_string());
        }
        if is_unset(&header::USER_AGENT) {
            request = request.header(header::USER_AGENT, concat!("meshctl-check/", env!("CARGO_PKG_VERSION")));
        }
        let request = request.header(header::CONNECTION, "close").body(Full::from(self.body.to_owned()));
        request.map_err(|source| ProbeError::Request { path: self.path.to_owned(), source })
    }

    /// Status 2xx is passing, 429 a warning, everything else critical.
    fn evaluate(&self, status: StatusCode) -> ProbeResult {
        let health = match status {
            status if status.is_success() => Health::Passing,
            StatusCode::TOO_MANY_REQUESTS => Health::Warning,
            _ => Health::Critical,
        };
        let Self { target, method, path, .. } = self;
        ProbeResult { health, output: format!("HTTP {method} {}://{target}{path}: {status}", self.scheme()) }
    }

    fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }
}
