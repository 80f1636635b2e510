//! The thread that owns the state machine: it applies committed entries, answers the waiting
//! callers and takes snapshots.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::Receiver;

use crate::api::{ChangeError, Committed, OnFatal, ProposeError, ReadError, StateMachine};
use crate::core::{Applied, Payload, Position};
use crate::driver::{Input, Responder};
use crate::inbox::Inbox;
use crate::raft::spawn;
use crate::store::StateReader;
use crate::store::states::StateFiles;

/// Work for the apply thread, done in the order sent.
pub(crate) enum Work {
    Apply { entries: Vec<(Applied, Option<Waiter>)>, bytes: Backlog },
    Restore { index: u64, state: StateReader },
    Snapshot { at: Position },
    Read { index: u64, readers: Vec<Responder<u64, ReadError>> },
}

/// Counts entries towards the bytes that wait for the state machine, until it is dropped.
pub(crate) struct Backlog {
    bytes: usize,
    total: Arc<AtomicUsize>,
}

impl Backlog {
    pub(crate) fn new(entries: &[Applied], total: &Arc<AtomicUsize>) -> Backlog {
        let size = |entry: &Applied| match &entry.payload {
            Payload::Command(data) => data.len() + ENTRY_BYTES,
            Payload::Noop | Payload::Membership => ENTRY_BYTES,
        };
        let bytes = entries.iter().map(size).sum();
        total.fetch_add(bytes, Ordering::Relaxed);
        Backlog { bytes, total: total.clone() }
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Estimated overhead of an entry in bytes, in addition to its data.
const ENTRY_BYTES: usize = 64;

/// The caller that waits for an entry to be applied.
pub(crate) enum Waiter {
    Command(Responder<Committed, ProposeError>),
    Change(Responder<u64, ChangeError>),
}

impl Waiter {
    /// Answers that leadership was lost. Whether the entry is committed is up to the next leader.
    pub(crate) fn drop_unknown(self) {
        match self {
            Waiter::Command(answer) => answer.send(Err(ProposeError::Dropped)),
            Waiter::Change(answer) => answer.send(Err(ChangeError::Dropped)),
        }
    }
}

/// The nice(2) value of the snapshot thread, so that it only uses processor time the other threads leave.
const SNAPSHOT_NICENESS: i32 = 10;

/// Lowers the calling thread's priority. Callers wait for commands but not for snapshots, and
/// writing out a large state would otherwise take seconds of processor time from them.
fn lower_priority() {
    // On Linux this changes only the calling thread, and lowering one's own priority is always permitted.
    let _ = rustix::process::setpriority_process(None, SNAPSHOT_NICENESS);
}

pub(crate) struct Applier {
    pub(crate) machine: Box<dyn StateMachine>,
    pub(crate) states: StateFiles,
    pub(crate) applied: Arc<AtomicU64>,
    pub(crate) driver: Inbox,
    pub(crate) on_fatal: OnFatal,
    pub(crate) readers: BTreeMap<u64, Vec<Responder<u64, ReadError>>>,
}

impl Applier {
    /// Runs until all senders are gone or the state machine rejects a snapshot.
    pub(crate) fn run(mut self, queue: Receiver<Work>) {
        for work in queue {
            if !self.perform(work) {
                return self.driver.post(Input::Stop);
            }
        }
    }

    fn perform(&mut self, work: Work) -> bool {
        match work {
            Work::Apply { entries, bytes } => {
                entries.into_iter().for_each(|(entry, waiter)| self.apply(entry, waiter));
                drop(bytes);
            }
            Work::Restore { index, state } => return self.restore(index, state),
            Work::Snapshot { at } => return self.snapshot(at),
            Work::Read { index, readers } => self.readers.entry(index).or_default().extend(readers),
        }
        self.answer_readers();
        true
    }

    fn apply(&mut self, entry: Applied, waiter: Option<Waiter>) {
        let index = entry.index;
        let response = match &entry.payload {
            Payload::Command(data) => self.machine.apply(index, data),
            Payload::Noop | Payload::Membership => Vec::new(),
        };
        self.applied.store(index, Ordering::Release);
        match waiter {
            Some(Waiter::Command(answer)) => answer.send(Ok(Committed { index, response })),
            // raft-rs replaces a membership change that it cannot accept yet by an empty entry.
            Some(Waiter::Change(answer)) if entry.payload == Payload::Noop => answer.send(Err(ChangeError::Busy)),
            Some(Waiter::Change(answer)) => answer.send(Ok(index)),
            None => {}
        }
    }

    /// Writes a snapshot on a thread of its own: a large state takes seconds, and commands must not
    /// wait for it.
    fn snapshot(&self, at: Position) -> bool {
        let (frozen, states, driver) = (self.machine.snapshot(), self.states.clone(), self.driver.clone());
        let write_out = move || {
            lower_priority();
            let placeholder = states.write_out(at, &frozen);
            driver.post(Input::SnapshotTaken { index: at.index, placeholder });
        };
        match spawn("raft-snapshot", &self.on_fatal, write_out) {
            Ok(_) => true,
            Err(error) => {
                (self.on_fatal)(&format!("failed to take a snapshot: {error}"));
                false
            }
        }
    }

    fn restore(&mut self, index: u64, mut state: StateReader) -> bool {
        match self.machine.restore(index, &mut state) {
            Ok(()) => self.applied.store(index, Ordering::Release),
            Err(error) => {
                (self.on_fatal)(&format!(
                    "failed to restore the leader's snapshot at index {index} ({error}); upgrade this server"
                ));
                return false;
            }
        }
        self.answer_readers();
        true
    }

    fn answer_readers(&mut self) {
        let applied = self.applied.load(Ordering::Acquire);
        let waiting = self.readers.split_off(&(applied + 1));
        for (index, readers) in std::mem::replace(&mut self.readers, waiting) {
            readers.into_iter().for_each(|answer| answer.send(Ok(index)));
        }
    }
}
