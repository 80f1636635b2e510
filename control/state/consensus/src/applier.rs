//! The apply thread, which owns the state machine. It applies committed entries, answers the callers that wait for
//! them, and takes and restores snapshots.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::Receiver;

use crate::api::{ChangeError, Committed, OnFatal, ProposeError, ReadError, StateMachine};
use crate::core::{CommittedEntry, Payload, Position};
use crate::driver::{Input, Responder};
use crate::inbox::Inbox;
use crate::store::SnapshotFileReader;
use crate::store::snapshots::SnapshotFiles;
use crate::threads::{self, Stop};

/// Estimated overhead of an entry in bytes, in addition to its data.
const ENTRY_OVERHEAD_BYTES: usize = 64;
/// The nice(2) value of the snapshot thread, so that it only uses processor time the other threads leave.
const SNAPSHOT_NICENESS: i32 = 10;

/// Work for the apply thread, done in the order sent.
pub(crate) enum ApplyTask {
    Apply {
        entries: Vec<(CommittedEntry, Option<Proposer>)>,
        backlog: BacklogShare,
    },
    /// Replace the state machine's contents by the leader's snapshot.
    Restore {
        index: u64,
        file: SnapshotFileReader,
    },
    TakeSnapshot {
        at: Position,
    },
    /// Answer these reads as soon as `index` has been applied.
    AnswerReads {
        index: u64,
        replies: Vec<Responder<u64, ReadError>>,
    },
}

/// The caller that waits for its entry to be applied.
pub(crate) enum Proposer {
    Command(Responder<Committed, ProposeError>),
    Change(Responder<u64, ChangeError>),
}

impl Proposer {
    /// Replies that the outcome is unknown: whether the entry commits is up to the next leader.
    pub(crate) fn report_lost_leadership(self) {
        match self {
            Proposer::Command(reply) => reply.send(Err(ProposeError::Dropped)),
            Proposer::Change(reply) => reply.send(Err(ChangeError::Dropped)),
        }
    }
}

/// Counts entries towards the bytes that wait for the state machine, until it is dropped.
pub(crate) struct BacklogShare {
    bytes: usize,
    total: Arc<AtomicUsize>,
}

impl BacklogShare {
    pub(crate) fn new(entries: &[CommittedEntry], total: &Arc<AtomicUsize>) -> BacklogShare {
        let bytes = entries.iter().map(entry_bytes).sum();
        total.fetch_add(bytes, Ordering::Relaxed);
        BacklogShare { bytes, total: Arc::clone(total) }
    }
}

impl Drop for BacklogShare {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

pub(crate) struct Applier {
    pub(crate) machine: Box<dyn StateMachine>,
    pub(crate) snapshots: SnapshotFiles,
    /// The index of the last entry that the state machine has applied.
    pub(crate) applied: Arc<AtomicU64>,
    pub(crate) driver: Inbox,
    pub(crate) on_fatal: OnFatal,
    /// Reads by the index that has to be applied before they are answered.
    pub(crate) waiting_reads: BTreeMap<u64, Vec<Responder<u64, ReadError>>>,
}

impl Applier {
    /// Runs until the driver has stopped, or a snapshot cannot be taken or restored.
    pub(crate) fn run(mut self, tasks: Receiver<ApplyTask>) {
        for task in tasks {
            if let Err(Stop) = self.perform(task) {
                self.driver.post(Input::Stop);
                return;
            }
            self.answer_reads();
        }
    }

    fn perform(&mut self, task: ApplyTask) -> Result<(), Stop> {
        match task {
            ApplyTask::Apply { entries, backlog } => {
                for (entry, proposer) in entries {
                    self.apply(entry, proposer);
                }
                drop(backlog);
            }
            ApplyTask::Restore { index, file } => self.restore(index, file)?,
            ApplyTask::TakeSnapshot { at } => self.take_snapshot(at)?,
            ApplyTask::AnswerReads { index, replies } => self.waiting_reads.entry(index).or_default().extend(replies),
        }
        Ok(())
    }

    fn apply(&mut self, entry: CommittedEntry, proposer: Option<Proposer>) {
        let index = entry.index;
        let response = match &entry.payload {
            Payload::Command(data) => self.machine.apply(index, data),
            Payload::Noop | Payload::Membership => Vec::new(),
        };
        self.applied.store(index, Ordering::Release);
        match proposer {
            Some(Proposer::Command(reply)) => reply.send(Ok(Committed { index, response })),
            // raft-rs replaces a membership change that it cannot accept yet by an empty entry.
            Some(Proposer::Change(reply)) if entry.payload == Payload::Noop => reply.send(Err(ChangeError::Busy)),
            Some(Proposer::Change(reply)) => reply.send(Ok(index)),
            None => {}
        }
    }

    /// Captures the state machine, and writes the snapshot on a thread of its own: a large one takes seconds, and
    /// commands must not wait for it.
    fn take_snapshot(&self, at: Position) -> Result<(), Stop> {
        let serializer = self.machine.snapshot();
        let snapshots = self.snapshots.clone();
        let driver = self.driver.clone();
        let spawned = threads::spawn("raft-snapshot", &self.on_fatal, move || {
            lower_thread_priority();
            let placeholder = snapshots.write_when_space_allows(at, &serializer);
            driver.post(Input::SnapshotTaken { index: at.index, placeholder });
        });
        if let Err(error) = spawned {
            (self.on_fatal)(&format!("failed to take a snapshot: {error}"));
            return Err(Stop);
        }
        Ok(())
    }

    fn restore(&mut self, index: u64, mut file: SnapshotFileReader) -> Result<(), Stop> {
        if let Err(error) = self.machine.restore(index, &mut file) {
            (self.on_fatal)(&format!(
                "failed to restore the leader's snapshot at index {index} ({error}); upgrade this server"
            ));
            return Err(Stop);
        }
        self.applied.store(index, Ordering::Release);
        Ok(())
    }

    /// Answers the reads whose index has been applied.
    fn answer_reads(&mut self) {
        let applied = self.applied.load(Ordering::Acquire);
        while let Some(oldest) = self.waiting_reads.first_entry()
            && *oldest.key() <= applied
        {
            let (index, replies) = oldest.remove_entry();
            for reply in replies {
                reply.send(Ok(index));
            }
        }
    }
}

fn entry_bytes(entry: &CommittedEntry) -> usize {
    match &entry.payload {
        Payload::Command(data) => data.len() + ENTRY_OVERHEAD_BYTES,
        Payload::Noop | Payload::Membership => ENTRY_OVERHEAD_BYTES,
    }
}

/// Callers wait for commands but not for snapshots, and writing a large snapshot would otherwise take seconds of
/// processor time from them.
fn lower_thread_priority() {
    // On Linux this changes only the calling thread, and lowering one's own priority is always permitted.
    let _ = rustix::process::setpriority_process(None, SNAPSHOT_NICENESS);
}
