//! Counts connections by the services at their ends.

use crate::protocol::ConnectionStats;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How long two services are remembered after their last connection. Services with names of their own, such as those of
/// a branch, come and go.
const RETENTION: Duration = Duration::from_secs(24 * 3600);

/// Outcome of an attempt to connect two services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Connected,
    Denied,
    Failed(String),
}

/// Source, destination, and whether the connection leaves this node's service.
type ServicePair = (String, String, bool);

/// With the time of the last connection.
#[derive(Debug, Default)]
pub struct Stats(Mutex<BTreeMap<ServicePair, (ConnectionStats, Instant)>>);

impl Stats {
    pub fn record(&self, source: &str, destination: &str, outbound: bool, outcome: Outcome) {
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (pair, now) = ((source.to_owned(), destination.to_owned(), outbound), Instant::now());
        let (count, last) = counts.entry(pair).or_insert_with(|| (ConnectionStats::default(), now));
        *last = now;
        match outcome {
            Outcome::Connected => count.connections += 1,
            Outcome::Denied => count.denied += 1,
            Outcome::Failed(reason) => {
                count.failed += 1;
                count.reason = reason;
            }
        }
    }

    /// Forgets the connections of services that are not on this node any more, and those of long ago.
    pub fn retain(&self, services: &BTreeSet<String>, now: Instant) {
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        counts.retain(|(source, destination, outbound), (_, last)| {
            let own = if *outbound { source } else { destination };
            services.contains(own) && now.duration_since(*last) < RETENTION
        });
    }

    pub fn snapshot(&self) -> Vec<ConnectionStats> {
        let counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let named = counts.iter().map(|((source, destination, outbound), (count, _))| ConnectionStats {
            source: source.clone(),
            destination: destination.clone(),
            outbound: *outbound,
            ..count.clone()
        });
        named.collect()
    }
}

type Value = fn(&ConnectionStats) -> u64;

/// Formats the counts for Prometheus (text exposition format 0.0.4). Services' names need no escaping.
pub fn prometheus(counts: &[ConnectionStats]) -> String {
    let metrics: [(&str, &str, Value); 3] = [
        ("connections", "Connections between services of the mesh.", |count| count.connections),
        ("denied", "Connections that no intention allows.", |count| count.denied),
        ("failed", "Connections that failed for another reason.", |count| count.failed),
    ];
    let mut page = String::new();
    for (name, help, value) in metrics.into_iter().filter(|_| !counts.is_empty()) {
        let name = format!("meshctl_connect_{name}_total");
        // Writing to a string cannot fail.
        let _ = writeln!(page, "# HELP {name} {help}\n# TYPE {name} counter");
        for count in counts {
            let ConnectionStats { source, destination, .. } = count;
            let end = if count.outbound { "source" } else { "destination" };
            let labels = format!("source=\"{source}\",destination=\"{destination}\",end=\"{end}\"");
            let _ = writeln!(page, "{name}{{{labels}}} {}", value(count));
        }
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_service_pairs_expire() {
        let (stats, now) = (Stats::default(), Instant::now());
        for (source, destination) in [("web", "db"), ("db", "gone")] {
            stats.record(source, destination, false, Outcome::Connected);
        }
        let left = |now| {
            stats.retain(&["db".to_owned()].into(), now);
            stats.snapshot().into_iter().map(|count| (count.source, count.connections)).collect::<Vec<_>>()
        };
        assert_eq!(left(now), [("web".to_owned(), 1)]);
        assert_eq!(left(now + 2 * RETENTION), []);
    }
}
