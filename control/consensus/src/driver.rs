//! The owner of the [`Core`]. In each round it takes inputs, advances the clock and carries out the effects.
//! [`crate::inbox`] says on which thread.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use futures_channel::oneshot;

use crate::api::{
    ChangeError, Committed, MembershipChange, OnFatal, PeerState, ProposeError, ReadError, Role, Status, StoreError,
    Transport, Watcher,
};
use crate::applier::{Backlog, Waiter, Work};
use crate::batching::{Batching, Load};
use crate::core::{Applied, Core, Effect, GroupState, Position, is_append, is_snapshot};
use crate::io::with_cause;
use crate::raft::Health;
use crate::store::Write;
use crate::store::states::{StateFiles, describe_snapshot};

pub(crate) enum Input {
    Propose { command: Vec<u8>, reply: Responder<Committed, ProposeError> },
    Read { reply: Responder<u64, ReadError> },
    Change { changes: Vec<MembershipChange>, reply: Responder<u64, ChangeError> },
    MayChange { changes: Vec<MembershipChange>, reply: Responder<(), ChangeError> },
    Peers { reply: Responder<Vec<PeerState>, ReadError> },
    Step { sender: u64, message: Vec<u8>, permit: Permit },
    Unreachable(u64),
    Disconnected(u64),
    Waiting(u64),
    TransferLeader(u64),
    Subscribe(Watcher),
    Persisted(u64),
    SnapshotTaken { index: u64, placeholder: Result<Vec<u8>, StoreError> },
    Stop,
}

/// Sends a caller its reply. Holds a permit of the bounded queue until it is dropped.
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

/// A counting limit shared by many threads.
#[derive(Clone)]
pub(crate) struct Limit {
    in_use: Arc<AtomicUsize>,
    max: usize,
}

/// Dropping it returns the permit.
pub(crate) struct Permit(Arc<AtomicUsize>);

impl Limit {
    pub(crate) fn new(max: usize) -> Limit {
        Limit { in_use: Arc::default(), max }
    }

    pub(crate) fn take(&self) -> Option<Permit> {
        let permit = Permit(self.in_use.clone());
        (self.in_use.fetch_add(1, Ordering::Relaxed) < self.max).then_some(permit)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

pub(crate) struct Driver {
    pub(crate) core: Core,
    pub(crate) tick: Duration,
    pub(crate) started: Instant,
    pub(crate) next_tick: Instant,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) writes: Sender<Write>,
    pub(crate) apply_queue: Sender<Work>,
    pub(crate) states: StateFiles,
    /// Bytes of committed entries that wait for the state machine; limited by `apply_bytes_max`.
    pub(crate) backlog: Arc<AtomicUsize>,
    pub(crate) apply_bytes_max: usize,
    pub(crate) status: Arc<Mutex<Status>>,
    pub(crate) on_fatal: OnFatal,
    pub(crate) batching: Batching,
    pub(crate) requests: Requests,
    pub(crate) health: Arc<Health>,
}

/// Callers that wait for a reply.
#[derive(Default)]
pub(crate) struct Requests {
    /// Commands that are not in the log yet.
    proposals: Vec<(Vec<u8>, Responder<Committed, ProposeError>)>,
    waiters: BTreeMap<u64, (u64, Waiter)>,
    reads: BTreeMap<u64, Responder<u64, ReadError>>,
    last_read_id: u64,
    watchers: Vec<Watcher>,
}

impl Driver {
    /// Returns false if this server must stop. The inputs are limited by their [`Permit`]s, so heartbeats stay on time.
    pub(crate) fn round(&mut self, inputs: Vec<Input>) -> bool {
        self.core.set_disk_full(self.health.disk_is_full.load(Ordering::Relaxed));
        if !inputs.into_iter().all(|input| self.take(input)) {
            return false;
        }
        self.advance_time();
        self.propose();
        // The effects may end the reason for gathering commands.
        self.perform_effects() && (!self.propose() || self.perform_effects())
    }

    /// When the next round is needed, even without inputs.
    pub(crate) fn due(&self) -> Instant {
        self.batching.due().map_or(self.next_tick, |due| due.min(self.next_tick))
    }

    /// Ends a hold and advances the clock by one tick, if they are due. After a process was suspended it still advances
    /// by only one, because it has not yet heard what happened in the meantime. Missed ticks are
    /// never made up for, so this clock can only run late.
    fn advance_time(&mut self) {
        let (now, due) = (Instant::now(), self.next_tick);
        if self.batching.ends_hold(now) {
            self.core.release();
        }
        if now >= due {
            self.core.tick();
            self.next_tick = if now < due + self.tick { due + self.tick } else { now + self.tick };
        }
    }

    fn take(&mut self, input: Input) -> bool {
        match input {
            Input::Propose { command, reply } => self.requests.proposals.push((command, reply)),
            Input::Read { reply } => self.read(reply),
            Input::Change { changes, reply } => self.change(&changes, reply),
            Input::MayChange { changes, reply } => reply.send(self.core.may_change(&changes)),
            Input::Peers { reply } => reply.send(Ok(self.core.peers(self.tick))),
            Input::Step { sender, message, permit } => self.step(sender, &message, permit),
            Input::Unreachable(peer) => self.core.report_unreachable(peer),
            Input::Disconnected(peer) => self.core.report_disconnected(peer),
            Input::Waiting(peer) => self.core.report_waiting(peer),
            Input::TransferLeader(to) => self.core.transfer_leader(to),
            Input::Subscribe(watcher) => self.subscribe(watcher),
            Input::Persisted(id) => self.core.persisted(id),
            Input::SnapshotTaken { index, placeholder: Ok(data) } => self.core.snapshot_taken(index, data),
            Input::SnapshotTaken { placeholder: Err(error), .. } => return self.fail(&error),
            Input::Stop => return false,
        }
        true
    }

    /// Proposes the gathered commands, unless they wait for more. Returns whether it did.
    fn propose(&mut self) -> bool {
        let (gathered, uncommitted) = (self.requests.proposals.len(), self.requests.waiters.len());
        let (now, load) = (Instant::now(), Load { gathered, uncommitted, is_writing: self.core.is_writing() });
        if gathered == 0 || self.core.is_leader() && self.batching.gathers(now, load) {
            return false;
        }
        if self.batching.on_batch(now, load) {
            self.core.hold_back();
        }
        let (commands, replies): (Vec<_>, Vec<_>) = self.requests.proposals.drain(..).unzip();
        match self.core.propose(commands) {
            Ok(Position { index, term }) => {
                let waiters = (index..).zip(replies.into_iter().map(|reply| (term, Waiter::Command(reply))));
                self.requests.waiters.extend(waiters);
            }
            Err(refusal) => replies.into_iter().for_each(|reply| reply.send(Err(refusal.clone()))),
        }
        true
    }

    fn read(&mut self, reply: Responder<u64, ReadError>) {
        self.requests.last_read_id += 1;
        self.requests.reads.insert(self.requests.last_read_id, reply);
        self.core.read_index(self.requests.last_read_id, self.started.elapsed());
    }

    fn change(&mut self, changes: &[MembershipChange], reply: Responder<u64, ChangeError>) {
        match self.core.change(changes) {
            Ok(Position { index, term }) => {
                self.requests.waiters.insert(index, (term, Waiter::Change(reply)));
            }
            Err(refusal) => reply.send(Err(refusal)),
        }
    }

    fn step(&mut self, sender: u64, message: &[u8], permit: Permit) {
        drop(permit);
        // A dropped append is not acknowledged, so the leader waits and repeats it after a heartbeat.
        if is_append(message) && self.backlog.load(Ordering::Relaxed) > self.apply_bytes_max {
            return;
        }
        if is_snapshot(message) && self.lacks_state(message) {
            return tracing::warn!(sender, "dropped a snapshot message that arrived without its state");
        }
        if let Err(error) = self.core.step(sender, message) {
            let dropped = self.health.messages_refused.fetch_add(1, Ordering::Relaxed) + 1;
            // A peer may send any number of them.
            if dropped.is_power_of_two() {
                tracing::warn!(sender, %error, bytes = message.len(), dropped, "dropped an invalid Raft message");
            }
        }
    }

    fn lacks_state(&self, message: &[u8]) -> bool {
        let (at, _) = describe_snapshot(message);
        at.index > self.core.commit() && !self.states.contains(at)
    }

    fn subscribe(&mut self, watcher: Watcher) {
        watcher(&self.current_status());
        self.requests.watchers.push(watcher);
    }

    /// Carries out all pending effects. Returns false if this server must stop.
    fn perform_effects(&mut self) -> bool {
        let continues = self.core.take_effects().into_iter().all(|effect| self.perform(effect));
        self.status.lock().commit = self.core.commit();
        continues
    }

    /// Carries out one effect. Failed sends are ignored: the receiving threads end only after this
    /// one, or after telling it to stop.
    fn perform(&mut self, effect: Effect) -> bool {
        match effect {
            Effect::Persist(write) => drop(self.writes.send(write)),
            Effect::Send { to, message } => self.transport.send(to, message),
            Effect::Apply(entries) => self.apply(entries),
            Effect::Restore { at, .. } => return self.restore(at),
            Effect::TakeSnapshot { at } => drop(self.apply_queue.send(Work::Snapshot { at })),
            Effect::ReadReady { reads, index } => self.answer_reads(&reads, index),
            Effect::ReadFailed { reads } => self.fail_reads(&reads),
            Effect::Changed(group_state) => self.on_changed(group_state),
            Effect::Halt { reason } => {
                (self.on_fatal)(&reason);
                return false;
            }
            Effect::DataLost { reason } => {
                if let Err(error) = self.states.mark_data_lost(&reason) {
                    tracing::error!(
                        error = with_cause(&error),
                        "failed to record the data loss; do not restart this server, as it could vote"
                    );
                }
                (self.on_fatal)(&reason);
                return false;
            }
        }
        true
    }

    /// Passes a snapshot to the state machine. The file is opened right here, because a newer one
    /// may have replaced it by the time the state machine reads it.
    fn restore(&mut self, at: Position) -> bool {
        match self.states.read(at) {
            Ok(state) => {
                let _ = self.apply_queue.send(Work::Restore { index: at.index, state });
                true
            }
            Err(error) => self.fail(&error),
        }
    }

    fn fail(&self, error: &StoreError) -> bool {
        (self.on_fatal)(&with_cause(error));
        false
    }

    fn apply(&mut self, entries: Vec<Applied>) {
        let bytes = Backlog::new(&entries, &self.backlog);
        let entries = entries.into_iter().map(|entry| {
            let waiter = self.requests.waiter(entry.index, entry.term);
            (entry, waiter)
        });
        let _ = self.apply_queue.send(Work::Apply { entries: entries.collect(), bytes });
    }

    fn answer_reads(&mut self, reads: &[u64], index: u64) {
        let readers = reads.iter().filter_map(|read| self.requests.reads.remove(read)).collect();
        let _ = self.apply_queue.send(Work::Read { index, readers });
    }

    fn fail_reads(&mut self, reads: &[u64]) {
        let leader = self.core.leader();
        for reply in reads.iter().filter_map(|read| self.requests.reads.remove(read)) {
            reply.send(Err(ReadError::NoLeader { leader }));
        }
    }

    fn on_changed(&mut self, group_state: GroupState) {
        if group_state.role != Some(Role::Leader) || self.requests.waiters_of_other_term(group_state.term) {
            let waiters = std::mem::take(&mut self.requests.waiters);
            waiters.into_values().for_each(|(_, waiter)| waiter.drop_unknown());
        }
        update_status(&mut self.status.lock(), group_state);
        let status = self.current_status();
        self.requests.watchers.iter().for_each(|watcher| watcher(&status));
    }

    fn current_status(&self) -> Status {
        self.status.lock().clone()
    }
}

impl Requests {
    /// Removes and returns the caller that proposed this entry, unless another leader's entry took its place.
    fn waiter(&mut self, index: u64, term: u64) -> Option<Waiter> {
        let (proposed_in, waiter) = self.waiters.remove(&index)?;
        if proposed_in == term {
            return Some(waiter);
        }
        waiter.drop_unknown();
        None
    }

    fn waiters_of_other_term(&self, term: u64) -> bool {
        self.waiters.values().any(|(proposed_in, _)| *proposed_in != term)
    }
}

pub(crate) fn update_status(status: &mut Status, group_state: GroupState) {
    status.leader = group_state.leader;
    status.term = group_state.term;
    status.role = group_state.role.unwrap_or(Role::Learner);
    status.voters = group_state.voters;
    status.learners = group_state.learners;
}
