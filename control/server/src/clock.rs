//! Clock and randomness. Everything replicated or planned gets its time and random numbers from
//! here, as values.

use crate::raft::replica::ServerState;
use futures::future::join_all;
use model::{ServerId, Timestamp};
use scheduler::{ClockJump, ClockJumpDetector, clock_agrees_with_majority};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::sync::watch;

/// How often the wall clock is read at least. What begins between its jump and the next reading has its deadline late.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn now() -> Timestamp {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp::NEVER.plus(since_epoch)
}

/// The wall clock, compared with a monotonic one whenever it is read.
pub(crate) struct WallClock {
    started: Instant,
    jumps: Mutex<ClockJumpDetector>,
}

/// What the wall clock shows, and by how much it has jumped.
#[derive(Clone, Copy)]
pub(crate) struct ClockReading {
    pub now: Timestamp,
    pub ahead: ClockJump,
}

impl WallClock {
    pub fn start() -> Self {
        Self { started: Instant::now(), jumps: Mutex::new(ClockJumpDetector::new(now(), Duration::ZERO)) }
    }

    pub fn read(&self) -> ClockReading {
        // Locked first, as readings have to be in order.
        let mut jumps = self.jumps.lock().unwrap_or_else(PoisonError::into_inner);
        let now = now();
        ClockReading { now, ahead: jumps.observe(now, self.started.elapsed()) }
    }

    fn mark_corrected(&self, ahead: ClockJump) {
        self.jumps.lock().unwrap_or_else(PoisonError::into_inner).confirm_correction(ahead);
    }
}

/// Notices jumps of the wall clock also while nobody else reads it, and asks the other servers whether it is right since.
pub(crate) async fn detect_jumps(member: Arc<ServerState>, stop: watch::Receiver<bool>) {
    let reading = async {
        loop {
            let ahead = member.time().ahead;
            if ahead.is_unconfirmed() && others_agree(&member).await {
                member.clock.mark_corrected(ahead);
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        () = reading => {}
        () = crate::rpc::until(stop) => {}
    }
}

async fn others_agree(member: &ServerState) -> bool {
    let catalog = member.snapshot();
    let others: Vec<ServerId> = catalog.servers().map(|server| server.id).filter(|id| *id != member.id).collect();
    let hellos = join_all(others.into_iter().map(|id| member.hello_of(id))).await;
    let clocks: Vec<Timestamp> = hellos.into_iter().flatten().map(|hello| Timestamp(hello.clock)).collect();
    clock_agrees_with_majority(now(), &clocks)
}

/// A monotonic clock that starts with the wall clock's time.
pub(crate) struct SteadyClock {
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

pub(crate) fn random_bits() -> u128 {
    rand::random()
}

/// A random number from 0 (inclusive) to 1 (exclusive).
pub(crate) fn random_fraction() -> f64 {
    rand::random()
}

pub(crate) fn random_seed() -> u64 {
    rand::random()
}
