//! The node's ingress: an HTTP and TLS proxy whose routes are defined by the `urlprefix-` tags of services.
//!
//! ```text
//! agent ── DaemonClient ──> daemon::coordinator ── routing table ──> worker (one thread per core, nothing shared)
//!
//! client ─> downstream::{http1, http2} ─> http::{exchange, forward, transfer} ─> upstream ─> instance
//!                                              └─ filters, telemetry   └─ body ─> transport
//! ```
//!
//! TLS connections are passed through unmodified if their server name has a route for that.
//!
//! It is a daemon ([`daemon`]), `meshctl ingress`, which keeps serving its last routing table while the agent
//! is down. The crate `route-tags` makes the routing decisions. The service mesh runs the same engine with routes and
//! connections of its own, through [`embed`].

mod auth;
mod body;
mod clock;
mod daemon;
mod downstream;
pub mod embed;
mod filters;
mod http;
mod options;
mod random;
mod telemetry;
#[cfg(test)]
mod tests;
mod transport;
mod upstream;
mod worker;

pub use auth::Scheme;
pub use daemon::certificates::{CertificateReport, CertificateStatus, CertificateUpdate, ClusterCertificate};
pub use daemon::health::ServiceHealth;
pub use daemon::pages::Pages;
pub use daemon::protocol::{
    AllocationRanges, CloseTap, GetReport, NodeState, OverrideList, ReadTap, Report, RouteEntry, TakeTraffic, Update,
};
pub use options::{ExternalAuth, LogFormat, Options, Secure, Strategy, Tracing};
pub use route_tags::{Matcher, Sts};
pub use telemetry::spans::SpanReport;
pub use telemetry::stats::{RouteStats, StatsByRoute, metric_families};
pub use telemetry::tap::{TAPS_MAX, TapBatch, TapEvent, TapFilter};
pub use telemetry::traffic::{Caller, TrafficEntry};

use ::daemon::{DaemonClient, DaemonDir, DaemonKind};

/// The daemon's description. Its settings are [`Options`] as JSON.
pub const DAEMON: DaemonKind = DaemonKind { command: "ingress", run: daemon::process::run };

/// A client for the ingress in `dir` that runs with these options.
pub fn client(dir: DaemonDir, options: &Options) -> DaemonClient {
    let settings = serde_json::to_string(options).expect("paths in a configuration are valid UTF-8");
    DaemonClient::new(DAEMON, dir).with_settings(settings)
}
