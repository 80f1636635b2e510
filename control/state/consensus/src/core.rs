//! The Raft logic of one server, without clock, disk, network or threads.
//!
//! Each input changes the core, and [`Core::take_effects`] then returns, in order, what the caller has to do. The
//! caller carries the effects out and reports the completion of slow ones: writes that reached the disk
//! ([`Core::persisted`]) and snapshots ([`Core::snapshot_taken`]).
//!
//! The algorithm itself is raft-rs's `RawNode`. The modules here add what a production server needs around it:
//!
//! | module | owns |
//! |---|---|
//! | `ready` | turning raft-rs's output into effects; a vote or acknowledgement is sent only once it is on disk |
//! | `log` | the in-memory log that raft-rs reads |
//! | `inbound`, `message_type` | validating and classifying peers' messages |
//! | `elections` | election timeouts and leadership transfers |
//! | `membership` | adding, promoting and removing servers |
//! | `reads`, `read_queue` | consistent reads and the leader's lease |
//! | `snapshots` | when to take a snapshot, and when to send one again |
//! | `hold_back` | delaying messages that no caller waits for |
//! | `disk_space` | what the group does when disks fill up |

mod disk_space;
mod elections;
mod hold_back;
mod inbound;
mod log;
mod membership;
mod message_type;
mod read_queue;
mod reads;
mod ready;
mod snapshots;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use protobuf_raft::Message as _;
use raft::eraftpb::{ConfState, Entry, HardState, Message, MessageType, SnapshotMetadata};
use raft::{RawNode, StateRole, Storage};

use crate::api::{ProposeError, Role};
use crate::store::{StoredState, Write};
use disk_space::DiskSpace;
pub(crate) use elections::mix;
use hold_back::HoldBack;
pub use inbound::StepError;
use log::Log;
use membership::{learners, voters};
pub(crate) use message_type::is_append;
pub use message_type::{is_leadership_message, is_snapshot};
use read_queue::ReadQueue;
use reads::Lease;
use ready::PendingWrite;

/// Maximum size of the entries in one message; further entries go into another message.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;
/// Maximum size of uncommitted proposals; further ones are rejected with `Overloaded`.
const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;
/// Maximum size of the committed entries applied in one step.
const APPLY_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of unacknowledged messages to one follower. Each holds [`MESSAGE_BYTES_MAX`] or one larger command,
/// so with the default limit on requests, a follower whose disk hangs keeps at most 64 MiB in memory. A follower that
/// is merely slow gets fuller messages instead of more.
const INFLIGHT_MAX: usize = 32;

/// Configuration of a [`Core`]. Fields without a comment are those of [`crate::Config`].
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
    /// Returns the size of a snapshot, given its `data`. In production the data is a placeholder for a file; in tests
    /// it is the snapshot itself.
    pub snapshot_bytes: fn(&[u8]) -> usize,
}

/// What the caller has to do, in the order given.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Write to disk, then call [`Core::persisted`]. Writes must be done in order.
    Persist(Write),
    /// Send an encoded message to a peer. It may be lost.
    Send { to: u64, message: Vec<u8> },
    /// Apply these entries to the state machine.
    Apply(Vec<CommittedEntry>),
    /// Replace the state machine's contents by this snapshot.
    Restore { at: Position, data: Vec<u8> },
    /// Capture the state machine as it is now, after entry `at`, then call [`Core::snapshot_taken`].
    TakeSnapshot { at: Position },
    /// These reads may be answered once the state machine has applied `index`.
    ReadReady { reads: Vec<u64>, index: u64 },
    /// No leader has confirmed these reads in time.
    ReadFailed { reads: Vec<u64> },
    /// The leader, the term, this server's role or the membership has changed.
    Changed(GroupState),
    /// Stop the server: committed entries cannot be decoded, and continuing would diverge from the group.
    Halt { reason: String },
    /// Stop the server for good: its disk lost what it had acknowledged, so another start must not vote.
    DataLost { reason: String },
}

/// An entry that is committed and ready to be applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedEntry {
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
    /// `None` only in the default value, which precedes the first report.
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

/// One server's part of the Raft protocol. All times are in ticks, unless they are a `Duration`.
pub struct Core {
    config: CoreConfig,
    raw: RawNode<Log>,
    /// Ticks since the start.
    now: u64,
    /// Term, vote and commit index, as the next write will record them.
    hard_state: HardState,
    /// The membership after the last applied entry.
    conf_state: ConfState,
    /// The last entry that was handed to the state machine.
    applied: Position,
    /// What the next call of [`Core::take_effects`] returns.
    effects: Vec<Effect>,

    /// Writes that the caller has not reported as persisted yet, oldest first.
    pending_writes: VecDeque<PendingWrite>,
    last_write_id: u64,
    /// The newest term for which this server's vote is on disk.
    term_on_disk: u64,

    /// The snapshot that the caller is taking.
    snapshot_in_progress: Option<SnapshotMetadata>,
    /// Members to which a snapshot is on its way, each with the tick since when.
    snapshots_in_flight: BTreeMap<u64, u64>,

    reads: ReadQueue,
    lease: Lease,

    /// The tick at which each member was last heard from.
    last_contact: BTreeMap<u64, u64>,
    /// The leader's request to take over (`MsgTimeoutNow`), while it waits for pending writes to end.
    deferred_timeout_now: Option<Message>,
    /// Counts changes of role and term, so that each leads to a new random election timeout.
    role_changes: u64,
    /// Number of times this server has run for election since it last knew a leader.
    candidacies: usize,
    /// The term in which the connection from that term's leader broke; 0 once the leader is heard from again.
    leader_disconnected_in_term: u64,

    /// What the last [`Effect::Changed`] reported, and the membership that it was computed from.
    reported_group: GroupState,
    reported_conf_state: ConfState,

    hold_back: HoldBack,
    disk_space: DiskSpace,
}

impl Core {
    /// Starts from the stored state. The caller must have restored `stored.snapshot` into the state machine already.
    pub fn new(config: CoreConfig, stored: StoredState) -> Result<Core, CoreError> {
        if let Some(reason) = stored.inconsistency() {
            return Err(CoreError { reason: reason.to_owned() });
        }
        let hard_state = stored.hard_state;
        let log = Log::new(stored, config.snapshot_bytes);
        // The state machine is at the snapshot. raft-rs hands out the committed entries after it again.
        let applied_index = log.snapshot_index();
        let applied = Position { index: applied_index, term: log.term(applied_index).unwrap_or_default() };
        let conf_state = log.conf_state();
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&raft_config(&config, applied.index), log, &logger)
            .map_err(|error| CoreError { reason: error.to_string() })?;
        let reads = ReadQueue::new(mix(config.seed ^ config.id), config.election_ticks as u64);
        let mut core = Core {
            config,
            raw,
            now: 0,
            hard_state,
            conf_state,
            applied,
            effects: Vec::new(),
            pending_writes: VecDeque::new(),
            last_write_id: 0,
            term_on_disk: hard_state.term,
            snapshot_in_progress: None,
            snapshots_in_flight: BTreeMap::new(),
            reads,
            lease: Lease::default(),
            last_contact: BTreeMap::new(),
            deferred_timeout_now: None,
            role_changes: 0,
            candidacies: 0,
            leader_disconnected_in_term: 0,
            reported_group: GroupState::default(),
            reported_conf_state: ConfState::default(),
            hold_back: HoldBack::default(),
            disk_space: DiskSpace::default(),
        };
        core.draw_election_timeout();
        core.campaign_if_single_voter();
        Ok(core)
    }

    /// Advances the logical clock by one tick.
    pub fn tick(&mut self) {
        self.now += 1;
        self.release();

        // Send heartbeats, or advance the election timer. A server that cannot write its own vote must not run for
        // election, so that timer stands still while a write is in progress.
        if self.is_leader() {
            self.raw.tick();
        } else if !self.is_writing() {
            self.tick_election_timer();
        }

        // A leader that cannot write makes way for one that can.
        self.transfer_if_disk_hangs();
        self.transfer_if_disk_is_full();

        // Give up on what has taken too long.
        self.expire_snapshots_in_flight();
        self.expire_reads();

        self.update_election_timer();
    }

    /// Processes a message received from `sender`. A message that is malformed, claims another sender or is not for
    /// this server is rejected without any effect.
    pub fn step(&mut self, sender: u64, bytes: &[u8]) -> Result<(), StepError> {
        // Validate the message, because raft-rs trusts whatever it is given.
        let message = Message::decode(bytes).map_err(|_| StepError::Malformed)?;
        if message.from != sender {
            return Err(StepError::WrongSender { from: message.from });
        }
        // The transport and the driver recognize a snapshot by its first bytes. One that is encoded differently would
        // get here without its file.
        if is_snapshot(bytes) != (message.msg_type() == MessageType::MsgSnapshot) {
            return Err(StepError::Malformed);
        }
        inbound::validate(&message, self.config.id, self.term())?;

        if let Some(reason) = self.detect_lost_entries(&message) {
            self.effects.push(Effect::DataLost { reason });
            return Ok(());
        }
        if self.is_member(sender) {
            self.last_contact.insert(sender, self.now);
        }

        // Keep from raft-rs what this server cannot safely act on yet.
        match message.msg_type() {
            // A candidate must be able to rely on its whole log, so it campaigns only once its writes have ended.
            MessageType::MsgTimeoutNow if self.is_writing() => {
                self.deferred_timeout_now = Some(message);
                return Ok(());
            }
            // Just before its restart, this server may have promised a lease to the leader, which it no longer
            // remembers. So it ignores requests for votes during its first election timeout.
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote if self.now < self.election_timeout() => {
                return Ok(());
            }
            _ => {}
        }

        self.record_disk_report(&message);
        self.step_raw(message);
        if self.leader() == Some(sender) {
            self.leader_disconnected_in_term = 0;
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
        // A leader whose disk hangs transfers leadership, but a single voter has nobody to transfer it to.
        if self.is_stalled() {
            return Err(ProposeError::Stalled);
        }

        let first_index = self.last_index() + 1;
        let entries = commands.into_iter().map(|data| Entry { data, ..Entry::default() }).collect();
        let mut message = Message { from: self.config.id, entries, ..Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        // raft-rs gives the same error during a leadership transfer and when too much is uncommitted.
        let is_transferring = self.is_transferring_leadership();
        match self.raw.raft.step(message) {
            Ok(()) => Ok(Position { index: first_index, term: self.term() }),
            Err(_) if is_transferring => Err(ProposeError::NotLeader { leader: None }),
            Err(_) => Err(ProposeError::Overloaded),
        }
    }

    /// Transfers leadership to a voter that has caught up. Does nothing if this server is not the leader.
    pub fn transfer_leader(&mut self, to: u64) {
        if self.is_leader() && to != self.config.id {
            self.lease.revoke(self.term());
            self.raw.transfer_leader(to);
            self.update_election_timer();
        }
    }

    /// Reports that the transport could not deliver a message to `peer`.
    pub fn report_unreachable(&mut self, peer: u64) {
        self.raw.report_unreachable(peer);
        self.abandon_snapshot_transfer(peer);
    }

    /// Reports that the connection on which `peer` sent its messages broke, as happens when a
    /// process ends. If `peer` is the leader, the next election starts earlier.
    pub fn report_disconnected(&mut self, peer: u64) {
        if self.leader() == Some(peer) {
            self.leader_disconnected_in_term = self.term();
        }
    }

    /// Reports that all writes up to and including `id` are on disk.
    pub fn persisted(&mut self, id: u64) {
        while let Some(write) = self.pending_writes.pop_front_if(|write| write.id <= id) {
            self.on_write_persisted(write);
        }
        if !self.is_writing()
            && let Some(timeout_now) = self.deferred_timeout_now.take()
        {
            let _ = self.raw.step(timeout_now);
        }
        self.update_election_timer();
    }

    /// Returns the effects that the caller has to carry out now.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        self.start_read_round();
        while self.has_ready() {
            self.handle_ready();
        }
        self.request_snapshot_if_due();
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

    /// The index, term and data of each entry in the in-memory log, whether on disk or not. The simulator compares
    /// them between servers.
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
        self.oldest_write_age() > 2 * self.election_timeout()
    }

    /// Whether a write is in progress.
    pub(crate) fn is_writing(&self) -> bool {
        !self.pending_writes.is_empty()
    }

    /// Passes a valid message to raft-rs.
    fn step_raw(&mut self, message: Message) {
        let kind = message.msg_type();
        let sender = message.from;
        let has_entries = !message.entries.is_empty();
        let commit_before = self.commit();
        // An error only means that the sender is no longer a member; the message itself is valid.
        let _ = self.raw.step(message);
        match kind {
            // An append that only announces a new commit index needs no response, so remove the one that raft-rs has
            // queued. If the leader lacks an earlier response, it asks again after the next heartbeat, with an
            // unchanged commit index.
            MessageType::MsgAppend if !has_entries && self.commit() > commit_before => {
                self.raw.raft.msgs.pop_if(|response| response.msg_type() == MessageType::MsgAppendResponse);
            }
            MessageType::MsgAppendResponse => self.rank_followers(),
            // A follower asks for a read index because one of its clients waits for the log.
            MessageType::MsgReadIndex => self.report_waiting(sender),
            _ => {}
        }
    }

    /// For how many ticks the oldest pending write has been in progress; 0 if there is none.
    fn oldest_write_age(&self) -> u64 {
        self.pending_writes.front().map_or(0, |write| self.now - write.started_at)
    }

    /// The shortest election timeout in ticks, which other time limits are multiples of.
    fn election_timeout(&self) -> u64 {
        self.config.election_ticks as u64
    }

    fn is_member(&self, id: u64) -> bool {
        self.raw.raft.prs().get(id).is_some()
    }

    /// The last entry that a member is known to hold; 0 if none is known.
    fn matched_index(&self, id: u64) -> u64 {
        self.raw.raft.prs().get(id).map_or(0, |progress| progress.matched)
    }

    fn is_transferring_leadership(&self) -> bool {
        self.raw.raft.lead_transferee.is_some()
    }

    fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    /// Returns a message for the operator if this server's disk has lost entries that were synced.
    ///
    /// The commit index in a leader's heartbeat never exceeds what this server has acknowledged, and it acknowledges
    /// entries only once they are on disk. So its log must reach at least that far.
    fn detect_lost_entries(&self, message: &Message) -> Option<String> {
        let is_current_heartbeat = message.msg_type() == MessageType::MsgHeartbeat && message.term >= self.term();
        let last = self.last_index();
        let acknowledged = message.commit;
        if !is_current_heartbeat || acknowledged <= last {
            return None;
        }
        Some(format!(
            "this server's log ends at {last}, although it had acknowledged {acknowledged}: its disk lost \
             synced writes. Remove it from the cluster (`meshctl operator raft remove-peer`), empty its data \
             directory and join again"
        ))
    }

    /// Reports a change of leader, term, role or membership. This runs after every event, so it builds the lists of
    /// members only if something has changed.
    fn report_group_state(&mut self) {
        let is_unchanged = self.reported_group.leader == self.leader()
            && self.reported_group.term == self.term()
            && self.reported_group.role == Some(self.role())
            && self.reported_conf_state == self.conf_state;
        if is_unchanged {
            return;
        }
        self.reported_group = self.current_group_state();
        self.reported_conf_state = self.conf_state.clone();
        self.effects.push(Effect::Changed(self.reported_group.clone()));
    }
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
