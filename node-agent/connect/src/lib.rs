//! The service mesh of a node: connects services with mutual TLS, without a proxy in each allocation.
//!
//! ```text
//!   allocation of `web`                                             allocation of `db`
//!   program ─127.0.0.1:5432─> outbound ══ TLS 1.3, both certified ══> inbound ─127.0.0.1:5432─> program
//!                                 │  one thread each, in the allocation's network  │
//!                                 └────────── Known: instances, rules, keys ───────┘
//!                                                        ^
//!                              agent ── Keeper ── daemon's socket ── Process
//! ```
//!
//! It is a daemon ([`drivers::daemon`]), `meshctl connect`, which continues with what it knows while the agent is
//! down. Private keys are made here and never leave the process, except to its successor.
//!
//! A thread per allocation is simpler than sharing threads, because a socket belongs to the network namespace of the
//! thread that opens it. It also keeps allocations from slowing each other down.

mod alloc_proxy;
mod balancer;
mod connection;
mod handshake_limit;
mod keeper;
mod keys;
mod process;
mod protocol;
mod stats;
#[cfg(test)]
mod tests;

pub use keeper::{Keeper, KeeperError, Link, end};
pub use protocol::{AllocListeners, ConnectionStats, Endpoint, Exposed, Inbound, Outbound, Status, Update};
pub use stats::prometheus;

/// The daemon's description. It has no settings.
pub const DAEMON: drivers::daemon::DaemonKind = drivers::daemon::DaemonKind { command: "connect", run: process::run };
