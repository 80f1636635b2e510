//! Decides when a task that ended is started again: Nomad's restart policy as pure state.

use crate::ServerContact;
use agent_core::node::store::RestartCount;
use agent_core::util::clock::human;
use model::{RestartMode, RestartPolicy, Timestamp};
use std::time::Duration;

/// Counts one task's exits within the policy's interval.
#[derive(Clone, Debug, PartialEq)]
pub struct RestartTracker {
    policy: RestartPolicy,
    count: RestartCount,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestartDecision {
    Restart { after: Duration, reason: String },
    Fail { reason: String },
}

impl RestartTracker {
    pub fn new(policy: RestartPolicy) -> Self {
        Self { policy, count: RestartCount::default() }
    }

    pub fn count(&self) -> RestartCount {
        self.count
    }

    pub fn restore(&mut self, count: RestartCount) {
        self.count = count;
    }

    /// Records that the pending restart happens now.
    pub fn clear_pending(&mut self) {
        self.count.due = Timestamp::NEVER;
    }

    /// Remaining delay of a pending restart. Bounded by the policy's longest delay, in case the clock was
    /// changed.
    pub fn remaining(&self, now: Timestamp) -> Option<Duration> {
        let longest = jittered(self.policy.interval.max(self.policy.delay), 1.0);
        let left = self.count.due.since(now).min(longest);
        (!left.is_zero()).then_some(left)
    }

    /// Changes the policy, as a job update may do while the task runs. The counters stay.
    pub fn set_policy(&mut self, policy: RestartPolicy) {
        self.policy = policy;
    }

    /// Records an exit and decides what follows. `jitter` in 0.0..1.0 lengthens the delay by up to a
    /// quarter, so that tasks that died together do not restart together.
    pub fn on_exit(&mut self, now: Timestamp, jitter: f64, contact: ServerContact) -> RestartDecision {
        if self.policy.attempts == 0 && self.policy.mode == RestartMode::Fail {
            return RestartDecision::Fail { reason: "the restart policy allows no restarts".to_owned() };
        }
        if now.since(self.count.interval_start) >= self.policy.interval {
            self.count = RestartCount { interval_start: now, ..RestartCount::default() };
        }
        self.count.exits = self.count.exits.saturating_add(1);
        let decision = if self.count.exits <= self.policy.attempts {
            self.restart(jitter, "within the restart policy")
        } else if contact == ServerContact::Lost && self.policy == RestartPolicy::SERVICE {
            // The default policy gives up so that another node can try, and only a server could arrange that.
            self.restart(jitter, "no server answers, so no other node can take over")
        } else {
            self.exceeded(now, jitter)
        };
        if let RestartDecision::Restart { after, .. } = &decision {
            self.count.due = now.plus(*after);
        }
        decision
    }

    fn restart(&self, jitter: f64, reason: &str) -> RestartDecision {
        RestartDecision::Restart { after: jittered(self.policy.delay, jitter), reason: reason.to_owned() }
    }

    fn exceeded(&self, now: Timestamp, jitter: f64) -> RestartDecision {
        let RestartPolicy { attempts, interval, mode, .. } = self.policy;
        let reason = format!("exceeded {attempts} allowed restarts in interval {}", human(interval));
        match mode {
            RestartMode::Fail => RestartDecision::Fail { reason },
            RestartMode::Delay => {
                let rest = interval.saturating_sub(now.since(self.count.interval_start));
                RestartDecision::Restart { after: jittered(rest.max(self.policy.delay), jitter), reason }
            }
        }
    }
}

fn jittered(delay: Duration, jitter: f64) -> Duration {
    delay + delay.mul_f64(jitter.clamp(0.0, 1.0) / 4.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: RestartPolicy = RestartPolicy {
        attempts: 2,
        interval: Duration::from_secs(60),
        delay: Duration::from_secs(8),
        mode: RestartMode::Fail,
    };

    fn decisions(policy: RestartPolicy, at_secs: &[u64], jitter: f64) -> Vec<Option<u64>> {
        let mut tracker = RestartTracker::new(policy);
        at_secs
            .iter()
            .map(|secs| match tracker.on_exit(Timestamp::from_secs(1_000 + secs), jitter, ServerContact::Connected) {
                RestartDecision::Restart { after, .. } => Some(after.as_secs()),
                RestartDecision::Fail { .. } => None,
            })
            .collect()
    }

    #[test]
    fn attempts_within_the_interval_are_followed_by_failure() {
        assert_eq!(decisions(POLICY, &[0, 10, 20], 0.0), [Some(8), Some(8), None]);
    }

    #[test]
    fn the_default_policy_gives_up_only_while_a_server_answers() {
        let now = Timestamp::from_secs(10_000);
        let restarts = |policy, contacts: &[ServerContact]| {
            let mut tracker = RestartTracker::new(policy);
            let decisions = contacts.iter().map(|contact| tracker.on_exit(now, 0.0, *contact));
            Vec::from_iter(decisions.map(|decision| matches!(decision, RestartDecision::Restart { .. })))
        };
        let away = [ServerContact::Lost; 4];
        assert_eq!(
            restarts(RestartPolicy::SERVICE, &[&away[..], &[ServerContact::Connected]].concat()),
            [true, true, true, true, false]
        );
        assert_eq!(restarts(POLICY, &away[..3]), [true, true, false], "a job's own policy holds");
    }

    #[test]
    fn a_new_interval_resets_the_count() {
        assert_eq!(decisions(POLICY, &[0, 10, 60, 70, 80], 0.0), [Some(8), Some(8), Some(8), Some(8), None]);
    }

    #[test]
    fn delay_mode_waits_for_the_end_of_the_interval() {
        let policy = RestartPolicy { mode: RestartMode::Delay, ..POLICY };
        assert_eq!(decisions(policy, &[0, 10, 20], 0.0), [Some(8), Some(8), Some(40)]);
    }

    #[test]
    fn jitter_adds_at_most_a_quarter() {
        assert_eq!(decisions(POLICY, &[0], 1.0), [Some(10)]);
    }

    #[test]
    fn no_attempts_means_the_first_end_is_final_unless_delayed() {
        let none = RestartPolicy { attempts: 0, ..POLICY };
        assert_eq!(decisions(none, &[0], 0.0), [None]);
        assert_eq!(decisions(RestartPolicy { mode: RestartMode::Delay, ..none }, &[0], 0.0), [Some(60)]);
    }
}
