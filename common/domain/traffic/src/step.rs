//! The store's time axis.

use model::Timestamp;
use std::time::Duration;

/// The finest resolution of the store.
pub const STEP: Duration = Duration::from_secs(10);

/// A number of [`STEP`]s since the Unix epoch.
pub type Step = u64;

/// A resolution, and how long it is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tier {
    /// The last hour at 10 s.
    Fine,
    /// The last day at 10 min.
    Coarse,
}

impl Tier {
    pub const ALL: [Self; 2] = [Self::Fine, Self::Coarse];

    /// The steps in one point.
    pub const fn point_steps(self) -> Step {
        match self {
            Self::Fine => 1,
            Self::Coarse => 60,
        }
    }

    /// The points in a block after its first compaction, and after its second.
    pub(crate) const fn compacted_points(self) -> [u64; 2] {
        match self {
            Self::Fine => [6, 30],
            Self::Coarse => [4, 12],
        }
    }

    /// The points in the longest block.
    pub const fn block_points(self) -> u64 {
        self.compacted_points()[1]
    }

    pub const fn block_steps(self) -> Step {
        self.point_steps() * self.block_points()
    }

    pub const fn retention(self) -> Duration {
        match self {
            Self::Fine => Duration::from_secs(3600),
            Self::Coarse => Duration::from_secs(24 * 3600),
        }
    }
}

pub(crate) fn step_at(time: Timestamp) -> Step {
    time.since(Timestamp::NEVER).as_secs() / STEP.as_secs()
}

pub(crate) fn start_of(step: Step) -> Timestamp {
    Timestamp::from_secs(step.saturating_mul(STEP.as_secs()))
}

/// The number of steps that cover a duration.
pub(crate) const fn steps_in(duration: Duration) -> Step {
    duration.as_secs().div_ceil(STEP.as_secs())
}

/// Rounds down to a multiple of `steps`.
pub(crate) fn align(step: Step, steps: Step) -> Step {
    step - step % steps
}
