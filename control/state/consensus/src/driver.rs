//! The owner of the [`Core`]. In each round it passes inputs to the core, advances the clock, and carries out the
//! core's effects. [`crate::inbox`] decides which thread runs a round.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use futures_channel::oneshot;
use parking_lot::Mutex;

use crate::api::{
    ChangeError, Committed, MembershipChange, OnFatal, PeerState, ProposeError, ReadError, Role, Status, StoreError,
    Transport, Watcher,
};
use crate::applier::{ApplyTask, BacklogShare, Proposer};
use crate::batching::{Batching, Load};
use crate::core::{CommittedEntry, Core, Effect, GroupState, Position, is_append, is_snapshot};
use crate::io::Health;
use crate::limit::Permit;
use crate::store::Write;
use crate::store::snapshots::{self, SnapshotFiles};
use crate::threads::Stop;

/// What the handle and the other threads send to the driver. Most variants stand for the method of [`crate::Raft`]
/// with a similar name.
pub(crate) enum Input {
    Propose {
        command: Vec<u8>,
        reply: Responder<Committed, ProposeError>,
    },
    Read {
        reply: Responder<u64, ReadError>,
    },
    Change {
        changes: Vec<MembershipChange>,
        reply: Responder<u64, ChangeError>,
    },
    MayChange {
        changes: Vec<MembershipChange>,
        reply: Responder<(), ChangeError>,
    },
    Peers {
        reply: Responder<Vec<PeerState>, ReadError>,
    },
    Step {
        sender: u64,
        message: Vec<u8>,
        permit: Permit,
    },
    Unreachable(u64),
    Disconnected(u64),
    Waiting(u64),
    TransferLeader(u64),
    Subscribe(Watcher),
    /// All writes up to the one with this id are on disk.
    Persisted(u64),
    /// The file of the snapshot at `index` is on disk, or could not be written.
    SnapshotTaken {
        index: u64,
        placeholder: Result<Vec<u8>, StoreError>,
    },
    Stop,
}

/// Sends a caller its reply. Until then, the request counts against [`crate::Config::pending_max`].
pub(crate) struct Responder<T, E> {
    sender: oneshot::Sender<Result<T, E>>,
    _permit: Permit,
}

impl<T, E> Responder<T, E> {
    pub(crate) fn new(sender: oneshot::Sender<Result<T, E>>, permit: Permit) -> Self {
        Responder { sender, _permit: permit }
    }

    /// Sends the reply. The caller may have stopped waiting, which is not an error.
    pub(crate) fn send(self, result: Result<T, E>) {
        let _ = self.sender.send(result);
    }
}

pub(crate) struct Driver {
    pub(crate) core: Core,
    pub(crate) tick: Duration,
    pub(crate) started_at: Instant,
    pub(crate) next_tick: Instant,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) write_queue: Sender<Write>,
    pub(crate) apply_queue: Sender<ApplyTask>,
    pub(crate) snapshots: SnapshotFiles,
    /// Bytes of committed entries that wait for the state machine; limited by `apply_bytes_max`.
    pub(crate) apply_backlog: Arc<AtomicUsize>,
    pub(crate) apply_bytes_max: usize,
    pub(crate) status: Arc<Mutex<Status>>,
    pub(crate) on_fatal: OnFatal,
    pub(crate) batching: Batching,
    pub(crate) callers: Callers,
    pub(crate) health: Arc<Health>,
}

/// Everybody who waits to hear from the driver.
#[derive(Default)]
pub(crate) struct Callers {
    /// The commands for the next batch, which are not in the log yet.
    next_batch: Vec<(Vec<u8>, Responder<Committed, ProposeError>)>,
    /// Proposals that are in the log but not committed yet, by index.
    uncommitted: BTreeMap<u64, Uncommitted>,
    /// Reads that wait for a read index, by the id that the core knows them by.
    reads: BTreeMap<u64, Responder<u64, ReadError>>,
    last_read_id: u64,
    watchers: Vec<Watcher>,
}

struct Uncommitted {
    /// The term in which the entry was proposed. An entry of another term at the same index is somebody else's.
    term: u64,
    proposer: Proposer,
}

impl Driver {
    /// Runs one round. The number of inputs is limited by their [`Permit`]s, so heartbeats stay on time.
    pub(crate) fn run_round(&mut self, inputs: Vec<Input>) -> Result<(), Stop> {
        // Tell the core everything that has happened since the last round.
        self.core.set_disk_full(self.health.disk_is_full.load(Ordering::Relaxed));
        for input in inputs {
            self.on_input(input)?;
        }
        self.advance_time();

        if self.is_batch_due() {
            self.propose_batch();
        }
        self.perform_effects()?;

        // The effects may have committed the entries that a batch was waiting for.
        if self.is_batch_due() {
            self.propose_batch();
            self.perform_effects()?;
        }
        Ok(())
    }

    /// When the next round is needed, even without inputs.
    pub(crate) fn next_timer(&self) -> Instant {
        match self.batching.next_timer() {
            Some(timer) => timer.min(self.next_tick),
            None => self.next_tick,
        }
    }

    /// Releases held messages and advances the core's clock by one tick, if these are due.
    fn advance_time(&mut self) {
        let now = Instant::now();
        if self.batching.take_expired_hold(now) {
            self.core.release();
        }
        if now < self.next_tick {
            return;
        }
        self.core.tick();
        // Missed ticks are never made up for, so the core's clock can only run late. A process that was suspended has
        // not yet heard what happened in the meantime, and must not conclude that its peers were silent.
        self.next_tick += self.tick;
        if self.next_tick <= now {
            self.next_tick = now + self.tick;
        }
    }

    fn on_input(&mut self, input: Input) -> Result<(), Stop> {
        match input {
            Input::Propose { command, reply } => self.callers.next_batch.push((command, reply)),
            Input::Read { reply } => self.on_read(reply),
            Input::Change { changes, reply } => self.on_membership_change(&changes, reply),
            Input::MayChange { changes, reply } => reply.send(self.core.may_change(&changes)),
            Input::Peers { reply } => reply.send(Ok(self.core.peers(self.tick))),
            Input::Step { sender, message, permit } => {
                // The message has left the queue that the permit bounds.
                drop(permit);
                self.on_message(sender, &message);
            }
            Input::Unreachable(peer) => self.core.report_unreachable(peer),
            Input::Disconnected(peer) => self.core.report_disconnected(peer),
            Input::Waiting(peer) => self.core.report_waiting(peer),
            Input::TransferLeader(to) => self.core.transfer_leader(to),
            Input::Subscribe(watcher) => {
                watcher(&self.current_status());
                self.callers.watchers.push(watcher);
            }
            Input::Persisted(id) => self.core.persisted(id),
            Input::SnapshotTaken { index, placeholder: Ok(placeholder) } => {
                self.core.snapshot_taken(index, placeholder)
            }
            Input::SnapshotTaken { placeholder: Err(error), .. } => return Err(self.fatal(&error.with_cause())),
            Input::Stop => return Err(Stop),
        }
        Ok(())
    }

    fn on_read(&mut self, reply: Responder<u64, ReadError>) {
        self.callers.last_read_id += 1;
        let id = self.callers.last_read_id;
        self.callers.reads.insert(id, reply);
        self.core.read_index(id, self.started_at.elapsed());
    }

    fn on_membership_change(&mut self, changes: &[MembershipChange], reply: Responder<u64, ChangeError>) {
        match self.core.change(changes) {
            Ok(Position { index, term }) => {
                self.callers.uncommitted.insert(index, Uncommitted { term, proposer: Proposer::Change(reply) });
            }
            Err(error) => reply.send(Err(error)),
        }
    }

    fn on_message(&mut self, sender: u64, message: &[u8]) {
        // Apply backpressure if the state machine lags. A dropped append is not acknowledged, so the leader waits and
        // repeats it after a heartbeat.
        if is_append(message) && self.apply_backlog.load(Ordering::Relaxed) > self.apply_bytes_max {
            return;
        }
        if is_snapshot(message) && self.lacks_snapshot_file(message) {
            tracing::warn!(sender, "dropped a snapshot message that arrived without its file");
            return;
        }
        if let Err(error) = self.core.step(sender, message) {
            let dropped = self.health.messages_refused.fetch_add(1, Ordering::Relaxed) + 1;
            // A peer may send any number of invalid messages, so they are logged ever more rarely.
            if dropped.is_power_of_two() {
                tracing::warn!(sender, %error, bytes = message.len(), dropped, "dropped an invalid Raft message");
            }
        }
    }

    /// Whether the core would install the announced snapshot, although its file has not been received.
    fn lacks_snapshot_file(&self, message: &[u8]) -> bool {
        let at = snapshots::describe_message(message).at;
        at.index > self.core.commit() && !self.snapshots.contains(at)
    }

    fn load(&self) -> Load {
        Load {
            batched: self.callers.next_batch.len(),
            uncommitted: self.callers.uncommitted.len(),
            is_writing: self.core.is_writing(),
        }
    }

    fn is_batch_due(&mut self) -> bool {
        if self.callers.next_batch.is_empty() {
            return false;
        }
        // Only a leader gains by waiting. Any other server rejects the commands at once.
        !self.core.is_leader() || !self.batching.should_wait(Instant::now(), self.load())
    }

    fn propose_batch(&mut self) {
        let is_busy = self.batching.on_batch(Instant::now(), self.load());
        if is_busy {
            self.core.hold_back();
        }
        let (commands, replies): (Vec<_>, Vec<_>) = self.callers.next_batch.drain(..).unzip();
        match self.core.propose(commands) {
            Ok(first) => {
                for (index, reply) in (first.index..).zip(replies) {
                    let proposal = Uncommitted { term: first.term, proposer: Proposer::Command(reply) };
                    self.callers.uncommitted.insert(index, proposal);
                }
            }
            Err(error) => {
                for reply in replies {
                    reply.send(Err(error.clone()));
                }
            }
        }
    }

    /// Carries out the core's effects in order, and publishes the commit index.
    fn perform_effects(&mut self) -> Result<(), Stop> {
        let effects = self.core.take_effects();
        let result = effects.into_iter().try_for_each(|effect| self.perform(effect));
        self.status.lock().commit = self.core.commit();
        result
    }

    fn perform(&mut self, effect: Effect) -> Result<(), Stop> {
        match effect {
            Effect::Persist(write) => {
                // The IO thread ends before the driver only after it has told the driver to stop.
                let _ = self.write_queue.send(write);
            }
            Effect::Send { to, message } => self.transport.send(to, message),
            Effect::Apply(entries) => self.apply(entries),
            Effect::Restore { at, .. } => self.restore(at)?,
            Effect::TakeSnapshot { at } => self.send_to_applier(ApplyTask::TakeSnapshot { at }),
            Effect::ReadReady { reads, index } => self.answer_reads(&reads, index),
            Effect::ReadFailed { reads } => self.fail_reads(&reads),
            Effect::Changed(group_state) => self.on_group_changed(group_state),
            Effect::Halt { reason } => return Err(self.fatal(&reason)),
            Effect::DataLost { reason } => {
                if let Err(error) = self.snapshots.mark_data_lost(&reason) {
                    tracing::error!(
                        error = error.with_cause(),
                        "failed to record the data loss; do not restart this server, as it could vote"
                    );
                }
                return Err(self.fatal(&reason));
            }
        }
        Ok(())
    }

    /// Hands committed entries to the apply thread, each with the caller that proposed it, if that is on this server.
    fn apply(&mut self, entries: Vec<CommittedEntry>) {
        let backlog = BacklogShare::new(&entries, &self.apply_backlog);
        let with_proposers = entries.into_iter().map(|entry| {
            let proposer = self.callers.take_proposer(&entry);
            (entry, proposer)
        });
        let entries = with_proposers.collect();
        self.send_to_applier(ApplyTask::Apply { entries, backlog });
    }

    /// Hands the leader's snapshot to the apply thread.
    fn restore(&mut self, at: Position) -> Result<(), Stop> {
        // The file is opened right here, because a newer snapshot may have replaced it before the apply thread's turn.
        let file = self.snapshots.read(at).map_err(|error| self.fatal(&error.with_cause()))?;
        self.send_to_applier(ApplyTask::Restore { index: at.index, file });
        Ok(())
    }

    /// The apply thread answers the reads, because only it knows when `index` has been applied.
    fn answer_reads(&mut self, reads: &[u64], index: u64) {
        let replies = reads.iter().filter_map(|id| self.callers.reads.remove(id)).collect();
        self.send_to_applier(ApplyTask::AnswerReads { index, replies });
    }

    fn fail_reads(&mut self, reads: &[u64]) {
        let leader = self.core.leader();
        for id in reads {
            if let Some(reply) = self.callers.reads.remove(id) {
                reply.send(Err(ReadError::NoLeader { leader }));
            }
        }
    }

    fn on_group_changed(&mut self, group_state: GroupState) {
        // Once leadership has been lost, even for a moment, it is up to another leader whether our entries commit.
        let has_lost_leadership = group_state.role != Some(Role::Leader)
            || self.callers.uncommitted.values().any(|proposal| proposal.term != group_state.term);
        if has_lost_leadership {
            for proposal in std::mem::take(&mut self.callers.uncommitted).into_values() {
                proposal.proposer.report_lost_leadership();
            }
        }

        update_status(&mut self.status.lock(), group_state);
        let status = self.current_status();
        for watcher in &self.callers.watchers {
            watcher(&status);
        }
    }

    fn send_to_applier(&self, task: ApplyTask) {
        // The apply thread ends before the driver only after it has told the driver to stop.
        let _ = self.apply_queue.send(task);
    }

    /// A copy, so that watchers run without the lock.
    fn current_status(&self) -> Status {
        self.status.lock().clone()
    }

    fn fatal(&self, reason: &str) -> Stop {
        (self.on_fatal)(reason);
        Stop
    }
}

impl Callers {
    /// Removes and returns the caller that proposed this entry. If another leader's entry has taken the place of the
    /// proposed one, the caller is told so instead.
    fn take_proposer(&mut self, entry: &CommittedEntry) -> Option<Proposer> {
        let proposal = self.uncommitted.remove(&entry.index)?;
        if proposal.term != entry.term {
            proposal.proposer.report_lost_leadership();
            return None;
        }
        Some(proposal.proposer)
    }
}

pub(crate) fn update_status(status: &mut Status, group_state: GroupState) {
    status.leader = group_state.leader;
    status.term = group_state.term;
    status.role = group_state.role.unwrap_or(Role::Learner);
    status.voters = group_state.voters;
    status.learners = group_state.learners;
}
