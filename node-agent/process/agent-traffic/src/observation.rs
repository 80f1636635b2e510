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

/// Books denied connections to their service alone. The instance that was chosen for them has done nothing wrong.
pub fn detach_denials(observations: &mut Vec<Observation>) {
    let mut denials = Vec::new();
    for observed in observations.iter_mut().filter(|one| one.key.instance.is_some() && one.connections.denied > 0) {
        let connections =
            Connections { denied: std::mem::take(&mut observed.connections.denied), ..Connections::default() };
        let counters = &mut observed.stats.counters;
        let failed = connections.denied.min(counters.connections_failed);
        let moved = Counters { connections: failed, connections_failed: failed, ..Counters::default() };
        *counters = counters.since(&moved);
        let key = FlowKey { instance: None, ..observed.key.clone() };
        denials.push(Observation { connections, ..Observation::new(key, moved) });
    }
    observations.append(&mut denials);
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

#[cfg(test)]
mod tests {
    use super::*;
    use traffic::{Caller, Source};

    #[test]
    fn a_denial_is_an_error_of_the_edge_and_not_of_the_instance() {
        let instance = Some(model::AllocId::from_random(1));
        let key = FlowKey { instance, ..FlowKey::new(Source::Mesh, Caller::Other, "db") };
        let connections = Connections { established: 2, failed: 1, denied: 4, ..Connections::default() };
        let mut observations = vec![Observation { connections, ..Observation::new(key, connections.counters()) }];
        detach_denials(&mut observations);
        let summary = |one: &Observation| (one.key.instance, one.stats.counters.calls(), one.stats.counters.errors());
        assert_eq!(Vec::from_iter(observations.iter().map(summary)), [(instance, 3, 1), (None, 4, 4)]);
    }
}
