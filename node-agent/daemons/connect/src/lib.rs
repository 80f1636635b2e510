//! The service mesh of a node: connects services with mutual TLS, without a proxy in each allocation.
//!
//! ```text
//!   allocation of `web`                                                         allocation of `db`
//!   program ─ redirected, or 127.0.0.1:5432 ─> outbound ══ pooled tunnel ══> inbound ──> program
//!                                                 │    workers, one for each core   │
//!                                                 └─ Tables: instances, intentions ─┘
//!                                                                  ^
//!                                   agent ── DaemonClient ── control socket ── Process
//! ```
//!
//! The mesh proxy is a daemon ([`daemon`]), `meshctl connect`, which keeps serving its last state while the agent is
//! down. Private keys are generated here. They go only to its successor and to the agent's memory, never to a disk.
//!
//! # The path of one connection
//!
//! On the caller's node:
//!
//! 1. A program connects to a service, and the kernel's socket hooks redirect the connection to a listener in the
//!    program's network namespace (`net/redirect.rs`). Or the program connects to an upstream that its job declares.
//! 2. `worker/listener.rs` accepts the connection, and `worker/mod.rs` gives it to one thread for its lifetime.
//! 3. `outbound/mod.rs` asks the kernel for the original destination, looks that up in `tables`, and tries up to three
//!    instances. For an HTTP service it calls `http/outbound.rs` instead, which chooses an instance for each request.
//! 4. `outbound/dialer.rs` makes one attempt. `outbound/route.rs` chooses between a tunnel, a connection within the
//!    node, and plain TCP. A tunnel comes from `outbound/pool.rs`, or else from a new handshake (`tls/handshake.rs`).
//! 5. `tunnel/mod.rs` sends an `Open` frame, and waits for the `Answer`. No data is sent before that, so any failure up
//!    to here can be retried at another instance.
//!
//! On the instance's node:
//!
//! 6. `inbound/mod.rs` accepts the tunnel, and takes the caller's identity from its certificate.
//! 7. `inbound/admission.rs` finds the instance, applies the intentions, and connects to it. For an HTTP service,
//!    `http/inbound.rs` applies the intentions to each request instead.
//! 8. On both nodes, `tunnel/relay.rs` copies the bytes, and `worker/connections.rs` ends the connection if its
//!    instance or its permission goes away. Afterwards the tunnel returns to the pool.
//!
//! If the instance is in another region or network, two gateways stand between steps 5 and 6; see `gateway/mod.rs`.
//!
//! A failure on this path is logged at a limited rate. Denials and rejected certificates go to the refusal log instead,
//! which the agent collects. A peer that merely closes its connection is no failure.

mod counters;
mod gateway;
mod http;
mod inbound;
mod listeners;
mod net;
mod outbound;
mod process;
mod protocol;
mod revocation;
mod shared;
mod stats;
mod tables;
#[cfg(test)]
mod tests;
mod tls;
mod tunnel;
mod worker;

pub use gateway::protocol::{
    Export, ExportedInstance, GatewayRole, GatewayUpdate, Gateways, Peer, PeerGatewayStatus, Remote, Site, SiteCounts,
    SiteStatus,
};
pub use http::protocol::{
    ExposedPath, External, GatewayListener, GatewayService, HttpEvents, HttpInstance, HttpService, HttpUpdate,
};
pub use protocol::{
    AllocListeners, Backup, Changes, ConnectionStats, Endpoint, Exposed, HOST, HostListeners, Inbound, Instance,
    ListOpenRequests, ListWaiting, Mode, Node, Outbound, ProxyOptions, Service, Settings, Status, TUNNEL_PORT,
    TakeBackup, TakeRefusals, TakeTraffic, Target, TrafficCounts, TrafficEntry, Update,
};
pub use stats::metric_families;

/// The daemon's description. It has no settings.
pub const DAEMON: daemon::DaemonKind = daemon::DaemonKind { command: "connect", run: process::run };
