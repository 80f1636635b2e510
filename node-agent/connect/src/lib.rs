//! The service mesh of a node: connects services with mutual TLS, without a proxy in each allocation.
//!
//! ```text
//!   allocation of `web`                                                      allocation of `db`
//!   program ─ steered, or 127.0.0.1:5432 ─> outbound ══ pooled tunnel ══> inbound ──> program
//!                                              │    workers, one for each core   │
//!                                              └─ Tables: instances, intentions ─┘
//!                                                               ^
//!                                agent ── DaemonClient ── control socket ── Process
//! ```
//!
//! It is a daemon ([`daemon`]), `meshctl connect`, which keeps serving its last state while the agent is
//! down. Private keys are generated here and never leave the process, except to its successor.

mod counters;
mod gateway;
mod http;
mod inbound;
mod listeners;
mod net;
mod outbound;
mod process;
mod protocol;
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
    AllocListeners, Changes, ConnectionStats, Endpoint, Exposed, HOST, HostListeners, Inbound, Instance, Mode, Node,
    Outbound, ProxyOptions, Service, Settings, Status, TUNNEL_PORT, TakeRefusals, TakeTraffic, Target, TrafficCounts,
    TrafficEntry, Update,
};
pub use stats::metric_families;

/// The daemon's description. It has no settings.
pub const DAEMON: daemon::DaemonKind = daemon::DaemonKind { command: "connect", run: process::run };
