//! The Raft logic of one server, without clock, disk, network or threads.
//!
//! Inputs change the state; [`Core::take_effects`] then returns, in order, what the caller has to
//! do. The caller carries the effects out and reports the completion of slow ones: writes that
//! reached the disk ([`Core::persisted`]) and snapshots ([`Core::snapshot_taken`]).
//!
//! Messages that promise something (a vote, or that this server holds certain entries) are held back
//! in `ready` until the write that records the promise is acknowledged, so no caller can send them too early.

mod disk_space;
mod elections;
mod hold_back;
mod membership;
mod ready;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use protobuf_raft::Message as _;
use raft::eraftpb::{ConfState, Entry, HardState, Message, MessageType, Snapshot, SnapshotMetadata};
use raft::{ProgressState, RawNode, SnapshotStatus, StateRole, Storage};

use crate::api::{ProposeError, Role};
use crate::inbound::{StepError, check};
use crate::log::Log;
use crate::reads::Reads;
use crate::store::{Loaded, SnapshotWrite, Write};
use disk_space::DiskSpace;
pub(crate) use elections::mix;
use hold_back::HoldBack;
use membership::{learners, voters};
use ready::PendingWrite;

/// Configuration of a [`Core`].
#[derive(Clone, Debug)]
pub struct CoreConfig {
    pub id: u64,
    /// Must differ between any two starts of a server, so that answers to read requests of its last
    /// run do not match.
    pub seed: u64,
    pub election_ticks: usize,
    pub heartbeat_ticks: usize,
    pub snapshot_every: u64,
    pub trailing: u64,
    pub log_bytes_max: usize,
    /// How long after asking a quorum a leader may answer reads on its own, measured by the clock passed to
    /// [`Core::read_index`]. Must be well below an election timeout. With zero, every read asks the quorum.
    pub lease: Duration,
    /// Returns the size of the state that a snapshot's data stands for; if the data is the state
    /// itself, its length.
    pub state_bytes: fn(&[u8]) -> usize,
}

/// What the caller has to do, in the order given.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Write to disk, then call [`Core::persisted`]. Writes must be done in order.
    Persist(Write),
    Send {
        to: u64,
        message: Vec<u8>,
    },
    Apply(Vec<Applied>),
    /// Replace the state machine's contents by this snapshot.
    Restore {
        at: Position,
        data: Vec<u8>,
    },
    /// Capture the state machine as it is now, after entry `at`, then call [`Core::snapshot_taken`].
    TakeSnapshot {
        at: Position,
    },
    /// These reads may be answered once the state machine has applied `index`.
    ReadReady {
        reads: Vec<u64>,
        index: u64,
    },
    ReadFailed {
        reads: Vec<u64>,
    },
    Changed(GroupState),
    /// Stop the server: committed entries cannot be decoded, and continuing would diverge from the group.
    Halt {
        reason: String,
    },
    /// Stop the server for good: its disk lost what it had acknowledged, so another start must not vote.
    DataLost {
        reason: String,
    },
}

/// A committed entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    pub index: u64,
    pub term: u64,
    pub payload: Payload,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    Command(Vec<u8>),
    /// The empty entry that starts a leader's term; the state machine ignores it.
    Noop,
    /// A membership change, which the core has already applied.
    Membership,
}

/// Leader, role and membership as this server sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupState {
    pub leader: Option<u64>,
    pub term: u64,
    pub role: Option<Role>,
    /// All servers whose votes count. During a joint change these are the voters before and after it.
    pub voters: Vec<u64>,
    pub learners: Vec<u64>,
}

/// An index and term in the log. For a proposal, where its entry will be if it commits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    pub index: u64,
    pub term: u64,
}

impl From<&SnapshotMetadata> for Position {
    fn from(metadata: &SnapshotMetadata) -> Position {
        Position { index: metadata.index, term: metadata.term }
    }
}

/// The stored state is inconsistent, so Raft does not start from it.
#[derive(Debug, thiserror::Error)]
#[error("invalid Raft state: {reason}")]
pub struct CoreError {
    pub reason: String,
}

pub struct Core {
    config: CoreConfig,
    raw: RawNode<Log>,
    now: u64,
    hard_state: HardState,
    conf_state: ConfState,
    applied: Position,
    writes: VecDeque<PendingWrite>,
    last_write: u64,
    /// The newest term for which this server's vote is on disk.
    term_on_disk: u64,
    snapshot_wanted: Option<SnapshotMetadata>,
    /// Members to which raft-rs sends nothing until their snapshot has arrived, with the tick since
    /// when it waits.
    awaits_snapshot: BTreeMap<u64, u64>,
    /// The tick at which each member was last heard from.
    last_contact: BTreeMap<u64, u64>,
    reads: Reads,
    lease: Lease,
    /// The leader's request to take over (`MsgTimeoutNow`), kept until no write is in progress: a
    /// candidate must be able to rely on its whole log.
    timeout_now: Option<Message>,
    group_state: GroupState,
    /// The membership that `standing` was computed from.
    group_state_members: ConfState,
    role_changes: u64,
    /// Number of times this server has run for election since it last knew a leader.
    candidacies: usize,
    /// The term in which the connection from that term's leader broke; 0 once the leader is heard from again.
    disconnected_in: u64,
    hold_back: HoldBack,
    disk_space: DiskSpace,
    effects: Vec<Effect>,
}

/// The leader's read lease: until `until`, no other server can be elected, because the quorum of
/// `term` has answered this leader recently enough.
#[derive(Clone, Copy, Debug, Default)]
struct Lease {
    term: u64,
    until: Duration,
    /// The last term in which this leader asked another server to take over. That server may be
    /// elected before the lease ends, so the lease is void in this term.
    void_in: u64,
}

/// Maximum size of the entries in one message; further entries go into another message.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;
/// Maximum size of uncommitted proposals; further ones are rejected with `Overloaded`.
const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;
/// Maximum size of the committed entries applied in one step.
const APPLY_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of unacknowledged messages to one follower. Each holds [`MESSAGE_BYTES_MAX`] or one larger command,
/// so a follower whose disk hangs has at most 64 MiB to keep in memory, unless servers accept larger requests than by
/// default. For one that is only slow, entries gather into fuller messages meanwhile.
const INFLIGHT_MAX: usize = 32;

impl Core {
    /// Starts from the stored state. The caller must have restored `loaded.snapshot` into the state
    /// machine already.
    pub fn new(config: CoreConfig, loaded: Loaded) -> Result<Core, CoreError> {
        if let Some(reason) = loaded.inconsistency() {
            return Err(CoreError { reason: reason.to_owned() });
        }
        let hard_state = loaded.hard_state;
        let log = Log::new(loaded, config.state_bytes);
        let applied = log.snapshot_index();
        let term = log.term(applied).unwrap_or_default();
        let conf_state = log.conf_state();
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&raft_config(&config, applied), log, &logger)
            .map_err(|error| CoreError { reason: error.to_string() })?;
        let mut core = Core {
            reads: Reads::new(mix(config.seed ^ config.id), config.election_ticks as u64),
            config,
            raw,
            now: 0,
            term_on_disk: hard_state.term,
            hard_state,
            conf_state,
            applied: Position { index: applied, term },
            writes: VecDeque::new(),
            last_write: 0,
            snapshot_wanted: None,
            awaits_snapshot: BTreeMap::new(),
            last_contact: BTreeMap::new(),
            lease: Lease::default(),
            timeout_now: None,
            group_state: GroupState::default(),
            group_state_members: ConfState::default(),
            role_changes: 0,
            candidacies: 0,
            disconnected_in: 0,
            hold_back: HoldBack::default(),
            disk_space: DiskSpace::default(),
            effects: Vec::new(),
        };
        core.draw_election_timeout();
        core.campaign_if_single_voter();
        Ok(core)
    }

    /// Advances the logical clock by one tick.
    pub fn tick(&mut self) {
        self.now += 1;
        self.release();
        // A server that cannot write its own vote must not run for election, so the election timer
        // stops while a write is in progress.
        if self.is_leader() {
            self.raw.tick();
        } else if self.writes.is_empty() {
            self.tick_without_leading();
        }
        self.transfer_if_disk_hangs();
        self.transfer_if_disk_is_full();
        self.expire_pending_snapshots();
        let failed = self.reads.tick(self.now);
        if !failed.is_empty() {
            self.effects.push(Effect::ReadFailed { reads: failed });
        }
        self.update_election_timer();
    }

    /// Processes a message received from `sender`. A message that is malformed, claims another
    /// sender or is not for this server is rejected without any effect.
    pub fn step(&mut self, sender: u64, bytes: &[u8]) -> Result<(), StepError> {
        let message = Message::decode(bytes).map_err(|_| StepError::Malformed)?;
        if message.from != sender {
            return Err(StepError::WrongSender { from: message.from });
        }
        // Peers recognize snapshots by their first bytes (see `is_snapshot`), so both ways of
        // telling must agree.
        if is_snapshot(bytes) != (message.msg_type() == MessageType::MsgSnapshot) {
            return Err(StepError::Malformed);
        }
        check(&message, self.config.id, self.term())?;
        if let Some(reason) = self.lost_entries(&message) {
            self.effects.push(Effect::DataLost { reason });
            return Ok(());
        }
        if self.raw.raft.prs().get(message.from).is_some() {
            self.last_contact.insert(message.from, self.now);
        }
        // A candidate must be able to rely on its whole log, so it cannot campaign while a write is
        // in progress.
        if message.msg_type() == MessageType::MsgTimeoutNow && !self.writes.is_empty() {
            self.timeout_now = Some(message);
            return Ok(());
        }
        // Before the last restart, this server may have promised its vote to a candidate, or a
        // lease to the leader. So it ignores vote requests for one election timeout.
        let asks_for_vote = matches!(message.msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        if asks_for_vote && self.now < self.config.election_ticks as u64 {
            return Ok(());
        }
        self.note_disk_report(&message);
        self.step_raw(message);
        if self.leader() == Some(sender) {
            self.disconnected_in = 0;
        }
        self.update_election_timer();
        Ok(())
    }

    /// Appends commands to the log as one batch. Returns the position of the first; the others follow it.
    pub fn propose(&mut self, commands: Vec<Vec<u8>>) -> Result<Position, ProposeError> {
        if !self.is_leader() {
            return Err(ProposeError::NotLeader { leader: self.leader() });
        }
        self.check_disk_space()?;
        // A single voter stays the leader.
        if self.is_stalled() {
            return Err(ProposeError::Stalled);
        }
        let index = self.last_index() + 1;
        let entries = commands.into_iter().map(|data| Entry { data, ..Entry::default() }).collect();
        let mut message = Message { from: self.config.id, entries, ..Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        // Rejected while leadership is being transferred or too much is uncommitted; both are temporary.
        let handing_over = self.raw.raft.lead_transferee.is_some();
        self.raw.raft.step(message).map_err(|_| {
            if handing_over { ProposeError::NotLeader { leader: None } } else { ProposeError::Overloaded }
        })?;
        Ok(Position { index, term: self.raw.raft.term })
    }

    /// Requests an index that covers everything acknowledged so far. The answer is a `ReadReady` or
    /// `ReadFailed` effect that contains `read`. `at` is the time of a monotonic clock and matters
    /// only if leases are enabled.
    pub fn read_index(&mut self, read: u64, at: Duration) {
        if self.holds_lease(at) {
            self.effects.push(Effect::ReadReady { reads: vec![read], index: self.commit() });
        } else {
            self.reads.request(read, self.now, at);
        }
    }

    /// Transfers leadership to a voter that has caught up. Does nothing if this server is not the leader.
    pub fn transfer_leader(&mut self, to: u64) {
        if self.is_leader() && to != self.config.id {
            self.lease.void_in = self.term();
            self.raw.transfer_leader(to);
            self.update_election_timer();
        }
    }

    /// Reports that the transport could not deliver a message to `peer`.
    pub fn report_unreachable(&mut self, peer: u64) {
        self.raw.report_unreachable(peer);
        self.fail_snapshot(peer);
    }

    /// Reports that the connection on which `peer` sent its messages broke, as happens when a
    /// process ends. If `peer` is the leader, the next election starts earlier.
    pub fn report_disconnected(&mut self, peer: u64) {
        if self.leader() == Some(peer) {
            self.disconnected_in = self.term();
        }
    }

    /// Reports that all writes up to and including `id` are on disk.
    pub fn persisted(&mut self, id: u64) {
        while self.writes.front().is_some_and(|write| write.id <= id) {
            if let Some(write) = self.writes.pop_front() {
                self.on_durable(write);
            }
        }
        if self.writes.is_empty()
            && let Some(call) = self.timeout_now.take()
        {
            let _ = self.raw.step(call);
        }
        self.update_election_timer();
    }

    /// Completes an [`Effect::TakeSnapshot`]. `data` is the state machine at `index`, or a placeholder for it.
    pub fn snapshot_taken(&mut self, index: u64, data: Vec<u8>) {
        // A snapshot may complete after a newer one from the leader was installed, when the next
        // one is already requested.
        let Some(metadata) = self.snapshot_wanted.take_if(|wanted| wanted.index == index) else { return };
        if index <= self.raw.store().snapshot_index() {
            return;
        }
        let snapshot = Snapshot { data, metadata: Some(metadata) };
        let (trailing, bytes) = (self.config.trailing, self.config.log_bytes_max / 2);
        let base = self.raw.mut_store().compact(snapshot.clone(), trailing, bytes);
        let write = SnapshotWrite { snapshot, base, replaces_log: false };
        self.persist(Some(write), Vec::new(), None, Vec::new());
    }

    /// Returns the effects that the caller has to carry out now.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        self.send_reads();
        while self.has_ready() {
            self.handle_ready();
        }
        self.want_snapshot();
        self.report_group_state();
        std::mem::take(&mut self.effects)
    }

    pub fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    pub fn leader(&self) -> Option<u64> {
        (self.raw.raft.leader_id != 0).then_some(self.raw.raft.leader_id)
    }

    pub fn term(&self) -> u64 {
        self.raw.raft.term
    }

    pub fn commit(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    pub fn current_group_state(&self) -> GroupState {
        GroupState {
            leader: self.leader(),
            term: self.term(),
            role: Some(self.role()),
            voters: voters(&self.conf_state),
            learners: learners(&self.conf_state),
        }
    }

    /// Index of the last entry handed out in an `Apply` or `Restore` effect.
    pub fn applied(&self) -> u64 {
        self.applied.index
    }

    /// (index, term, data) of all entries in the in-memory log, whether on disk or not. The
    /// simulator compares them.
    pub fn log(&self) -> impl Iterator<Item = (u64, u64, &[u8])> {
        self.raw.store().entries().map(|entry| (entry.index, entry.term, entry.data.as_slice()))
    }

    /// The last entry that is no longer in the log.
    pub fn log_base(&self) -> Position {
        let base = self.raw.store().base();
        Position { index: base.index, term: base.term }
    }

    /// Whether the oldest write has been in progress for longer than two election timeouts, which
    /// means that the disk hangs.
    pub fn is_stalled(&self) -> bool {
        self.write_age() > 2 * self.config.election_ticks as u64
    }

    /// Whether a write is in progress.
    pub(crate) fn is_writing(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Passes a message that was found valid to raft-rs.
    fn step_raw(&mut self, message: Message) {
        let (kind, from, commit) = (message.msg_type(), message.from, self.commit());
        let has_entries = !message.entries.is_empty();
        // An error only means that the sender is no longer a member; the message itself is valid.
        let _ = self.raw.step(message);
        match kind {
            // A new commit index needs no response. If the leader lacks an earlier one, it asks again after the next
            // heartbeat, with an unchanged commit index.
            MessageType::MsgAppend if !has_entries && self.commit() > commit => {
                self.raw.raft.msgs.pop_if(|answer| answer.msg_type() == MessageType::MsgAppendResponse);
            }
            MessageType::MsgAppendResponse => self.rank_followers(),
            MessageType::MsgReadIndex => self.report_waiting(from),
            _ => {}
        }
    }

    fn write_age(&self) -> u64 {
        self.writes.front().map_or(0, |write| self.now - write.since)
    }

    fn holds_lease(&self, at: Duration) -> bool {
        let Lease { term, until, void_in: broken_in } = self.lease;
        at < until && self.is_leader() && term == self.term() && broken_in != term
    }

    fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    /// Detects that this server's disk lost synced entries. The commit index in a heartbeat never exceeds
    /// what this server has acknowledged, and it acknowledges entries only once they are on disk.
    fn lost_entries(&self, message: &Message) -> Option<String> {
        let (last, acknowledged) = (self.last_index(), message.commit);
        let is_leaders = message.msg_type() == MessageType::MsgHeartbeat && message.term >= self.term();
        (is_leaders && acknowledged > last).then(|| {
            format!(
                "this server's log ends at {last}, although it had acknowledged {acknowledged}: its disk lost \
                 synced writes. Remove it from the cluster (`meshctl operator raft remove-peer`), empty its data \
                 directory and join again"
            )
        })
    }

    /// Requests a snapshot after a number of entries, when the log is too large, or when the
    /// membership has changed. raft-rs does not restore a snapshot that does not list the restoring
    /// server, so a newly added server could not use an older one.
    fn want_snapshot(&mut self) {
        let log = self.raw.store();
        let behind = self.applied.index.saturating_sub(log.snapshot_index());
        let long = behind >= self.config.snapshot_every || behind > 0 && log.bytes() > self.config.log_bytes_max;
        let due = long && !log.snapshot_can_wait() || behind > 0 && log.conf_state() != self.conf_state;
        if due && self.snapshot_wanted.is_none() {
            let Position { index, term } = self.applied;
            self.snapshot_wanted = Some(SnapshotMetadata { conf_state: Some(self.conf_state.clone()), index, term });
            self.effects.push(Effect::TakeSnapshot { at: self.applied });
        }
    }

    /// Fails snapshots that have been in flight for too long, so that they are sent again. raft-rs waits indefinitely
    /// for the outcome of a snapshot message, which may be lost or, if the disk hung, was never sent.
    fn expire_pending_snapshots(&mut self) {
        let timeout = 8 * self.config.election_ticks as u64;
        let members = self.raw.raft.prs().iter();
        let waiting = members.filter(|(_, progress)| progress.state == ProgressState::Snapshot).map(|(peer, _)| *peer);
        let since = |peer| (peer, self.awaits_snapshot.get(&peer).copied().unwrap_or(self.now));
        self.awaits_snapshot = waiting.map(since).collect();
        let lost = self.awaits_snapshot.iter().filter(|(_, since)| self.now - **since > timeout).map(|(peer, _)| *peer);
        lost.collect::<Vec<_>>().into_iter().for_each(|peer| self.fail_snapshot(peer));
    }

    fn fail_snapshot(&mut self, peer: u64) {
        self.awaits_snapshot.remove(&peer);
        self.raw.report_snapshot(peer, SnapshotStatus::Failure);
    }

    /// Starts a read round if the group can answer one. raft-rs silently drops reads while there is
    /// no leader, or before the leader's first commit in its term.
    fn send_reads(&mut self) {
        let answerable = self.leader().is_some() && self.raw.raft.commit_to_current_term();
        if answerable && let Some(context) = self.reads.next_round(self.now) {
            self.raw.read_index(context);
        }
    }

    fn on_read_state(&mut self, context: &[u8], index: u64) {
        let Some((reads, requested_at)) = self.reads.answer(context) else { return };
        if self.is_leader() && self.config.lease > Duration::ZERO {
            let until = self.lease.until.max(requested_at + self.config.lease);
            self.lease = Lease { term: self.term(), until, ..self.lease };
        }
        if !reads.is_empty() {
            self.effects.push(Effect::ReadReady { reads, index });
        }
    }

    /// Reports changes of leader, term, role or membership. Runs after every event, so it builds
    /// the member lists only if something changed.
    fn report_group_state(&mut self) {
        let GroupState { leader, term, role, .. } = self.group_state;
        let is_known = (leader, term, role) == (self.leader(), self.term(), Some(self.role()));
        if is_known && self.group_state_members == self.conf_state {
            return;
        }
        self.group_state = self.current_group_state();
        self.group_state_members = self.conf_state.clone();
        self.effects.push(Effect::Changed(self.group_state.clone()));
    }
}

/// Whether an encoded message carries a snapshot. Only such messages can be so large that they must
/// not delay heartbeats.
pub fn is_snapshot(message: &[u8]) -> bool {
    // The type is the first field, and protobuf omits it when it is 0.
    message.starts_with(&[0x08, MessageType::MsgSnapshot as u8])
}

/// Whether an encoded message is a heartbeat, a vote, or the answer to one. A leader that cannot exchange these in time
/// is replaced.
pub fn is_leadership_message(message: &[u8]) -> bool {
    let kinds = [
        MessageType::MsgHeartbeat,
        MessageType::MsgHeartbeatResponse,
        MessageType::MsgRequestVote,
        MessageType::MsgRequestVoteResponse,
        MessageType::MsgRequestPreVote,
        MessageType::MsgRequestPreVoteResponse,
        MessageType::MsgTimeoutNow,
    ];
    kinds.into_iter().any(|kind| message.starts_with(&[0x08, kind as u8]))
}

/// Whether an encoded message carries entries or a new commit index.
pub(crate) fn is_append(message: &[u8]) -> bool {
    message.starts_with(&[0x08, MessageType::MsgAppend as u8])
}

fn raft_config(config: &CoreConfig, applied: u64) -> raft::Config {
    raft::Config {
        id: config.id,
        election_tick: config.election_ticks,
        heartbeat_tick: config.heartbeat_ticks,
        applied,
        max_size_per_msg: MESSAGE_BYTES_MAX,
        max_inflight_msgs: INFLIGHT_MAX,
        check_quorum: true,
        pre_vote: true,
        max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
        max_committed_size_per_ready: APPLY_BYTES_MAX,
        ..raft::Config::default()
    }
}
