//! The queue of the [`Driver`]'s inputs, and the rule for which thread runs the driver.
//!
//! Waking a thread takes longer than most rounds of the driver, and a write needs four rounds in a row. So the thread
//! that brings a command, a message or the end of a sync runs the round itself if the driver is idle. No thread waits
//! for another thread's round, and no caller runs more than one. The driver's own thread handles the inputs that
//! arrive during a round, and the timers.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::api::OnFatal;
use crate::driver::{Driver, Input};
use crate::threads::{PanicGuard, Stop};

/// Clones share the queue.
#[derive(Clone)]
pub(crate) struct Inbox {
    shared: Arc<Shared>,
}

struct Shared {
    queue: Mutex<Queue>,
    /// Wakes the driver's own thread.
    wakeup: Condvar,
    on_fatal: OnFatal,
}

struct Queue {
    inputs: Vec<Input>,
    /// The driver while it is idle. A thread takes it out to run a round, and puts it back unless it has stopped.
    idle_driver: Option<Box<Driver>>,
    has_stopped: bool,
    /// When the driver's own thread wakes without being notified, if ever.
    alarm: Option<Instant>,
}

impl Inbox {
    pub(crate) fn new(driver: Driver) -> Inbox {
        let on_fatal = driver.on_fatal.clone();
        let queue = Queue { inputs: Vec::new(), idle_driver: Some(Box::new(driver)), has_stopped: false, alarm: None };
        let shared = Shared { queue: Mutex::new(queue), wakeup: Condvar::new(), on_fatal };
        Inbox { shared: Arc::new(shared) }
    }

    /// Leaves an input to the driver's own thread. After the driver has stopped, the input is dropped along with its
    /// reply channel, which the caller sees as `Stopped`.
    pub(crate) fn post(&self, input: Input) {
        let is_idle = self.enqueue(input).is_some();
        if is_idle {
            self.shared.wakeup.notify_one();
        }
    }

    /// Like [`Inbox::post`], but this thread runs the round if the driver is idle. The caller must hold no lock that
    /// the transport or a watcher takes.
    pub(crate) fn deliver(&self, input: Input) {
        if let Some(queue) = self.enqueue(input) {
            self.run_round(queue);
        }
    }

    /// The body of the driver's own thread. Returns when the driver has stopped.
    pub(crate) fn run(&self) {
        // The core may have effects before any input arrives: a single voter elects itself at once.
        self.run_round(self.shared.queue.lock());
        while let Some(queue) = self.wait_until_due() {
            self.run_round(queue);
        }
    }

    /// Adds an input, and returns the locked queue if the driver is idle. Otherwise the end of the current round wakes
    /// the driver's own thread for it.
    fn enqueue(&self, input: Input) -> Option<MutexGuard<'_, Queue>> {
        let mut queue = self.shared.queue.lock();
        if queue.has_stopped {
            return None;
        }
        queue.inputs.push(input);
        queue.idle_driver.is_some().then_some(queue)
    }

    /// Sleeps until a round is due, and returns the locked queue. Returns `None` once the driver has stopped.
    fn wait_until_due(&self) -> Option<MutexGuard<'_, Queue>> {
        let mut queue = self.shared.queue.lock();
        while !queue.has_stopped {
            let now = Instant::now();
            queue.alarm = queue.next_round_at(now);
            match queue.alarm {
                Some(due) if due <= now => return Some(queue),
                Some(due) => {
                    self.shared.wakeup.wait_until(&mut queue, due);
                }
                None => self.shared.wakeup.wait(&mut queue),
            }
        }
        None
    }

    /// Passes all queued inputs to the driver, unless another thread is running it.
    fn run_round(&self, mut queue: MutexGuard<'_, Queue>) {
        let Some(mut driver) = queue.idle_driver.take() else { return };
        let inputs = std::mem::take(&mut queue.inputs);
        // Other threads may add inputs during the round.
        drop(queue);

        let mut round = RoundGuard { inbox: self, driver: None };
        let _panic_guard = PanicGuard { name: "raft-driver", on_fatal: &self.shared.on_fatal };
        match driver.run_round(inputs) {
            Ok(()) => round.driver = Some(driver),
            // This closes the queues of the other threads, and fails every caller that still waits.
            Err(Stop) => drop(driver),
        }
    }
}

impl Queue {
    /// When the next round is needed. `None` during a round, because only its end can tell.
    fn next_round_at(&self, now: Instant) -> Option<Instant> {
        let driver = self.idle_driver.as_ref()?;
        Some(if self.inputs.is_empty() { driver.next_timer() } else { now })
    }
}

/// Ends a round when it is dropped, which a panic does too.
struct RoundGuard<'i> {
    inbox: &'i Inbox,
    /// The driver to put back. Without one, Raft stops for good.
    driver: Option<Box<Driver>>,
}

impl Drop for RoundGuard<'_> {
    fn drop(&mut self) {
        let shared = &self.inbox.shared;
        let mut queue = shared.queue.lock();
        queue.idle_driver = self.driver.take();
        queue.has_stopped = queue.idle_driver.is_none();
        // Dropping inputs wakes their callers, so they are dropped only after the lock is released.
        let _unanswered = queue.has_stopped.then(|| std::mem::take(&mut queue.inputs));

        // Wake the driver's own thread only if its alarm would come too late.
        let due = queue.next_round_at(Instant::now());
        let is_alarm_in_time = queue.alarm.zip(due).is_some_and(|(alarm, due)| alarm <= due);
        if !is_alarm_in_time {
            queue.alarm = due;
        }
        drop(queue);
        if !is_alarm_in_time {
            shared.wakeup.notify_one();
        }
    }
}
