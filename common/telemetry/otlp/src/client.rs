//! One attempt to export a batch, and what the answer means (OTLP specification, "OTLP/HTTP Response").

use crate::{Batch, Collector, Signal, messages};
use bytes::Bytes;
use http_body_util::Full;
use http_client::header::{self, HeaderMap, HeaderName, HeaderValue};
use http_client::{Method, Proxies, Request, ServerName, StatusCode, Tls, Uri};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use prost::Message;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

const PROTOBUF: &str = "application/x-protobuf";
const RESPONSE_BYTES_MAX: usize = 64 << 10;
const HEADER_FILE_BYTES_MAX: u64 = 16 << 10;
/// How much of a collector's message is kept for logs.
const MESSAGE_CHARS_MAX: usize = 200;
/// How long certificates are used before their files are read again.
const TLS_RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// The message includes the cause, because it is logged and shown as one line.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("invalid OTLP endpoint `{0}`: expected a URL such as http://127.0.0.1:4318")]
    InvalidEndpoint(String),
    #[error("invalid header `{0}`: expected a name without spaces and a value of one line")]
    InvalidHeader(String),
    #[error("failed to read a header's value from {path}: {cause}")]
    HeaderFile { path: PathBuf, cause: io::Error },
    #[error("failed to start the exporter: {0}")]
    Start(io::Error),
    #[error(transparent)]
    Http(#[from] http_client::Error),
    #[error("the collector answered {status}{}{message}", if message.is_empty() { "" } else { ": " })]
    Status { status: StatusCode, message: String, retry_after: Option<Duration> },
}

impl Error {
    /// Whether the same batch may be sent again. Other errors are the collector's final word on it.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Status { status, .. } => matches!(status.as_u16(), 429 | 502 | 503 | 504),
            _ => true,
        }
    }

    /// The delay that the collector has asked for.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Status { retry_after, .. } => *retry_after,
            _ => None,
        }
    }
}

/// A batch has arrived. Records that were rejected must not be sent again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Accepted {
    pub rejected: u64,
    /// Why they were.
    pub message: String,
}

pub struct Client {
    collector: Collector,
    uri: Uri,
    host: String,
    port: u16,
    headers: HeaderMap,
    proxies: Proxies,
    tls: Option<(Tls, Instant)>,
}

impl Client {
    /// Checks the settings, but reads no file and opens no connection.
    pub fn new(collector: Collector) -> Result<Self, Error> {
        let invalid = || Error::InvalidEndpoint(collector.endpoint.clone());
        let uri: Uri = collector.endpoint.parse().map_err(|_| invalid())?;
        let port = match uri.scheme_str() {
            Some("http") => uri.port_u16().unwrap_or(80),
            Some("https") => uri.port_u16().unwrap_or(443),
            _ => return Err(invalid()),
        };
        let host = uri.host().ok_or_else(invalid)?.trim_matches(['[', ']']).to_owned();
        let authority = uri.authority().ok_or_else(invalid)?.as_str();
        let defaults = [("host", authority), ("content-type", PROTOBUF), ("user-agent", http_client::USER_AGENT)];
        let configured = collector.headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let mut headers = HeaderMap::new();
        for (name, value) in defaults.into_iter().chain(configured) {
            set_header(&mut headers, name, value)?;
        }
        Ok(Self { collector, uri, host, port, headers, proxies: Proxies::from_env(), tls: None })
    }

    /// Sends a batch once, within the collector's time limit.
    pub async fn export<S: Signal>(&mut self, batch: &Batch<S>) -> Result<Accepted, Error> {
        let request = self.request(S::PATH, batch.body.clone())?;
        let tls = self.tls()?;
        let limit = self.collector.timeout;
        let timeout = http_client::Error::Timeout { operation: "waiting for the collector", limit };
        let accepted = tokio::time::timeout(limit, self.exchange(request, tls)).await.map_err(|_| timeout)??;
        Ok(Accepted { rejected: accepted.rejected.min(batch.records), ..accepted })
    }

    async fn exchange(&self, request: Request<Full<Bytes>>, tls: Option<Tls>) -> Result<Accepted, Error> {
        let stream = http_client::open(&self.proxies, tls.as_ref(), &self.host, self.port).await?;
        let (head, body) = http_client::exchange(stream, request, Some(RESPONSE_BYTES_MAX)).await?.into_parts();
        // The status decides. A body that cannot be read only takes the details with it.
        let body = http_client::read_body(body, RESPONSE_BYTES_MAX).await.unwrap_or_default();
        if head.status.is_success() {
            // The response for logs has the same fields.
            let partial =
                ExportTraceServiceResponse::decode(body).unwrap_or_default().partial_success.unwrap_or_default();
            let rejected = partial.rejected_spans.try_into().unwrap_or_default();
            return Ok(Accepted { rejected, message: one_line(&partial.error_message) });
        }
        let message = match head.headers.get(header::CONTENT_TYPE) {
            Some(kind) if kind == PROTOBUF => one_line(&messages::RpcStatus::decode(body).unwrap_or_default().message),
            _ => one_line(&String::from_utf8_lossy(&body)),
        };
        Err(Error::Status { status: head.status, message, retry_after: retry_after(&head.headers, SystemTime::now()) })
    }

    fn request(&self, path: &str, body: Bytes) -> Result<Request<Full<Bytes>>, Error> {
        let base = self.uri.path().trim_end_matches('/');
        let target = format!("{}{path}", base.strip_suffix(path).unwrap_or(base));
        let request = Request::builder().method(Method::POST).uri(target).body(Full::new(body));
        let mut request = request.map_err(http_client::Error::InvalidRequest)?;
        request.headers_mut().clone_from(&self.headers);
        for (name, path) in &self.collector.header_files {
            let value = read_header(path).map_err(|cause| Error::HeaderFile { path: path.clone(), cause })?;
            set_header(request.headers_mut(), name, value.trim_start_matches('\u{feff}').trim())?;
        }
        Ok(request)
    }

    fn tls(&mut self) -> Result<Option<Tls>, http_client::Error> {
        let is_fresh = self.tls.as_ref().is_some_and(|(_, read_at)| read_at.elapsed() < TLS_RELOAD_INTERVAL);
        if self.uri.scheme_str() == Some("https") && !is_fresh {
            let files = &self.collector.tls;
            let config = pki::external::client_config(files.ca_file.as_deref(), files.certificate.as_ref())?;
            let parse = |name: &String| {
                ServerName::try_from(name.clone()).map_err(|_| http_client::Error::InvalidServerName(name.clone()))
            };
            let server_name = files.server_name.as_ref().map(parse).transpose()?;
            self.tls = Some((Tls { config: Arc::new(config), server_name }, Instant::now()));
        }
        Ok(self.tls.as_ref().map(|(tls, _)| tls.clone()))
    }
}

fn set_header(headers: &mut HeaderMap, name: &str, value: &str) -> Result<(), Error> {
    let invalid = || Error::InvalidHeader(name.to_owned());
    let mut value = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| invalid())?;
    value.set_sensitive(true);
    headers.insert(HeaderName::try_from(name).map_err(|_| invalid())?, value);
    Ok(())
}

fn read_header(path: &Path) -> io::Result<String> {
    // Opening a pipe would block.
    let metadata = path.metadata()?;
    if !metadata.is_file() || !(1..=HEADER_FILE_BYTES_MAX).contains(&metadata.len()) {
        return Err(io::Error::other("expected a regular file of 1 byte to 16 KiB"));
    }
    io::read_to_string(std::fs::File::open(path)?.take(HEADER_FILE_BYTES_MAX))
}

/// `Retry-After` is a number of seconds or a date (RFC 9110, section 10.2.3).
pub(crate) fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = headers.get(header::RETRY_AFTER)?.to_str().ok()?;
    let until_date = || httpdate::parse_http_date(text).ok()?.duration_since(now).ok();
    text.parse().ok().map(Duration::from_secs).or_else(until_date)
}

fn one_line(message: &str) -> String {
    message.trim().chars().take(MESSAGE_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}
