//! Connection counters by source and destination service.

use crate::protocol::ConnectionStats;
use metrics::{Family, Labels};
use model::federation::{remote_caller, split_caller};
use model::service::connect::ANY;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// How long the counters of a pair of services are kept after its last connection. Short-lived services, such as those
/// of a branch, would otherwise accumulate.
const RETENTION: Duration = Duration::from_secs(24 * 3600);

/// Beyond this many pairs, new callers from other regions are counted by region. A region can make up any number of
/// them.
const PAIRS_MAX: usize = 4096;

/// How an attempt to connect two services has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConnectionOutcome {
    Connected,
    Denied,
    Failed(String),
}

/// Which end of a connection this node is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The caller is on this node.
    Outbound,
    /// The instance is on this node.
    Inbound,
}

/// Source, destination, and whether the connection leaves this node's service.
type ServicePair = (String, String, bool);

/// The counters of each pair of services, with the time of its last connection.
#[derive(Debug, Default)]
pub struct Stats(Mutex<BTreeMap<ServicePair, (ConnectionStats, Instant)>>);

impl Stats {
    pub fn record(&self, source: &str, destination: &str, side: Side, outcome: ConnectionOutcome) {
        let mut counts = self.0.lock();
        let now = Instant::now();
        let mut pair = (source.to_owned(), destination.to_owned(), side == Side::Outbound);
        if counts.len() >= PAIRS_MAX && !counts.contains_key(&pair) {
            pair.0 = of_whole_region(source).unwrap_or(pair.0);
        }
        let (count, last) = counts.entry(pair).or_insert_with(|| (ConnectionStats::default(), now));
        *last = now;
        match outcome {
            ConnectionOutcome::Connected => count.connections += 1,
            ConnectionOutcome::Denied => count.denied += 1,
            ConnectionOutcome::Failed(reason) => {
                count.failed += 1;
                count.reason = reason;
            }
        }
    }

    /// Removes the counters of services that have left this node, and expired ones.
    pub fn retain(&self, services: &BTreeSet<String>, now: Instant) {
        let mut counts = self.0.lock();
        counts.retain(|(source, destination, outbound), (_, last)| {
            let own = if *outbound { source } else { destination };
            services.contains(own) && now.duration_since(*last) < RETENTION
        });
    }

    pub fn snapshot(&self) -> Vec<ConnectionStats> {
        let counts = self.0.lock();
        let named = counts.iter().map(|((source, destination, outbound), (count, _))| ConnectionStats {
            source: source.clone(),
            destination: destination.clone(),
            outbound: *outbound,
            ..count.clone()
        });
        named.collect()
    }
}

/// The name for all callers of this one's region. `None` for a local caller.
pub fn of_whole_region(source: &str) -> Option<String> {
    split_caller(source).0.map(|region| remote_caller(region, ANY))
}

/// The counters as metrics; none if there have been no connections.
pub fn metric_families(stats: &[ConnectionStats]) -> Vec<Family> {
    if stats.is_empty() {
        return Vec::new();
    }
    let counter = |name: &str, help, value: fn(&ConnectionStats) -> u64| {
        Family::counter(name, help).series(stats.iter().map(|pair| (labels(pair), value(pair) as f64)))
    };
    vec![
        counter("meshctl_connect_connections_total", "Connections between services in the service mesh.", |pair| {
            pair.connections
        }),
        counter("meshctl_connect_denied_total", "Service mesh connections that intentions denied.", |pair| pair.denied),
        counter("meshctl_connect_failed_total", "Service mesh connections that failed for another reason.", |pair| {
            pair.failed
        }),
    ]
}

fn labels(pair: &ConnectionStats) -> Labels {
    let end = if pair.outbound { "source" } else { "destination" };
    vec![("source", pair.source.clone()), ("destination", pair.destination.clone()), ("end", end.to_owned())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_service_pairs_expire() {
        let stats = Stats::default();
        let now = Instant::now();
        for (source, destination) in [("web", "db"), ("db", "gone")] {
            stats.record(source, destination, Side::Inbound, ConnectionOutcome::Connected);
        }
        let left = |now| {
            stats.retain(&["db".to_owned()].into(), now);
            stats.snapshot().into_iter().map(|count| (count.source, count.connections)).collect::<Vec<_>>()
        };
        assert_eq!(left(now), [("web".to_owned(), 1)]);
        assert_eq!(left(now + 2 * RETENTION), []);
    }
}
