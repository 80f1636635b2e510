//! Decides when a busy leader waits a moment, so that one message and one sync serve more commands.
//!
//! There are two kinds of waiting. New commands wait to be proposed as one batch, and messages that no caller waits
//! for are held back (see [`crate::Core::hold_back`]). A command that comes after a pause is subject to neither.

use std::time::{Duration, Instant};

/// How long a batch may wait for more commands: about one sync under load on a reasonably fast disk.
const BATCH_WAIT_MAX: Duration = Duration::from_millis(4);
/// With this many commands uncommitted, a batch waits for more. That saves more processor time than the delay costs.
const UNCOMMITTED_MANY: usize = 8;
/// Callers that just got a reply mostly send again. With at least this many of them, the next batch waits for them.
const BURST_MIN: usize = 16;
/// A burst is over when there has been no batch for this long.
const BURST_TIMEOUT: Duration = Duration::from_millis(20);
/// How long messages are held back. Followers outside the quorum lag by this much, and a write is delayed by this much
/// if a follower within the quorum slows down.
const HOLD: Duration = Duration::from_millis(4);
/// Messages are held back once this many batches in a row have each come within [`HOLD`] of the one before. A single
/// job or report causes fewer.
const STREAK_MIN: u32 = 8;

/// How busy a leader is at the moment.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    /// Number of commands in the next batch.
    pub(crate) batched: usize,
    /// Number of proposals that are in the log but not committed yet.
    pub(crate) uncommitted: usize,
    /// Whether a write to the disk is in progress.
    pub(crate) is_writing: bool,
}

#[derive(Default)]
pub(crate) struct Batching {
    last_batch_at: Option<Instant>,
    /// An estimate of the number of concurrent callers: the most commands that were in flight at once, recently.
    callers: usize,
    /// When the next batch is proposed at the latest, if it is waiting.
    batch_deadline: Option<Instant>,
    /// Number of batches in a row that came in quick succession.
    streak: u32,
    /// When the held messages are released, if messages are being held back.
    hold_deadline: Option<Instant>,
}

impl Batching {
    /// Whether the next batch should wait for more commands. It never waits longer than [`BATCH_WAIT_MAX`], because a
    /// majority can commit it without the leader's own disk, which may be slow.
    pub(crate) fn should_wait(&mut self, now: Instant, load: Load) -> bool {
        let is_burst_over = self.last_batch_at.is_none_or(|last| now >= last + BURST_TIMEOUT);
        if is_burst_over {
            self.callers = 0;
        }

        let is_busy = load.is_writing || load.uncommitted >= UNCOMMITTED_MANY;
        let expects_more_callers = self.callers >= BURST_MIN && load.batched < self.callers;
        if !is_busy && !expects_more_callers {
            return false;
        }

        let deadline = *self.batch_deadline.get_or_insert(now + BATCH_WAIT_MAX);
        if now >= deadline {
            // The expected callers have not come back, so later batches do not wait for them.
            self.callers = 0;
            return false;
        }
        true
    }

    /// Records that a batch is being proposed. Returns whether batches come so quickly that messages should be held
    /// back.
    pub(crate) fn on_batch(&mut self, now: Instant, load: Load) -> bool {
        self.batch_deadline = None;
        // The estimate rises at once, and decays by a sixteenth with each batch.
        self.callers = (self.callers * 15 / 16).max(load.batched + load.uncommitted);

        let follows_quickly = self.last_batch_at.is_some_and(|last| now < last + HOLD);
        self.last_batch_at = Some(now);
        self.streak = if follows_quickly { self.streak.saturating_add(1) } else { 0 };
        if self.streak < STREAK_MIN {
            return false;
        }
        // Later batches do not extend a hold that has begun.
        self.hold_deadline.get_or_insert(now + HOLD);
        true
    }

    /// Ends the current hold if its time is up. Returns whether the held messages have to be released.
    pub(crate) fn take_expired_hold(&mut self, now: Instant) -> bool {
        self.hold_deadline.take_if(|deadline| *deadline <= now).is_some()
    }

    /// When the next wait of either kind ends, if there is one.
    pub(crate) fn next_timer(&self) -> Option<Instant> {
        self.batch_deadline.into_iter().chain(self.hold_deadline).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clock() -> impl Fn(u64) -> Instant {
        let began = Instant::now();
        move |ms| began + Duration::from_millis(ms)
    }

    fn idle(batched: usize) -> Load {
        Load { batched, uncommitted: 0, is_writing: false }
    }

    #[test]
    fn commands_are_batched_while_the_leader_is_busy_but_not_for_long() {
        for busy in [Load { is_writing: true, ..idle(1) }, Load { uncommitted: 8, ..idle(1) }] {
            let mut batching = Batching::default();
            let at = clock();
            assert!(!batching.should_wait(at(0), idle(1)));
            assert!(batching.should_wait(at(0), busy) && batching.should_wait(at(3), busy));
            assert_eq!(batching.next_timer(), Some(at(4)));
            assert!(!batching.should_wait(at(4), busy));
            batching.on_batch(at(4), busy);
            assert_eq!(batching.next_timer(), None);
        }
    }

    #[test]
    fn a_burst_is_awaited_until_it_does_not_return() {
        let at = clock();
        let after = |batched| {
            let mut batching = Batching::default();
            batching.on_batch(at(0), idle(batched));
            batching
        };
        assert!(!after(15).should_wait(at(1), idle(1)), "a few are not");
        assert!(!after(40).should_wait(at(20), idle(1)), "after a pause");
        assert!(!after(40).should_wait(at(1), idle(40)), "all are back");
        let mut batching = after(40);
        assert!(batching.should_wait(at(1), idle(1)) && !batching.should_wait(at(5), idle(1)));
        batching.on_batch(at(5), idle(1));
        assert!(!batching.should_wait(at(6), idle(1)), "only once in vain");
    }

    #[test]
    fn only_a_stream_of_commands_is_held_and_not_for_long() {
        let mut batching = Batching::default();
        let at = clock();
        assert!(!(0..20).any(|batch| batching.on_batch(at(batch * 5), idle(1))), "too far apart");
        assert_eq!((200..220).find(|ms| batching.on_batch(at(*ms), idle(1))), Some(208));
        assert!(batching.on_batch(at(211), idle(1)) && !batching.take_expired_hold(at(211)));
        assert_eq!(batching.next_timer(), Some(at(212)), "later batches do not put it off");
        assert!(batching.take_expired_hold(at(212)) && batching.next_timer().is_none());
        assert!(!batching.on_batch(at(300), idle(1)), "after a pause");
    }
}
