//! When a leader waits a moment so that one message and one sync serve more commands: it gathers commands into batches,
//! and holds back what nobody waits for (see [`crate::Core::hold_back`]). Neither happens to a command that comes after
//! a pause.

use std::time::{Duration, Instant};

/// How long commands may be gathered: about one sync under load on a reasonably fast disk.
const GATHER_MAX: Duration = Duration::from_millis(4);
/// With this many commands uncommitted, new ones are gathered: that saves more processor time than the delay costs.
const UNCOMMITTED_MANY: usize = 8;
/// Callers that just got a reply mostly send again. From this many on, the next batch waits for as many commands.
const BURST_MIN: usize = 16;
/// Without a batch for this long, a burst is over.
const BURST_TIMEOUT: Duration = Duration::from_millis(20);
/// How long messages are held: by so much a busy leader's spare followers lag, and a write waits if a needed one slows
/// down.
const HOLD: Duration = Duration::from_millis(4);
/// So many batches in a row must have come within [`HOLD`] of the one before. Fewer come of one job or one report.
const STREAK: u32 = 8;

/// What a leader has to do at the moment.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    /// Commands for the next batch.
    pub(crate) gathered: usize,
    pub(crate) uncommitted: usize,
    pub(crate) is_writing: bool,
}

#[derive(Default)]
pub(crate) struct Batching {
    last_batch: Option<Instant>,
    /// The most commands that were in flight at once, recently.
    callers: usize,
    gathers_until: Option<Instant>,
    streak: u32,
    holds_until: Option<Instant>,
}

impl Batching {
    /// Whether the gathered commands wait for more. Never for longer than [`GATHER_MAX`]: a majority can commit without
    /// a slow leader's disk.
    pub(crate) fn gathers(&mut self, now: Instant, load: Load) -> bool {
        if self.last_batch.is_none_or(|last| now >= last + BURST_TIMEOUT) {
            self.callers = 0;
        }
        let expects_more = self.callers >= BURST_MIN && load.gathered < self.callers;
        if !(load.is_writing || load.uncommitted >= UNCOMMITTED_MANY || expects_more) {
            return false;
        }
        let continues = now < *self.gathers_until.get_or_insert(now + GATHER_MAX);
        if !continues {
            self.callers = 0;
        }
        continues
    }

    /// Notes that the gathered commands are proposed. Returns whether to hold messages back from now on.
    pub(crate) fn on_batch(&mut self, now: Instant, load: Load) -> bool {
        self.gathers_until = None;
        self.callers = (self.callers * 15 / 16).max(load.gathered + load.uncommitted);
        let is_close = self.last_batch.replace(now).is_some_and(|last| now < last + HOLD);
        self.streak = if is_close { self.streak.saturating_add(1) } else { 0 };
        let holds = self.streak >= STREAK;
        if holds {
            self.holds_until.get_or_insert(now + HOLD);
        }
        holds
    }

    /// Returns whether to release the messages that are held back.
    pub(crate) fn ends_hold(&mut self, now: Instant) -> bool {
        self.holds_until.take_if(|until| *until <= now).is_some()
    }

    /// When the next wait ends, if there is one.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.gathers_until.into_iter().chain(self.holds_until).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clock() -> impl Fn(u64) -> Instant {
        let began = Instant::now();
        move |ms| began + Duration::from_millis(ms)
    }

    fn idle(gathered: usize) -> Load {
        Load { gathered, uncommitted: 0, is_writing: false }
    }

    #[test]
    fn commands_are_gathered_while_the_leader_is_busy_but_not_for_long() {
        for busy in [Load { is_writing: true, ..idle(1) }, Load { uncommitted: 8, ..idle(1) }] {
            let (mut batching, at) = (Batching::default(), clock());
            assert!(!batching.gathers(at(0), idle(1)));
            assert!(batching.gathers(at(0), busy) && batching.gathers(at(3), busy));
            assert_eq!(batching.due(), Some(at(4)));
            assert!(!batching.gathers(at(4), busy));
            batching.on_batch(at(4), busy);
            assert_eq!(batching.due(), None);
        }
    }

    #[test]
    fn a_burst_is_awaited_until_it_does_not_return() {
        let at = clock();
        let after = |gathered| {
            let mut batching = Batching::default();
            batching.on_batch(at(0), idle(gathered));
            batching
        };
        assert!(!after(15).gathers(at(1), idle(1)), "a few are not");
        assert!(!after(40).gathers(at(20), idle(1)), "after a pause");
        assert!(!after(40).gathers(at(1), idle(40)), "all are back");
        let mut batching = after(40);
        assert!(batching.gathers(at(1), idle(1)) && !batching.gathers(at(5), idle(1)));
        batching.on_batch(at(5), idle(1));
        assert!(!batching.gathers(at(6), idle(1)), "only once in vain");
    }

    #[test]
    fn only_a_stream_of_commands_is_held_and_not_for_long() {
        let (mut batching, at) = (Batching::default(), clock());
        assert!(!(0..20).any(|batch| batching.on_batch(at(batch * 5), idle(1))), "too far apart");
        assert_eq!((200..220).find(|ms| batching.on_batch(at(*ms), idle(1))), Some(208));
        assert!(batching.on_batch(at(211), idle(1)) && !batching.ends_hold(at(211)));
        assert_eq!(batching.due(), Some(at(212)), "later batches do not put it off");
        assert!(batching.ends_hold(at(212)) && batching.due().is_none());
        assert!(!batching.on_batch(at(300), idle(1)), "after a pause");
    }
}
