//! The service mesh of a node: connects services with mutual TLS, without a proxy in each allocation.
//!
//! ```text
//!   allocation of `web`                                             allocation of `db`
//!   program ─127.0.0.1:5432─> outbound ══ TLS 1.3, mutual auth ═════> inbound ─127.0.0.1:5432─> program
//!                                 │  one thread each, in the allocation's network  │
//!                                 └──── Context: instances, intentions, keys ─────┘
//!                                                        ^
//!                         agent ── DaemonClient ── control socket ── Process
//! ```
//!
//! It is a daemon ([`drivers::daemon`]), `meshctl connect`, which keeps serving its last state while the agent is
//! down. Private keys are generated here and never leave the process, except to its successor.
//!
//! A thread per allocation is simpler than sharing threads, because a socket belongs to the network namespace of the
//! thread that opens it. It also keeps allocations from slowing each other down.

mod alloc_proxy;
mod balancer;
mod connection;
mod handshake_limit;
mod keys;
mod process;
mod protocol;
mod stats;
#[cfg(test)]
mod tests;

pub use protocol::{AllocListeners, ConnectionStats, Endpoint, Exposed, Inbound, Outbound, Status, Update};
pub use stats::metric_families;

/// The daemon's description. It has no settings.
pub const DAEMON: drivers::daemon::DaemonKind = drivers::daemon::DaemonKind { command: "connect", run: process::run };
