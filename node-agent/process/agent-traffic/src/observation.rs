//! The traffic of one flow during one interval, whichever source has counted it.

use traffic::{Counters, FlowKey, Stats};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observation {
    pub key: FlowKey,
    /// What the servers get.
    pub stats: Stats,
    /// The node's metrics tell more kinds of connections apart than `stats` does.
    pub connections: Connections,
    /// The kernel or the ingress has counted it on connections to the mesh proxy, which knows their transport.
    pub is_redirected: bool,
}

/// Attempted connections by their result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Connections {
    pub established: u64,
    /// The instance has refused them, or has not answered.
    pub failed: u64,
    pub no_instance: u64,
    pub denied: u64,
    /// How many of the established ones were timed, and how long they took together.
    pub timed: u64,
    pub connect_us: u64,
}

impl Observation {
    pub fn new(key: FlowKey, stats: impl Into<Stats>) -> Self {
        Self { key, stats: stats.into(), connections: Connections::default(), is_redirected: false }
    }
}

impl Connections {
    pub fn add(&mut self, other: &Self) {
        self.established += other.established;
        self.failed += other.failed;
        self.no_instance += other.no_instance;
        self.denied += other.denied;
        self.timed += other.timed;
        self.connect_us += other.connect_us;
    }

    pub fn counters(&self) -> Counters {
        let connections_failed = self.failed + self.no_instance + self.denied;
        Counters { connections: self.established + connections_failed, connections_failed, ..Counters::default() }
    }
}
