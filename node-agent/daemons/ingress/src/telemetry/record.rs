//! A finished request, as the counters, the taps, the access log and the spans get it.

use crate::telemetry::stats::Event;
use crate::telemetry::trace_context::{SpanContext, TraceId, TraceParent};
use http_codec::RequestHead;
use route_tags::Target;
use std::fmt;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// A request or passthrough connection that has just ended.
#[derive(Clone, Copy)]
pub struct Record<'a> {
    pub peer: SocketAddr,
    /// The client behind trusted proxies.
    pub client: IpAddr,
    pub is_secure: bool,
    /// `None` for a passthrough connection, whose requests are not visible.
    pub request: Option<&'a RequestHead>,
    pub host: &'a str,
    pub edge: Edge<'a>,
    /// The instance that was chosen last, even if the ingress has then answered itself.
    pub target: Option<&'a Target>,
    pub status: u16,
    pub grpc_status: Option<u8>,
    pub cause: Option<Cause>,
    pub retries: u8,
    /// The sizes of the bodies, as far as they were sent.
    pub request_bytes: u64,
    pub response_bytes: u64,
    pub took: Duration,
    /// `None` unless tracing is configured.
    pub span: Option<&'a SpanContext>,
}

/// What traffic is counted for. The names are empty if no route has matched.
#[derive(Clone, Copy)]
pub struct Edge<'a> {
    pub route: &'a Arc<str>,
    pub service: &'a Arc<str>,
    /// `None` if the ingress has answered itself.
    pub instance: Option<SocketAddr>,
    /// The address that has connected to the ingress.
    pub peer: IpAddr,
    /// Whether the instance is reached through the service mesh.
    pub is_via_mesh: bool,
}

/// Why a request has failed, or was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    Event(Event),
    NoRoute,
    NoInstance,
    AccessDenied,
    ClientClosed,
    /// The client has given up after a long wait for the instance.
    Abandoned,
    Connect(ErrorKind),
    ResponseTimeout,
    /// A tunnel or passthrough connection was reset by either side.
    Reset,
    PassthroughLimit,
    /// A service that was scaled to zero has got no instance within its `wake_timeout`.
    WakeTimeout,
    TooManyWaiting,
    WakeInterrupted,
}

impl Record<'_> {
    /// Without tracing, that of the client's `traceparent`.
    pub fn trace_id(&self) -> Option<TraceId> {
        self.span.map(SpanContext::trace_id).or_else(|| Some(TraceParent::read(&self.request?.headers)?.trace_id))
    }

    /// The status that tells how the request went. That of a failed gRPC call, or of a response that breaks off, is
    /// 200.
    #[inline]
    pub fn effective_status(&self) -> u16 {
        match (self.cause, self.grpc_status) {
            (Some(Cause::Event(Event::TruncatedResponse)), _) => 502,
            (Some(Cause::ResponseTimeout), _) => 504,
            (_, Some(code)) if self.status == 200 => http_equivalent(code),
            _ => self.status,
        }
    }
}

impl<'a> Edge<'a> {
    /// The edge to an instance.
    pub fn to(route: &'a Arc<str>, target: &'a Target, peer: IpAddr) -> Self {
        Self { route, service: &target.service, instance: Some(target.address), peer, is_via_mesh: false }
    }
}

/// The mapping of `google/rpc/code.proto`. It gives 5xx for the codes that OpenTelemetry calls errors of the server.
pub fn http_equivalent(grpc_status: u8) -> u16 {
    match grpc_status {
        0 => 200,
        1 => 499,
        3 | 9 | 11 => 400,
        4 => 504,
        5 => 404,
        6 | 10 => 409,
        7 => 403,
        8 => 429,
        12 => 501,
        14 => 503,
        16 => 401,
        _ => 500,
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoRoute => "no route matches",
            Self::NoInstance => "no healthy instance",
            Self::AccessDenied => "the client's address is not allowed",
            Self::ClientClosed => "the client closed the connection",
            Self::Abandoned => "the client gave up waiting for the instance",
            Self::Connect(ErrorKind::ConnectionRefused) => "the instance refused the connection",
            Self::Connect(ErrorKind::TimedOut) => "timed out connecting to the instance",
            Self::Connect(kind) => return write!(f, "failed to connect to the instance: {kind}"),
            Self::ResponseTimeout => "timed out waiting for the instance",
            Self::Reset => "the connection was reset",
            Self::PassthroughLimit => "too many passthrough connections",
            Self::WakeTimeout => "timed out waiting for the service to start",
            Self::TooManyWaiting => "too many requests wait for the service to start",
            Self::WakeInterrupted => "the ingress was replaced while the request waited for the service",
            Self::Event(Event::MalformedRequest) => "malformed request",
            Self::Event(Event::RequestTooLarge) => "the request is too large",
            Self::Event(Event::SlowClient) => "timed out waiting for the client",
            Self::Event(Event::NoResponse) => "the instance closed the connection without a response",
            Self::Event(Event::MalformedResponse) => "the instance sent a malformed response",
            Self::Event(Event::TruncatedResponse) => "the instance's response broke off",
            Self::Event(Event::RateLimited) => "rate limit exceeded",
            Self::Event(Event::CorsDenied) => "the origin is not allowed",
            Self::Event(Event::AuthDenied) => "authentication failed",
            Self::Event(Event::AuthFailed) => "the authentication scheme is unavailable",
            Self::Event(event) => event.name(),
        })
    }
}
