//! Counts of rejected connections and requests by reason, for `/v1/metrics`.

use axum::http::StatusCode;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;
use tonic::{Code, Status};

/// Rejected connections, calls and messages at the RPC port, and failed HTTP requests by status.
#[derive(Default)]
pub struct Rejections {
    rpc: Mutex<BTreeMap<Rejection, u64>>,
    http: Mutex<BTreeMap<u16, u64>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rejection {
    /// Too many handshakes were in progress, and newer ones needed the slot.
    TooManyHandshakes,
    /// The handshake failed: no TLS, or a certificate that has expired or is from another authority.
    HandshakeFailed,
    /// The handshake took too long.
    HandshakeTimeout,
    /// Too many connections without a certificate.
    TooManyAnonymous,
    /// Too many connections of one node.
    TooManyPerNode,
    /// The call requires a certificate, or the certificate has expired.
    Certificate,
    /// The certificate is for another role.
    Role,
    /// The caller may not do this: its join token is wrong or used up, or its node is revoked.
    Denied,
    /// An agent's description of its node cannot be accepted.
    InvalidNode,
    /// A message that cannot be decoded, or has invalid values.
    Malformed,
    TooLarge,
    /// The server was overloaded.
    Overload,
}

const NAMES: [(Rejection, &str); 12] = [
    (Rejection::TooManyHandshakes, "too_many_handshakes"),
    (Rejection::HandshakeFailed, "handshake_failed"),
    (Rejection::HandshakeTimeout, "handshake_too_slow"),
    (Rejection::TooManyAnonymous, "too_many_without_certificate"),
    (Rejection::TooManyPerNode, "too_many_of_one_node"),
    (Rejection::Certificate, "certificate_missing_or_expired"),
    (Rejection::Role, "wrong_role"),
    (Rejection::Denied, "not_allowed"),
    (Rejection::InvalidNode, "node_refused"),
    (Rejection::Malformed, "malformed_message"),
    (Rejection::TooLarge, "message_too_large"),
    (Rejection::Overload, "overloaded"),
];

impl Rejections {
    pub fn count(&self, rejection: Rejection) {
        *self.rpc.lock().entry(rejection).or_default() += 1;
    }

    /// Counts a message or call that ended with this status, if that was the sender's fault or due to overload.
    pub fn count_status(&self, status: &Status) {
        if let Some(rejection) = rejection_of(status) {
            self.count(rejection);
        }
    }

    /// All reasons by name with their counts, including those that have not occurred.
    pub fn counts(&self) -> Vec<(&'static str, u64)> {
        let counts = self.rpc.lock();
        NAMES.iter().map(|(rejection, name)| (*name, counts.get(rejection).copied().unwrap_or(0))).collect()
    }

    /// Counts an HTTP request by the status of its response, if that is an error.
    pub fn count_http(&self, status: StatusCode) {
        if status.is_client_error() || status.is_server_error() {
            *self.http.lock().entry(status.as_u16()).or_default() += 1;
        }
    }

    /// How many HTTP requests were answered with each status from 400 on.
    pub fn http_counts(&self) -> Vec<(u16, u64)> {
        self.http.lock().iter().map(|(status, count)| (*status, *count)).collect()
    }
}

fn rejection_of(status: &Status) -> Option<Rejection> {
    match status.code() {
        Code::InvalidArgument => Some(Rejection::Malformed),
        // The error of tonic for a message that is not valid protobuf.
        Code::Internal if status.message().starts_with("failed to decode Protobuf message") => {
            Some(Rejection::Malformed)
        }
        Code::OutOfRange => Some(Rejection::TooLarge),
        Code::ResourceExhausted => Some(Rejection::Overload),
        Code::PermissionDenied | Code::Unauthenticated | Code::AlreadyExists => Some(Rejection::Denied),
        _ => None,
    }
}

/// A gRPC service whose rejected calls are counted, also those whose message never reaches its handler.
#[derive(Clone)]
pub struct Counted<S> {
    service: S,
    rejections: Arc<Rejections>,
}

impl<S> Counted<S> {
    pub fn new(service: S, rejections: &Arc<Rejections>) -> Self {
        Self { service, rejections: Arc::clone(rejections) }
    }
}

impl<S: NamedService> NamedService for Counted<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for Counted<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let response = self.service.call(request);
        let rejections = Arc::clone(&self.rejections);
        Box::pin(async move {
            let response = response.await?;
            // Calls that fail before their first message say so in the headers.
            if let Some(status) = Status::from_header_map(response.headers()) {
                rejections.count_status(&status);
            }
            Ok(response)
        })
    }
}
