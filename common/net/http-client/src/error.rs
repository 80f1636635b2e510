//! Why a request failed.

use std::io;
use std::time::Duration;

/// The message includes the cause, because callers put it into task events and check outputs as one line.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("invalid URL: {0}")]
    InvalidUrl(&'static str),
    /// Names the variable but not its value, which may contain a password.
    #[error("invalid {0}: expected http://[user:password@]host[:port]")]
    InvalidProxy(&'static str),
    #[error("invalid request: {0}")]
    InvalidRequest(hyper::http::Error),
    #[error("invalid TLS server name `{0}`")]
    InvalidServerName(String),
    #[error("failed to connect: {0}")]
    Connect(io::Error),
    #[error("proxy {proxy}: {cause}")]
    Proxy { proxy: String, cause: Box<Error> },
    #[error("CONNECT failed with status {status}; check HTTPS_PROXY, or add {host} to NO_PROXY")]
    TunnelRefused { status: u16, host: String },
    #[error("invalid response to CONNECT: {0}")]
    TunnelResponse(&'static str),
    #[error(transparent)]
    TlsConfig(#[from] pki::external::TlsConfigError),
    #[error("TLS handshake failed: {0}")]
    Tls(io::Error),
    #[error("request failed: {}", with_causes(.0))]
    Http(hyper::Error),
    #[error("response body exceeds {0} bytes")]
    BodyTooLarge(usize),
    #[error("failed to follow a redirect: {0}")]
    Redirect(&'static str),
    #[error("timed out {operation} after {} s", limit.as_secs_f64())]
    Timeout { operation: &'static str, limit: Duration },
    #[error("failed to start the I/O runtime: {0}")]
    Runtime(io::Error),
}

impl Error {
    pub fn is_timeout(&self) -> bool {
        match self {
            Self::Proxy { cause, .. } => cause.is_timeout(),
            other => matches!(other, Self::Timeout { .. }),
        }
    }
}

/// Fails with [`Error::Timeout`] if the operation takes longer than `limit`.
pub(crate) async fn within<T>(
    limit: Duration,
    operation: &'static str,
    future: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::time::timeout(limit, future).await.map_err(|_| Error::Timeout { operation, limit })?
}

/// hyper's own messages, such as "connection error", leave out the cause.
fn with_causes(error: &hyper::Error) -> String {
    let first: &(dyn std::error::Error + 'static) = error;
    let chain = std::iter::successors(Some(first), |error| error.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
