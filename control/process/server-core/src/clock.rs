//! Clock and randomness. Everything replicated or planned gets its time and random numbers from
//! here, as values.

use model::Timestamp;
use parking_lot::Mutex;
use scheduler::{ClockJump, ClockJumpDetector};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

pub fn now() -> Timestamp {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp::NEVER.plus(since_epoch)
}

/// The wall clock, compared with a monotonic one whenever it is read.
pub struct WallClock {
    started: Instant,
    jumps: Mutex<ClockJumpDetector>,
}

/// The time of the wall clock, and by how much it has jumped.
#[derive(Clone, Copy)]
pub struct ClockReading {
    pub now: Timestamp,
    pub ahead: ClockJump,
}

impl WallClock {
    pub fn start() -> Self {
        Self { started: Instant::now(), jumps: Mutex::new(ClockJumpDetector::new(now(), Duration::ZERO)) }
    }

    pub fn read(&self) -> ClockReading {
        // Locked first, as readings have to be in order.
        let mut jumps = self.jumps.lock();
        let now = now();
        ClockReading { now, ahead: jumps.observe(now, self.started.elapsed()) }
    }

    pub fn mark_corrected(&self, ahead: ClockJump) {
        self.jumps.lock().confirm_correction(ahead);
    }
}

/// A monotonic clock that starts with the wall clock's time.
pub struct SteadyClock {
    started: Instant,
    at: Timestamp,
}

impl SteadyClock {
    pub fn start() -> Self {
        Self { started: Instant::now(), at: now() }
    }

    pub fn now(&self) -> Timestamp {
        self.at.plus(self.started.elapsed())
    }
}

pub fn random_bits() -> u128 {
    rand::random()
}

/// A random number from 0 (inclusive) to 1 (exclusive).
pub fn random_fraction() -> f64 {
    rand::random()
}

pub fn random_seed() -> u64 {
    rand::random()
}
