//! Totals by instance for `meshctl route top`, which samples more often than the node reports.
//!
//! A reader makes the collector read its sources at once. Nothing is summed while nobody has read for a while.

use super::observation::Observation;
use model::AllocId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};
use traffic::{OTHER, Source, Stats};

/// The least time between two readings of the sources.
const SPACING: Duration = Duration::from_millis(200);
/// After this time, a reader gets the totals as they are.
const READING_TIMEOUT: Duration = Duration::from_secs(3);
const RETENTION: Duration = Duration::from_secs(3600);
/// Further instances are counted as [`OTHER`].
const KEYS_MAX: usize = 8192;

/// Service, instance and source.
pub type InstanceKey = (Arc<str>, Option<AllocId>, Source);

/// A handle; clones share the totals.
#[derive(Clone, Debug, Default)]
pub struct LiveTotals(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    wanted: Notify,
    updated: Notify,
}

#[derive(Debug, Default)]
struct State {
    totals: BTreeMap<InstanceKey, Stats>,
    read_at: Option<Instant>,
    updated_at: Option<Instant>,
}

impl LiveTotals {
    /// The totals up to now. Only the difference between two readings has a meaning.
    pub async fn read(&self) -> BTreeMap<InstanceKey, Stats> {
        self.0.state.lock().read_at = Some(Instant::now());
        let updated = self.0.updated.notified();
        self.0.wanted.notify_one();
        let _ = timeout(READING_TIMEOUT, updated).await;
        self.0.state.lock().totals.clone()
    }

    /// Resolves when the collector should read its sources for a reader.
    pub(super) async fn wanted(&self) {
        self.0.wanted.notified().await;
        let updated_at = self.0.state.lock().updated_at;
        if let Some(at) = updated_at {
            sleep_until(at + SPACING).await;
        }
    }

    pub(super) fn add(&self, observations: &[Observation]) {
        let mut state = self.0.state.lock();
        let now = Instant::now();
        state.updated_at = Some(now);
        if state.read_at.is_none_or(|at| now - at > RETENTION) {
            return state.totals.clear();
        }
        for Observation { key, stats, .. } in observations.iter().filter(|one| !one.stats.counters.has_only_refusals())
        {
            let mut key = (Arc::clone(&key.service), key.instance, key.source);
            if state.totals.len() >= KEYS_MAX && !state.totals.contains_key(&key) {
                key = (OTHER.into(), None, key.2);
            }
            state.totals.entry(key).or_default().add(stats);
        }
        self.0.updated.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use traffic::{Caller, Counters, FlowKey};

    fn requests(count: u64) -> [Observation; 1] {
        let key = FlowKey::new(Source::Ingress, Caller::Ingress, "web");
        [Observation::new(key, Counters { requests: count, ..Counters::default() })]
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_gets_fresh_totals_and_nothing_is_summed_without_one() {
        let live = LiveTotals::default();
        let began = Instant::now();
        live.add(&requests(100));
        let read = async || {
            let collect = async {
                live.wanted().await;
                live.add(&requests(3));
            };
            tokio::join!(live.read(), collect).0.values().map(|stats| stats.counters.requests).sum::<u64>()
        };
        assert_eq!([read().await, read().await], [3, 6]);
        assert_eq!(began.elapsed(), SPACING * 2);
        tokio::time::sleep(RETENTION * 2).await;
        live.add(&requests(100));
        assert!(live.read().await.is_empty(), "and without a collector, a reader does not wait for ever");
    }
}
