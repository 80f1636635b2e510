//! Jumps of the wall clock. Deadlines of deployments, drains and disconnected nodes are stored as wall-clock times, and
//! a jump must not shorten them.

use cluster_state::{Deployment, DeploymentUpdate};
use model::{CLOCK_SLACK, Drain, Timestamp};
use std::time::Duration;

/// How long a jump of the clock is taken into account. Hardly anything that was pending before the jump is still
/// undecided then.
const JUMP_RETENTION: Duration = Duration::from_secs(24 * 3600);

/// A recent forward jump of the wall clock. It delays the deadlines of everything that began in `from..until`, because
/// those were computed with the clock before the jump.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockJump {
    pub by: Duration,
    /// `NEVER` as long as the clock may be wrong since the jump.
    pub from: Timestamp,
    /// At first the earliest time that the clock can have shown after the jump. Deadlines come late, not early, if it
    /// was set back before.
    pub until: Timestamp,
}

impl ClockJump {
    /// Whether it is still unknown if the jump corrected the clock or broke it.
    pub fn is_unconfirmed(self) -> bool {
        !self.by.is_zero() && self.from == Timestamp::NEVER
    }

    /// How much later the deadline of something that began at this time comes.
    pub fn delays(self, began: Timestamp) -> Duration {
        if (self.from..self.until).contains(&began) { self.by } else { Duration::ZERO }
    }

    /// Whether a drain's deadline has really come when the clock shows `now`.
    pub fn is_due(self, drain: &Drain, now: Timestamp) -> bool {
        drain.is_due(now.minus(self.delays(drain.started_at)))
    }

    /// The next update of a deployment, given `update_at`, which computes it for a time. Allocations may become healthy
    /// by the time that the wall clock shows, but deadlines are judged by the time that really passed.
    pub fn adjust_update(
        self,
        deployment: &Deployment,
        now: Timestamp,
        update_at: impl Fn(Timestamp) -> DeploymentUpdate,
    ) -> DeploymentUpdate {
        // Progress resets the deadlines, possibly with another clock than the deployment's creation time had.
        let progressed =
            deployment.groups.values().map(|group| group.require_progress_by.minus(group.progress_deadline));
        let delay = progressed.map(|at| self.delays(at)).fold(self.delays(deployment.created_at), Duration::max);
        let update = update_at(now);
        if delay.is_zero() {
            return update;
        }

        // Take the newly healthy allocations from the update at `now`, and all else from the one without the jump.
        let delayed = update_at(now.minus(delay));
        let unhealthy = delayed.unhealthy.iter().filter(|id| !update.healthy.contains(id)).copied().collect();
        DeploymentUpdate { healthy: update.healthy, unhealthy, ..delayed }
    }
}

/// Detects jumps of the wall clock by a monotonic one.
pub struct ClockJumpDetector {
    seen: (Timestamp, Duration),
    /// What the clock showed after it was last set, or first read.
    set_to: Timestamp,
    /// The range of times that the clock showed without interruption before the last forward jump.
    before: (Timestamp, Timestamp),
    jump: ClockJump,
    jumped: Duration,
}

impl ClockJumpDetector {
    pub fn new(wall: Timestamp, at: Duration) -> Self {
        Self { seen: (wall, at), set_to: wall, before: (wall, wall), jump: ClockJump::default(), jumped: at }
    }

    /// Returns how much of the time that passed on the wall clock did not really pass.
    pub fn observe(&mut self, wall: Timestamp, at: Duration) -> ClockJump {
        let (last_wall, last_at) = self.seen;
        let passed = at - last_at;
        let expected = last_wall.plus(passed);
        self.seen = (wall, at);

        if wall.since(expected) > CLOCK_SLACK {
            // The clock has jumped forward. An earlier jump adds to this one, unless it was a confirmed correction.
            let before = if self.jump.is_unconfirmed() { self.jump.by } else { Duration::ZERO };
            let by = before + wall.since(expected);
            let landed = wall.minus(passed);
            self.before = (self.set_to, expected);
            self.set_to = landed;
            self.jumped = at;
            self.jump = ClockJump { by, from: Timestamp::NEVER, until: landed };
        } else if expected.since(wall) > CLOCK_SLACK {
            // The clock was set back, which undoes as much of a forward jump.
            self.set_to = wall.minus(passed);
            self.jump.by = self.jump.by.saturating_sub(expected.since(wall));
        } else if at - self.jumped > JUMP_RETENTION {
            self.jump = ClockJump::default();
        }
        self.jump
    }

    /// Call this when clocks without a jump agree with this one after the given jump: it was behind and was corrected.
    /// Then only timestamps that this clock produced meanwhile are too early.
    pub fn confirm_correction(&mut self, jump: ClockJump) {
        if self.jump == jump {
            (self.jump.from, self.jump.until) = self.before;
        }
    }
}

/// Whether most of the other servers' clocks agree with this one. Those that have jumped themselves do not count: all
/// may have been set wrong together.
pub fn clock_agrees_with_majority(now: Timestamp, others: &[Timestamp]) -> bool {
    let known: Vec<Timestamp> = others.iter().copied().filter(|clock| *clock != Timestamp::NEVER).collect();
    let agrees = |clock: &&Timestamp| now.since(**clock).max(clock.since(now)) <= CLOCK_SLACK;
    known.iter().filter(agrees).count() * 2 > known.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::DeploymentGroup;
    use model::{DeploymentId, DeploymentStatus, Job, UpdatePolicy};

    #[test]
    fn a_jump_counts_until_it_is_reverted_or_expires() {
        let mut detector = ClockJumpDetector::new(Timestamp::from_secs(1000), Duration::ZERO);
        let mut jump = |shown: u64, passed: u64| {
            detector.observe(Timestamp::from_secs(1000 + shown), Duration::from_secs(passed)).by.as_secs()
        };
        assert_eq!(jump(30, 1), 0, "clocks are put right by seconds all the time");
        assert_eq!(jump(631, 2), 600);
        assert_eq!(jump(632, 3), 600);
        assert_eq!(jump(33, 4), 0);
        assert_eq!(jump(634, 5), 600);
        let day = 24 * 3600;
        assert_eq!(jump(day + 634, day + 5), 600);
        assert_eq!(jump(day + 635, day + 6), 0);
    }

    #[test]
    fn only_deadlines_set_before_a_jump_are_delayed() {
        let at = Timestamp::from_secs;
        let mut detector = ClockJumpDetector::new(at(1000), Duration::ZERO);
        let hour = Duration::from_secs(3600);
        let jump = detector.observe(at(4601), Duration::from_secs(1));
        assert_eq!([at(900), at(1000), at(4601)].map(|began| jump.delays(began)), [hour, hour, Duration::ZERO]);
        let drain = |started, deadline| Drain { started_at: at(started), deadline: at(deadline), ignore_system: false };
        let is_due = |drain: Drain| [4601, 4700, 5700].map(|shown| jump.is_due(&drain, at(shown)));
        assert_eq!(is_due(drain(900, 2000)), [false, false, true]);
        assert_eq!(is_due(drain(900, 990)), [true; 3], "it was due before the jump");
        assert_eq!(is_due(drain(4601, 4650)), [false, true, true]);
        assert_eq!(is_due(drain(900, 0)), [false; 3], "it has no deadline");
    }

    #[test]
    fn a_deployment_keeps_its_deadline_across_opposite_jumps() {
        let at = Timestamp::from_secs;
        let policy = UpdatePolicy::default();
        let groups = [("g".to_owned(), DeploymentGroup::new(&policy, 4, 0, at(1000)))].into();
        let deployment = Deployment::begin(DeploymentId::from_random(1), &Job::named("web"), groups, at(9000));
        let jump = ClockJumpDetector::new(at(1000), Duration::ZERO).observe(at(4601), Duration::from_secs(1));
        let update_at = |now: Timestamp| DeploymentUpdate {
            id: deployment.id,
            healthy: Vec::new(),
            unhealthy: Vec::new(),
            promote: Vec::new(),
            status: (now >= deployment.groups["g"].require_progress_by).then_some(DeploymentStatus::Failed),
            status_description: String::new(),
            revert: false,
        };
        let statuses = [at(4601), at(4600).plus(policy.progress_deadline)]
            .map(|now| jump.adjust_update(&deployment, now, update_at).status);
        assert_eq!(statuses, [None, Some(DeploymentStatus::Failed)]);
    }

    #[test]
    fn a_corrected_clock_delays_only_its_own_timestamps() {
        let at = Timestamp::from_secs;
        let mut detector = ClockJumpDetector::new(at(1000), Duration::ZERO);
        let delays =
            |jump: ClockJump| [at(990), at(1005), at(2000), at(4612)].map(|began| jump.delays(began).as_secs());
        detector.observe(at(1010), Duration::from_secs(10));
        let jump = detector.observe(at(4611), Duration::from_secs(11));
        assert_eq!((delays(jump), jump.is_unconfirmed()), ([3600, 3600, 3600, 0], true));
        detector.confirm_correction(ClockJump::default());
        assert_eq!(
            detector.observe(at(4612), Duration::from_secs(12)),
            jump,
            "the earlier notice concerned another jump"
        );
        detector.confirm_correction(jump);
        let jump = detector.observe(at(4613), Duration::from_secs(13));
        assert_eq!((delays(jump), jump.is_unconfirmed()), ([0, 3600, 0, 0], false));
    }

    #[test]
    fn a_clock_is_confirmed_by_a_majority_without_jumps() {
        let check = |others: &[u64], expect| {
            let others: Vec<Timestamp> = others.iter().copied().map(Timestamp::from_secs).collect();
            assert_eq!(clock_agrees_with_majority(Timestamp::from_secs(1000), &others), expect, "{others:?}");
        };
        check(&[], false);
        check(&[0, 0], false);
        check(&[0, 950], true);
        check(&[1050, 5000], false);
        check(&[1050, 5000, 990, 0], true);
    }
}
