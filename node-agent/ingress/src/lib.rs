//! The nodes' ingress: an HTTP proxy whose routes are defined by tags of services.
//!
//! ```text
//! agent ── Keeper ── daemon's socket ──> coordinator ── table ──> worker (one thread per core, nothing shared)
//!                                                            listener ─> connection ─> exchange ─> upstream ─> instance
//! ```
//!
//! TLS connections go to instances as they are if their server name has a route for that (`passthrough`).
//!
//! It is a daemon ([`drivers::daemon`]), `meshctl ingress`, which continues with its last routing table
//! while the agent is down. The crate `ingress` implements the routing decisions.

mod auth;
mod daemon;
mod downstream;
mod http;
mod keeper;
mod options;
mod telemetry;
#[cfg(test)]
mod tests;
mod upstream;
mod worker;

pub use auth::Scheme;
pub use daemon::health::ServiceHealth;
pub use daemon::protocol::{NodeState, Report, RouteEntry, Update};
pub use keeper::{Keeper, KeeperError, Link, end};
pub use options::{Options, Secure, Strategy};
pub use route_tags::Matcher;
pub use telemetry::stats::{RouteStats, StatsByRoute, prometheus};

/// The daemon's description. Its settings are [`Options`] as JSON.
pub const DAEMON: drivers::daemon::DaemonKind =
    drivers::daemon::DaemonKind { command: "ingress", run: daemon::process::run };
