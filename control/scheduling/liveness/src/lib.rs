//! Failure detection for nodes (suspect, disconnected, down): which node probes which, and how connections and probes
//! lead to a status. Also decides which nodes get no allocations because they are short of a resource, and which
//! paths between nodes lose packets.
//!
//! ```text
//!  agents:  Ring::targets ─> Prober ── probe ──> the peer's kernel program, which answers without its agent
//!                              └ report, when it changes ─> the server that holds the session
//!  leader:  links and reports of all servers ─> FailureDetector ─> status changes, which are proposed as commands
//! ```
//!
//! This crate does no IO. Times are durations on the caller's monotonic clock, so wall clocks may
//! jump, and `tests/sim` can run the same code through partitions, crashes and elections.

mod detector;
mod paths;
mod pressure;
mod prober;
mod ring;

pub use detector::{
    AgentLink, Config, FailureDetector, LinkState, MassFailure, NodeObservation, is_held, is_unconfirmed,
};
pub use paths::{PACKET_BYTES_MIN, PathFault, PathSurvey};
pub use pressure::pressure_changes;
pub use prober::{Probe, Prober, Report};
pub use ring::{PROBERS, Ring};

/// How much longer than in a small cluster agents wait for a silent leader. A busy leader answers each agent only after all
/// others. If they left it for that, their new sessions would make it busier still.
pub fn patience_with_leader(nodes: usize) -> std::time::Duration {
    std::time::Duration::from_millis(nodes as u64)
}
