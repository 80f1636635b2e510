//! Which services have changed at this node a moment ago. A program that registers and then reads must not get a
//! copy from before its registration where a server would already list it.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// Enough for a change to reach the servers and their answer to come back.
const WINDOW: Duration = Duration::from_millis(250);

/// Times and service names, the oldest first. No name stands for the whole node.
#[derive(Default)]
pub struct RecentChanges(Mutex<VecDeque<(Instant, Option<String>)>>);

impl RecentChanges {
    pub fn record(&self, service: Option<&str>) {
        let mut changes = self.0.lock();
        while changes.front().is_some_and(|(at, _)| at.elapsed() >= WINDOW) {
            changes.pop_front();
        }
        changes.push_back((Instant::now(), service.map(str::to_owned)));
    }

    /// Service names are not case-sensitive.
    pub fn affect(&self, service: &str) -> bool {
        let changes = self.0.lock();
        let now = Instant::now();
        let mut recent = changes.iter().rev().take_while(|(at, _)| now - *at < WINDOW);
        recent.any(|(_, changed)| changed.as_ref().is_none_or(|changed| changed.eq_ignore_ascii_case(service)))
    }
}
