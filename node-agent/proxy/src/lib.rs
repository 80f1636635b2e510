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

mod access_log;
mod admin;
mod auth;
mod body;
mod client;
mod coordinator;
mod exchange;
mod headers;
mod health;
mod htpasswd;
mod keeper;
mod lost_nodes;
mod options;
mod passthrough;
mod process;
mod protocol;
mod pulse;
mod tally;
#[cfg(test)]
mod tests;
mod tls;
mod upstream;
mod worker;

pub use auth::Scheme;
pub use health::ServiceHealth;
pub use ingress::Matcher;
pub use keeper::{Keeper, KeeperError, Link, end};
pub use options::{Options, Secure, Strategy};
pub use protocol::{Change, NodeState, Report, RouteEntry};
pub use tally::{Count, Counts, prometheus};

/// The daemon's description. Its settings are [`Options`] as JSON.
pub const DAEMON: drivers::daemon::Kind = drivers::daemon::Kind { command: "ingress", run: process::run };
