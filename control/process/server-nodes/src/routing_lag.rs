//! How far a node's data path is behind the catalog, from the routing generation in its heartbeats.
//!
//! In a busy cluster every node is always a little behind. So a node lags only if it still lacks a generation that the
//! catalog already had [`LAG_MIN`] earlier.

use model::Generation;
use std::time::Duration;
use tokio::time::Instant;

/// Far longer than a change takes to reach a healthy node.
const LAG_MIN: Duration = Duration::from_secs(5);

/// A data path that is behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoutingLag {
    pub applied: Generation,
    /// For how long it has lacked a newer generation, at least.
    pub duration: Duration,
}

/// What one session's heartbeats have said.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RoutingProgress {
    /// The generation that the node has to reach, and since when.
    target: Option<(Generation, Instant)>,
    lag: Option<RoutingLag>,
}

impl RoutingProgress {
    pub fn on_heartbeat(&mut self, applied: Generation, current: Generation, now: Instant) {
        let missed = self.target.filter(|(target, _)| applied < *target);
        self.target = missed.or((applied < current).then_some((current, now)));
        let lag = missed.map(|(_, since)| RoutingLag { applied, duration: now.saturating_duration_since(since) });
        self.lag = lag.filter(|lag| lag.duration >= LAG_MIN);
    }

    pub fn lag(&self) -> Option<RoutingLag> {
        self.lag
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lag in seconds after each heartbeat of (second, applied generation, current generation).
    fn lags(heartbeats: &[(u64, u64, u64)]) -> Vec<Option<u64>> {
        let start = Instant::now();
        let mut progress = RoutingProgress::default();
        let beat = |&(second, applied, current): &(u64, u64, u64)| {
            progress.on_heartbeat(Generation(applied), Generation(current), start + Duration::from_secs(second));
            progress.lag().map(|lag| lag.duration.as_secs())
        };
        heartbeats.iter().map(beat).collect()
    }

    #[test]
    fn a_node_that_follows_constant_changes_does_not_lag() {
        assert_eq!(lags(&[(0, 1, 2), (10, 7, 9), (20, 15, 16)]), [None; 3]);
    }

    #[test]
    fn a_stuck_node_lags_until_it_catches_up() {
        let heartbeats = [(0, 1, 1), (10, 1, 2), (12, 1, 3), (15, 1, 3), (40, 1, 9), (41, 9, 9)];
        assert_eq!(lags(&heartbeats), [None, None, None, Some(5), Some(30), None]);
    }
}
