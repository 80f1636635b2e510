//! Keeps the writers of a volume frozen for a bounded time.

use crate::{BackupError, Result};
use cgroups::Cgroup;
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Clones share the pause, and any of them can end it.
#[derive(Clone, Default)]
pub(crate) struct Pause(Arc<(Mutex<State>, Condvar)>);

#[derive(Default)]
struct State {
    frozen: Vec<Cgroup>,
    began: Option<Instant>,
    lasted: Duration,
    /// The limit, if that has ended the pause.
    exceeded: Option<Duration>,
    /// Somebody else has thawed a writer.
    is_broken: bool,
}

impl Pause {
    /// Freezes the cgroups until [`Self::end`] is called, or the limit has passed.
    pub fn begin(&self, cgroups: &[Cgroup], limit: Duration) -> Result<()> {
        let mut state = self.0.0.lock();
        *state = State { frozen: cgroups.to_vec(), began: Some(Instant::now()), ..State::default() };
        if let Err(error) = cgroups.iter().try_for_each(Cgroup::freeze) {
            state.thaw();
            return Err(error.into());
        }
        drop(state);

        let pause = self.clone();
        std::thread::spawn(move || {
            let (state, ended) = &*pause.0;
            let mut state = state.lock();
            if ended.wait_while_for(&mut state, |state| state.began.is_some(), limit).timed_out() {
                state.exceeded = Some(limit);
                state.thaw();
            }
        });
        Ok(())
    }

    pub fn end(&self) {
        self.0.0.lock().thaw();
        self.0.1.notify_all();
    }

    /// Fails if the writers were resumed too early. Otherwise returns how long the pause has lasted, once it has ended.
    pub fn check(&self) -> Result<Duration> {
        let state = self.0.0.lock();
        if state.is_broken {
            return Err(BackupError::PauseBroken);
        }
        state.exceeded.map_or(Ok(state.lasted), |limit| Err(BackupError::PauseTimeout(limit)))
    }
}

impl State {
    fn thaw(&mut self) {
        for cgroup in self.frozen.drain(..) {
            self.is_broken |= !cgroup.is_frozen();
            // The agent thaws them again after each backup, and logs a failure.
            let _ = cgroup.thaw();
        }
        if let Some(began) = self.began.take() {
            self.lasted = began.elapsed();
        }
    }
}
