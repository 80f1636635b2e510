//! Why a probe failed. The message becomes the check's output.

use crate::util::grpc;
use crate::util::task_exec::ExecError;
use std::io;
use std::net::SocketAddr;

#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    #[error("the check has no address to probe")]
    NoTarget,
    #[error("failed to resolve {host}")]
    Resolve { host: String, source: io::Error },
    #[error("failed to resolve {0}: no addresses")]
    NoAddress(String),
    #[error("failed to connect to {target}")]
    Connect { target: SocketAddr, source: io::Error },
    #[error("UDP probe of {target} failed")]
    Udp { target: SocketAddr, source: io::Error },
    #[error(transparent)]
    TlsConfig(#[from] pki::external::TlsConfigError),
    #[error("invalid tls_server_name `{0}`")]
    ServerName(String),
    #[error("TLS handshake with {target} failed")]
    Tls { target: SocketAddr, source: io::Error },
    #[error("invalid HTTP method `{0}`")]
    Method(String),
    #[error("invalid HTTP request for `{path}`")]
    Request { path: String, source: hyper::http::Error },
    #[error("HTTP request to {target} failed")]
    Http { target: SocketAddr, source: http_client::Error },
    #[error("HTTP/2 ping of {target} failed")]
    Http2 { target: SocketAddr, source: h2::Error },
    #[error("{0} closed the connection")]
    Closed(SocketAddr),
    #[error("gRPC connection to {target} failed: {}", root_cause(error))]
    GrpcTransport { target: SocketAddr, error: tonic::transport::Error },
    #[error("gRPC {target}: service `{service}` not found")]
    GrpcServiceNotFound { target: SocketAddr, service: String },
    #[error("gRPC {target}: {}", grpc::describe(status))]
    Grpc { target: SocketAddr, status: tonic::Status },
    #[error("failed to run `{program}`")]
    Command { program: String, source: io::Error },
    #[error("the script's task is not running")]
    TaskNotRunning,
    #[error(transparent)]
    Script(#[from] ExecError),
}

/// tonic's errors repeat their causes at each level.
fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
