//! The queue of the [`Driver`]'s inputs, and which thread drives it.
//!
//! Waking a thread takes longer than most rounds of the driver, and a write needs four rounds one after the other. So
//! the thread that brings a command, a message or the end of a sync does the round itself, if no other thread is in
//! one. Nobody waits for the driver, and nobody does more than one round: a thread of its own takes what is left, and
//! keeps the time.

use parking_lot::{Condvar, Mutex, MutexGuard};
use std::sync::Arc;
use std::time::Instant;

use crate::api::OnFatal;
use crate::driver::{Driver, Input};
use crate::raft::PanicGuard;

/// Clones share the queue.
#[derive(Clone)]
pub(crate) struct Inbox(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    /// Wakes the driver's own thread.
    wakeup: Condvar,
    on_fatal: OnFatal,
}

struct State {
    inputs: Vec<Input>,
    /// `None` during a round, and once it has stopped.
    driver: Option<Box<Driver>>,
    has_stopped: bool,
    /// When the driver's own thread wakes by itself, if it does.
    wakes_at: Option<Instant>,
}

impl Inbox {
    pub(crate) fn new(driver: Driver) -> Inbox {
        let on_fatal = driver.on_fatal.clone();
        let state = State { inputs: Vec::new(), driver: Some(Box::new(driver)), has_stopped: false, wakes_at: None };
        Inbox(Arc::new(Shared { state: Mutex::new(state), wakeup: Condvar::new(), on_fatal }))
    }

    /// Leaves an input to the driver's own thread. After the driver has stopped, the input is dropped along with the
    /// sender of its answer, which the caller sees as `Stopped`.
    pub(crate) fn post(&self, input: Input) {
        if self.queue(input).is_some() {
            self.0.wakeup.notify_one();
        }
    }

    /// Like [`Inbox::post`], but this thread does the round if the driver is idle. The caller must hold no lock that
    /// the transport or a watcher takes.
    pub(crate) fn deliver(&self, input: Input) {
        if let Some(state) = self.queue(input) {
            self.round(state);
        }
    }

    /// The driver's own thread. Returns when the driver has stopped.
    pub(crate) fn run(&self) {
        self.round(self.0.state.lock());
        while let Some(state) = self.wait_for_work() {
            self.round(state);
        }
    }

    /// Returns the locked state if the driver is idle. Otherwise whoever drives it sees to the input.
    fn queue(&self, input: Input) -> Option<MutexGuard<'_, State>> {
        let mut state = self.0.state.lock();
        if state.has_stopped {
            return None;
        }
        state.inputs.push(input);
        state.driver.is_some().then_some(state)
    }

    fn wait_for_work(&self) -> Option<MutexGuard<'_, State>> {
        let mut state = self.0.state.lock();
        while !state.has_stopped {
            let now = Instant::now();
            state.wakes_at = state.due(now);
            match state.wakes_at {
                Some(due) if due <= now => return Some(state),
                Some(due) => {
                    self.0.wakeup.wait_until(&mut state, due);
                }
                None => self.0.wakeup.wait(&mut state),
            }
        }
        None
    }

    fn round(&self, mut state: MutexGuard<'_, State>) {
        let Some(mut driver) = state.driver.take() else { return };
        let inputs = std::mem::take(&mut state.inputs);
        drop(state);
        let mut guard = RoundGuard { inbox: self, driver: None };
        let _watch = PanicGuard { name: "raft-driver", on_fatal: &self.0.on_fatal };
        guard.driver = driver.round(inputs).then_some(driver);
    }
}

impl State {
    /// When the next round is needed. `None` during a round, whose end decides that.
    fn due(&self, now: Instant) -> Option<Instant> {
        self.driver.as_ref().map(|driver| if self.inputs.is_empty() { driver.due() } else { now })
    }
}

/// The end of a round, also by a panic: gives the driver back, or stops for good if there is none.
struct RoundGuard<'i> {
    inbox: &'i Inbox,
    driver: Option<Box<Driver>>,
}

impl Drop for RoundGuard<'_> {
    fn drop(&mut self) {
        let Shared { state, wakeup, .. } = &*self.inbox.0;
        let mut state = state.lock();
        state.driver = self.driver.take();
        state.has_stopped = state.driver.is_none();
        let _unanswered = state.has_stopped.then(|| std::mem::take(&mut state.inputs));
        let due = state.due(Instant::now());
        let is_in_time = state.wakes_at.zip(due).is_some_and(|(alarm, due)| alarm <= due);
        if !is_in_time {
            state.wakes_at = due;
        }
        drop(state);
        if !is_in_time {
            wakeup.notify_one();
        }
    }
}
