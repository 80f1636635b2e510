//! The traffic of all workers: what the agent has yet to take, and the last half minute or more for the routes page.

use crate::telemetry::traffic::{Caller, TrafficEntry};
use crate::telemetry::unrouted::Unrouted;
use std::collections::BTreeMap;
use std::mem::take;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use traffic::{FLOWS_MAX, OTHER, Stats};

/// Counts that the agent leaves for this long are discarded. They would appear as a spike.
const UNTAKEN_MAX: Duration = Duration::from_secs(30);
/// How long nothing can be taken once a successor has asked for the handover. The connection to the agent is about to
/// be closed, and a response could be lost with it.
const HANDOVER_HOLD: Duration = Duration::from_secs(5);
const PERIOD: Duration = Duration::from_secs(30);

/// By route, and within it by instance; `None` for the ingress's own answers.
pub type StatsByInstance = BTreeMap<String, BTreeMap<Option<SocketAddr>, Stats>>;

/// The labels of a [`TrafficEntry`].
type Key = (String, String, Option<SocketAddr>, Caller, bool);

pub struct Ledger {
    pending: BTreeMap<Key, (Stats, Unrouted)>,
    taken_at: Instant,
    held_until: Instant,
    /// The previous period and the current one.
    periods: [Period; 2],
}

#[derive(Clone)]
struct Period {
    began: Instant,
    stats: StatsByInstance,
    entries: usize,
}

/// The traffic of the last `window`.
#[derive(Debug, Default)]
pub struct Recent {
    pub window: Duration,
    pub stats: StatsByInstance,
}

impl Ledger {
    pub fn new(now: Instant) -> Self {
        Self { pending: BTreeMap::new(), taken_at: now, held_until: now, periods: [Period::new(now), Period::new(now)] }
    }

    /// Adds what the workers, or a predecessor of this process, have just counted.
    pub fn add(&mut self, entries: impl IntoIterator<Item = TrafficEntry>, now: Instant) {
        if now.saturating_duration_since(self.taken_at) > UNTAKEN_MAX {
            self.pending.clear();
        }
        for TrafficEntry { route, service, instance, caller, is_via_mesh, stats, unrouted } in entries {
            self.periods[1].add(&route, instance, &stats);
            let key = Some((route, service, instance, caller, is_via_mesh));
            let key = key.filter(|key| self.pending.len() < 2 * FLOWS_MAX || self.pending.contains_key(key));
            let key = key.unwrap_or_else(|| (OTHER.to_owned(), OTHER.to_owned(), None, Caller::Other, false));
            let (all_stats, all_unrouted) = self.pending.entry(key).or_default();
            all_stats.add(&stats);
            all_unrouted.add(unrouted);
        }
        if now.saturating_duration_since(self.periods[1].began) >= PERIOD {
            self.periods[0] = std::mem::replace(&mut self.periods[1], Period::new(now));
        }
    }

    pub fn hold_for_handover(&mut self, now: Instant) {
        self.held_until = now + HANDOVER_HOLD;
    }

    pub fn take_for_agent(&mut self, now: Instant) -> Vec<TrafficEntry> {
        if now < self.held_until { Vec::new() } else { self.take(now) }
    }

    pub fn take(&mut self, now: Instant) -> Vec<TrafficEntry> {
        self.taken_at = now;
        let entry = |((route, service, instance, caller, is_via_mesh), (stats, unrouted))| TrafficEntry {
            unrouted,
            route,
            service,
            instance,
            caller,
            is_via_mesh,
            stats,
        };
        take(&mut self.pending).into_iter().map(entry).collect()
    }

    pub fn recent(&self, now: Instant) -> Recent {
        let [previous, current] = &self.periods;
        let mut stats = previous.stats.clone();
        for (route, instances) in &current.stats {
            let sums = stats.entry(route.clone()).or_default();
            for (instance, more) in instances.iter() {
                sums.entry(*instance).or_default().add(more);
            }
        }
        Recent { window: now.saturating_duration_since(previous.began), stats }
    }
}

impl Period {
    fn new(began: Instant) -> Self {
        Self { began, stats: BTreeMap::new(), entries: 0 }
    }

    fn add(&mut self, route: &str, instance: Option<SocketAddr>, stats: &Stats) {
        if let Some(sum) = self.stats.get_mut(route).and_then(|instances| instances.get_mut(&instance)) {
            sum.add(stats);
        } else if self.entries < FLOWS_MAX {
            self.stats.entry(route.to_owned()).or_default().insert(instance, stats.clone());
            self.entries += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use traffic::Counters;

    fn entry(route: &str, requests: u64) -> TrafficEntry {
        let stats = Counters { requests, ..Counters::default() }.into();
        TrafficEntry {
            unrouted: Unrouted::default(),
            route: route.to_owned(),
            service: "web".to_owned(),
            instance: None,
            caller: Caller::Outside,
            is_via_mesh: false,
            stats,
        }
    }

    fn clock() -> impl Fn(u64) -> Instant {
        let began = Instant::now();
        move |seconds| began + Duration::from_secs(seconds)
    }

    #[test]
    fn counts_are_summed_and_taken_once() {
        let at = clock();
        let mut ledger = Ledger::new(at(0));
        ledger.add([entry("/a", 1), entry("/b", 2)], at(1));
        ledger.add([entry("/a", 4)], at(2));
        assert_eq!(ledger.take_for_agent(at(3)), [entry("/a", 5), entry("/b", 2)]);
        assert_eq!(ledger.take_for_agent(at(4)), []);
    }

    #[test]
    fn an_agent_that_was_down_gets_no_backlog() {
        let at = clock();
        let mut ledger = Ledger::new(at(0));
        for step in 1..=20 {
            ledger.add([entry("/a", 1)], at(5 * step));
        }
        assert_eq!(ledger.take_for_agent(at(100)), [entry("/a", 1)]);
    }

    #[test]
    fn counts_wait_during_a_handover_and_are_released_if_it_fails() {
        let at = clock();
        let mut ledger = Ledger::new(at(0));
        ledger.add([entry("/a", 1)], at(1));
        ledger.hold_for_handover(at(1));
        assert_eq!(ledger.take_for_agent(at(2)), []);
        assert_eq!(ledger.take_for_agent(at(7)), [entry("/a", 1)]);
    }

    #[test]
    fn the_recent_metrics_cover_exactly_their_window() {
        let at = clock();
        let mut ledger = Ledger::new(at(0));
        for step in 1..=20 {
            ledger.add([entry("/a", 5)], at(5 * step));
            ledger.take_for_agent(at(5 * step));
            let Recent { window, stats } = ledger.recent(at(5 * step));
            assert_eq!(stats["/a"][&None].counters.requests, window.as_secs());
            assert!(window < 2 * PERIOD);
        }
    }
}
