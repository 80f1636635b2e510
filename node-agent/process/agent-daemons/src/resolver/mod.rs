//! The agent's side of the node's DNS resolver, whose process is the crate `resolver`.
//!
//! ```text
//! agent ──unix socket──> `meshctl resolve <directory> <node>` <──UDP, TCP── clients
//!   addresses to listen on; all names, then only changes
//! ```
//!
//! Allocations use it for all names, though the kernel answers most queries for the cluster's own (see
//! `net::maps::dns_names`).

mod clients;
mod handle;
#[cfg(test)]
mod tests;

pub use clients::{DnsClient, DnsClients};
pub use handle::Resolver;
pub use resolver::{DAEMON, FailedLookup, Settings, empty_zone, lookup, nameservers};

use daemon::{DaemonClient, DaemonDir};
use resolver::{GetStats, Stats, TakeFailures};
use std::path::{Path, PathBuf};

/// The resolver's directory in an agent's data directory.
pub fn directory(data: &Path) -> PathBuf {
    data.join("resolver")
}

/// The counters of the resolver that runs for this data directory. `None` if none answers.
pub async fn stats(data: &Path) -> Option<Stats> {
    client(data).query(&GetStats).await
}

/// The lookups that have failed since the last call.
pub async fn take_failures(data: &Path) -> Vec<FailedLookup> {
    client(data).query(&TakeFailures).await.unwrap_or_default()
}

fn client(data: &Path) -> DaemonClient {
    // Asking starts no process, so neither node nor program matter.
    let dir = DaemonDir { directory: directory(data), node: String::new(), program: None, crashes: Default::default() };
    DaemonClient::new(DAEMON, dir)
}
