//! The node's ingress: an HTTP and TLS proxy whose routes are defined by the `urlprefix-` tags of services.
//!
//! ```text
//! agent ── DaemonClient ──> daemon::coordinator ── routing table ──> worker (one thread per core, nothing shared)
//!
//! client ─> downstream::{http1, http2} ─> http::{exchange, forward, transfer} ─> upstream ─> instance
//!                                              └─ filters, telemetry   └─ body ─> transport
//! ```
//!
//! The ingress is a daemon, `meshctl ingress`, which keeps serving its last routing table while the agent is down. The
//! service mesh runs the same engine with routes and connections of its own, through [`embed`]. As in Envoy,
//! "downstream" is the client's side of the proxy and "upstream" is the instance's side.
//!
//! # The path of one request
//!
//! 1. `worker.rs` runs one thread with its own listeners. A connection never leaves the thread that accepted it.
//! 2. `downstream/accept.rs` accepts the connection, and `downstream/preamble.rs` reads its PROXY header and TLS
//!    ClientHello. If the port or server name has a passthrough route, `downstream/passthrough.rs` copies the bytes
//!    unmodified, and the path ends there.
//! 3. `downstream/http1.rs` reads the request's head. It hands a connection that begins with the HTTP/2 preface to
//!    `downstream/http2.rs`. From here on, both versions share the same code (`http/client.rs`).
//! 4. `http/exchange.rs` finds the route, with the crate `route-tags`, and answers redirects and unknown routes itself.
//!    In the service mesh, a `Router` (`http/session.rs`) finds the route instead, and supplies the timeouts and retry
//!    conditions of `http/plan.rs`.
//! 5. `http/forward.rs` adds the forwarding headers (`http/forwarded.rs`), has `upstream/balancer.rs` choose an
//!    instance, and applies the route's `filters` and `auth`.
//! 6. `upstream/mod.rs` takes a keep-alive connection from the pool (`upstream/endpoint.rs`), or opens a new one.
//! 7. `http/transfer.rs` makes one attempt: it sends the request and streams the response back. `body` copies the
//!    bodies, and `transport` makes the system calls.
//! 8. If the attempt fails before the client has a response, `http/forward.rs` decides whether to return to step 5.
//! 9. `http/exchange.rs` passes the finished request to `telemetry`: metrics, access log, spans and taps.
//!
//! Every failure on this path is counted in the metrics or answered with a status, and is logged at a limited rate
//! ([`log_failure!`]). A client that merely closes its connection is no failure.

mod auth;
mod body;
mod clock;
mod daemon;
mod downstream;
pub mod embed;
mod filters;
mod http;
#[doc(hidden)]
pub mod log;
pub mod open_requests;
mod options;
mod pacing;
mod random;
mod telemetry;
#[cfg(test)]
mod tests;
mod transport;
mod upstream;
pub mod waiting;
mod watched_files;
mod worker;

pub use auth::Scheme;
pub use daemon::certificates::{CertificateReport, CertificateStatus, CertificateUpdate, ClusterCertificate};
pub use daemon::health::{Family, Freshness, ServiceHealth, SlotInstances, Unhealthy};
pub use daemon::pages::Pages;
pub use daemon::protocol::{
    AllocationRanges, CloseTap, GetReport, ListOpenRequests, ListWaiting, NodeState, OverrideList, ReadTap, Report,
    RouteEntry, TakeTraffic, Update,
};
pub use daemon::standby::{AdminSocket, answer_health_check};
pub use options::{ClientCertificates, ExternalAuth, LogFormat, Options, Secure, Strategy, Tracing, UpstreamLimits};
pub use route_tags::{Matcher, Sts};
pub use telemetry::spans::SpanReport;
pub use telemetry::stats::{RouteStats, StatsByRoute, metric_families};
pub use telemetry::tap::{TAPS_MAX, TapBatch, TapEvent, TapFilter};
pub use telemetry::traffic::{Caller, TrafficEntry};
pub use transport::probe::probe_port;

use ::daemon::{DaemonClient, DaemonDir, DaemonKind};

/// The daemon's description. Its settings are [`Options`] as JSON.
pub const DAEMON: DaemonKind = DaemonKind { command: "ingress", run: daemon::process::run };

/// A client for the ingress in `dir` that runs with these options.
pub fn client(dir: DaemonDir, options: &Options) -> DaemonClient {
    let settings = serde_json::to_string(options).expect("paths in a configuration are valid UTF-8");
    DaemonClient::new(DAEMON, dir).with_settings(settings)
}
