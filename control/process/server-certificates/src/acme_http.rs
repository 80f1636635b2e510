//! Carries the requests of `instant-acme` over our HTTP client, which knows proxies and the system's CAs, and limits
//! what a CA can cost in time and memory.

use super::error::Retry;
use bytes::Bytes;
use http_client::header::{CONNECTION, HOST, HeaderMap, HeaderValue, RETRY_AFTER};
use http_client::{Proxies, Request, StatusCode, Tls, Uri};
use instant_acme::{BodyWrapper, BytesResponse, HttpClient};
use pki::external::TlsConfigError;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const HEAD_BYTES_MAX: usize = 64 << 10;
const BODY_BYTES_MAX: usize = 256 << 10;
/// The pause after status 429 without `Retry-After`.
const RATE_LIMITED_SECS: u64 = 3600;

pub(super) struct AcmeHttp(Tls);

#[derive(Debug, thiserror::Error)]
pub(super) enum TransportError {
    #[error("invalid URL of the ACME server `{0}`: expected https://")]
    Url(String),
    #[error("failed to reach the ACME server: {0}")]
    Http(Box<http_client::Error>),
    #[error("the ACME server did not answer within {}s", REQUEST_TIMEOUT.as_secs())]
    Timeout,
    #[error("the ACME server answered {status}{detail}")]
    Busy { status: StatusCode, detail: String, retry_after: Option<u64> },
}

impl AcmeHttp {
    pub fn new(ca_file: Option<&Path>) -> Result<Self, TlsConfigError> {
        Ok(Self(Tls { config: Arc::new(pki::external::client_config(ca_file, None)?), server_name: None }))
    }
}

impl HttpClient for AcmeHttp {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, instant_acme::Error>> + Send>> {
        let tls = self.0.clone();
        Box::pin(async move {
            let response = tokio::time::timeout(REQUEST_TIMEOUT, send(&tls, request)).await;
            response.unwrap_or(Err(TransportError::Timeout)).map_err(|error| instant_acme::Error::Other(error.into()))
        })
    }
}

impl TransportError {
    pub fn retry(&self) -> Retry {
        match self {
            Self::Url(_) => Retry::Refused,
            Self::Busy { retry_after: Some(seconds), .. } => Retry::After(*seconds),
            Self::Busy { status: StatusCode::TOO_MANY_REQUESTS, .. } => Retry::After(RATE_LIMITED_SECS),
            Self::Http(_) | Self::Timeout | Self::Busy { .. } => Retry::Unavailable,
        }
    }
}

impl From<http_client::Error> for TransportError {
    fn from(error: http_client::Error) -> Self {
        Self::Http(Box::new(error))
    }
}

async fn send(tls: &Tls, mut request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, TransportError> {
    let url = request.uri().clone();
    let authority = match url.authority() {
        Some(authority) if url.scheme_str() == Some("https") => authority,
        _ => return Err(TransportError::Url(url.to_string())),
    };
    let Ok(host_header) = HeaderValue::try_from(authority.as_str()) else {
        return Err(TransportError::Url(url.to_string()));
    };
    *request.uri_mut() = url.path_and_query().cloned().map(Uri::from).unwrap_or_default();
    request.headers_mut().insert(HOST, host_header);
    request.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));

    let host = authority.host().trim_matches(['[', ']']);
    let port = authority.port_u16().unwrap_or(443);
    let stream = http_client::open(&Proxies::from_env(), Some(tls), host, port).await?;
    let (mut parts, body) = http_client::exchange(stream, request, Some(HEAD_BYTES_MAX)).await?.into_parts();
    let body = http_client::read_body(body, BODY_BYTES_MAX).await?;

    let retry_after = take_retry_after(&mut parts.headers, SystemTime::now());
    if parts.status.is_server_error() || parts.status == StatusCode::TOO_MANY_REQUESTS {
        let detail = serde_json::from_slice::<instant_acme::Problem>(&body).ok().and_then(|problem| problem.detail);
        let detail = detail.map(|detail| format!(": {detail}")).unwrap_or_default();
        return Err(TransportError::Busy { status: parts.status, detail, retry_after });
    }
    if let Some(seconds) = retry_after {
        // `instant-acme` adds the value to the clock without a check for overflow.
        parts.headers.append(RETRY_AFTER, HeaderValue::from(seconds.clamp(1, 60)));
    }
    Ok(BytesResponse { parts, body: Box::new(body) })
}

/// Removes `Retry-After`, and returns it in seconds.
pub(super) fn take_retry_after(headers: &mut HeaderMap, now: SystemTime) -> Option<u64> {
    let value = headers.remove(RETRY_AFTER)?;
    let text = value.to_str().ok()?.trim();
    text.parse().ok().or_else(|| Some(httpdate::parse_http_date(text).ok()?.duration_since(now).ok()?.as_secs()))
}
