//! Allocations that the node has forgotten, but whose restarts and out-of-memory kills stay in the metrics for
//! a while, so that a scraper does not miss them.

use crate::AllocSnapshot;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

const RETENTION: Duration = Duration::from_secs(300);
const ENTRIES_MAX: usize = 256;

/// The allocations with the times of their removal, newest first.
#[derive(Default)]
pub struct RecentlyRemoved(VecDeque<(Instant, AllocSnapshot)>);

impl RecentlyRemoved {
    /// Keeps the allocation if its tasks were restarted or ran out of memory.
    pub fn add(&mut self, snapshot: AllocSnapshot) {
        if snapshot.report.task_states.values().any(|state| state.restarts > 0 || state.oom_kills > 0) {
            self.0.push_front((Instant::now(), snapshot));
        }
        self.0.retain(|(since, _)| since.elapsed() < RETENTION);
        self.0.truncate(ENTRIES_MAX);
    }

    pub fn all(&self) -> impl Iterator<Item = &AllocSnapshot> {
        self.0.iter().filter(|(since, _)| since.elapsed() < RETENTION).map(|(_, snapshot)| snapshot)
    }
}
