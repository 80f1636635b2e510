//! Limits how many ARP frames a node sends. A switch with dynamic ARP inspection shuts a port down at more than 15 in a
//! second, and the node's kernel needs some of those.

use std::collections::VecDeque;
use std::time::Duration;

pub(crate) const FRAMES_PER_SECOND_MAX: usize = 10;
/// A little more than a second, because the switch has its own clock and frames may queue on the way.
const WINDOW: Duration = Duration::from_millis(1050);

#[derive(Debug, Default)]
pub(crate) struct ArpBudget {
    /// When the frames of the last window were sent.
    sent: VecDeque<Duration>,
}

impl ArpBudget {
    /// Returns whether a frame may be sent now, and counts it if so.
    pub fn take(&mut self, now: Duration) -> bool {
        self.sent.retain(|at| now - *at < WINDOW);
        let has_room = self.sent.len() < FRAMES_PER_SECOND_MAX;
        if has_room {
            self.sent.push_back(now);
        }
        has_room
    }
}
