//! Shows from outside whether an event loop still turns.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A loop that has not turned for this long counts as stalled.
const STALL_AFTER: Duration = Duration::from_secs(15);

#[derive(Clone, Debug)]
pub struct Pulse {
    /// What messages call the loop.
    name: &'static str,
    /// `None` until the loop has started.
    last_beat: Arc<Mutex<Option<Instant>>>,
}

impl Pulse {
    pub fn new(name: &'static str) -> Self {
        Self { name, last_beat: Arc::default() }
    }

    /// The loop calls this in every turn, and has a timer that makes it turn.
    pub fn beat(&self) {
        let pause = self.last_beat.lock().replace(Instant::now()).map(|last| last.elapsed());
        if let Some(pause) = pause.filter(|pause| *pause >= STALL_AFTER) {
            tracing::warn!("{} was stalled for {} s", self.name, pause.as_secs());
        }
    }

    /// A message for the health route while the loop is stalled.
    pub fn stall(&self) -> Option<String> {
        let pause = self.last_beat.lock().map(|last| last.elapsed()).filter(|pause| *pause >= STALL_AFTER)?;
        Some(format!("{} has been stalled for {} s", self.name, pause.as_secs()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_loop_is_stalled_from_its_last_turn_until_its_next() {
        let pulse = Pulse::new("the loop");
        tokio::time::advance(STALL_AFTER).await;
        assert_eq!(pulse.stall(), None);
        pulse.beat();
        tokio::time::advance(STALL_AFTER).await;
        assert_eq!(pulse.stall().as_deref(), Some("the loop has been stalled for 15 s"));
        pulse.beat();
        assert_eq!(pulse.stall(), None);
    }
}
