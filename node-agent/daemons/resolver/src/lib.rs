//! The process that serves a node's DNS. It is a daemon ([`daemon`]), so that names can be resolved while the
//! agent is down: it answers with the data that it received last. The crate `dns` decides what the answers are.
//!
//! ```text
//! agent ──unix socket──> main thread: settings and names, TCP, forwarding <──TCP── clients
//!       <──unix socket── prepared queries for other regions    ▲
//!                                                              │ queries that have to wait
//!                        a thread and a socket per core and address <──UDP── clients
//! ```
//!
//! Queries for names outside the cluster are forwarded to the machine's own nameservers, or to the configured
//! recursors, and their responses are cached.

mod egress;
mod embedded;
mod engine_networks;
mod failures;
mod forwarder;
mod framing;
mod listener;
mod lookup;
mod process;
mod protocol;
mod query_failover;
mod responder;
mod silent;
mod stats;
mod tcp;
#[cfg(test)]
mod tests;
mod udp;

pub use egress::ListedNames;
pub use embedded::{Counters, EmbeddedResolver};
pub use failures::FailedLookup;
pub use forwarder::nameservers;
pub use lookup::lookup;
pub use process::empty_zone;
pub use protocol::{
    BindErrors, ClientNamespaces, EgressNames, GetStats, Recursion, Settings, TakeFailures, TtlSettings, names_frame,
    snapshot_frame,
};
pub use stats::Stats;

use daemon::DaemonKind;

pub const DAEMON: DaemonKind = DaemonKind { command: "resolve", run: process::run };
