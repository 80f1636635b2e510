//! The node's DNS resolver. It is a daemon ([`drivers::daemon`]), so that names can be resolved while
//! the agent is down: it answers with the data that it received last.
//!
//! ```text
//! agent ──unix socket──> `meshctl resolve <directory> <node>` <──UDP, TCP── clients
//!   addresses to listen on; all names, then only changes
//!
//!       <──unix socket── prepared queries for other regions
//! ```
//!
//! Allocations use it for all names, though the kernel answers most queries for the cluster's own (see
//! `net::maps::dns_names`). Queries for names outside the cluster are forwarded to the machine's own nameservers, or to
//! the configured recursors. Then other clients may ask for them, too.

mod client_limit;
mod forwarder;
mod handle;
mod process;
mod protocol;
mod query_failover;
mod server;
#[cfg(test)]
mod tests;
mod udp;

pub use handle::Resolver;
pub use process::empty_zone;
pub use protocol::Settings;

use drivers::daemon::DaemonKind;
use std::path::{Path, PathBuf};

pub const DAEMON: DaemonKind = DaemonKind { command: "resolve", run: process::run };

/// The resolver's directory in an agent's data directory.
pub fn directory(data: &Path) -> PathBuf {
    data.join("resolver")
}
