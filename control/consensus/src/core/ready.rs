//! Processes raft-rs's `Ready`, in an order that sends a vote or an acknowledgement only once it is on disk.

use protobuf_raft::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeV2, Entry, EntryType, Message, Snapshot};

use super::membership::raft_v2;
use super::{Applied, Core, Effect, Payload, Position};
use crate::store::{SnapshotWrite, Write};

/// A write that is not acknowledged yet, and what waits for it.
pub(super) struct PendingWrite {
    pub(super) id: u64,
    pub(super) since: u64,
    term: u64,
    /// The raft-rs `Ready` to acknowledge once this write is on disk.
    ready: Option<u64>,
    /// Index of the leader's snapshot that this write installs.
    installed: Option<u64>,
    /// Messages that may be sent only once this write is on disk.
    held: Vec<Message>,
}

impl Core {
    /// Whether raft-rs has anything to carry out. A server whose disk hangs sends nothing: a leader so that the others
    /// elect a new one, a follower because its answers would wait for the disk and pile up for as long as it hangs.
    pub(super) fn has_ready(&mut self) -> bool {
        if self.is_stalled() {
            self.raw.raft.msgs.clear();
        }
        self.raw.has_ready()
    }

    pub(super) fn handle_ready(&mut self) {
        let mut ready = self.raw.ready();
        let number = ready.number();
        if let Some(hard_state) = ready.hs() {
            self.hard_state = *hard_state;
        }
        let at_once = ready.take_messages();
        for state in ready.take_read_states() {
            self.on_read_state(&state.request_ctx, state.index);
        }
        let installed = (!ready.snapshot().is_empty()).then(|| ready.snapshot().clone());
        let entries = ready.take_entries();
        let held = self.send_unless_vote_pending(at_once, ready.take_persisted_messages());
        let committed = ready.take_committed_entries();
        // A new commit index alone does not need an fsync: every later write includes it.
        let must_sync = ready.must_sync();
        let snapshot = installed.map(|snapshot| self.install(snapshot));
        self.raw.mut_store().append(&entries);
        self.raw.advance_append_async(ready);
        if must_sync {
            self.persist(snapshot, entries, Some(number), held);
        } else {
            self.attach_to_last_write(number, held);
        }
        self.apply(committed);
    }

    /// Sends `at_once` if this server's vote for the term is on disk, and returns the messages that
    /// have to wait for the disk.
    ///
    /// raft-rs lets a leader send at once, because its vote must be on disk if others answered it.
    /// A single voter asks nobody, though: after a crash it could lead the same term again and send
    /// learners different entries for it.
    fn send_unless_vote_pending(&mut self, at_once: Vec<Message>, held: Vec<Message>) -> Vec<Message> {
        if self.term_on_disk < self.term() {
            return [at_once, held].concat();
        }
        at_once.into_iter().for_each(|message| self.send(message));
        held
    }

    fn install(&mut self, snapshot: Snapshot) -> SnapshotWrite {
        let metadata = snapshot.get_metadata().clone();
        self.snapshot_wanted = None;
        self.conf_state = metadata.get_conf_state().clone();
        self.applied = Position::from(&metadata);
        self.effects.push(Effect::Restore { at: self.applied, data: snapshot.data.clone() });
        self.raw.mut_store().install(snapshot.clone());
        SnapshotWrite { snapshot, base: self.raw.store().base(), replaces_log: true }
    }

    pub(super) fn persist(
        &mut self,
        snapshot: Option<SnapshotWrite>,
        entries: Vec<Entry>,
        ready: Option<u64>,
        held: Vec<Message>,
    ) {
        self.last_write += 1;
        let id = self.last_write;
        let installed = snapshot.as_ref().filter(|s| s.replaces_log).map(|s| s.snapshot.get_metadata().index);
        let term = self.hard_state.term;
        self.writes.push_back(PendingWrite { id, since: self.now, term, ready, installed, held });
        let hard_state = Some(self.hard_state);
        self.effects.push(Effect::Persist(Write { id, hard_state, snapshot, entries }));
    }

    /// Handles a `Ready` with nothing to write. Its messages may depend on writes in progress, so
    /// they wait for the newest of those.
    fn attach_to_last_write(&mut self, number: u64, held: Vec<Message>) {
        match self.writes.back_mut() {
            Some(write) => {
                write.ready = Some(number);
                write.held.extend(held);
            }
            None => {
                self.raw.on_persist_ready(number);
                held.into_iter().for_each(|message| self.send(message));
            }
        }
    }

    pub(super) fn on_durable(&mut self, write: PendingWrite) {
        self.term_on_disk = write.term;
        if let Some(number) = write.ready {
            self.raw.on_persist_ready(number);
        }
        if let Some(index) = write.installed {
            self.raw.advance_apply_to(index);
        }
        write.held.into_iter().for_each(|message| self.send(message));
    }

    pub(super) fn send_now(&mut self, message: &Message) {
        self.effects.push(Effect::Send { to: message.to, message: message.encode_to_vec() });
    }

    fn apply(&mut self, committed: Vec<Entry>) {
        let Some(last) = committed.last().map(|entry| Position { index: entry.index, term: entry.term }) else {
            return;
        };
        let applied = committed.into_iter().map(|entry| self.decode_entry(entry)).collect();
        self.effects.push(Effect::Apply(applied));
        self.applied = last;
        self.raw.advance_apply_to(last.index);
    }

    fn decode_entry(&mut self, entry: Entry) -> Applied {
        let payload = match EntryType::from_i32(entry.entry_type) {
            Some(EntryType::EntryNormal) if entry.data.is_empty() => Payload::Noop,
            Some(EntryType::EntryNormal) => Payload::Command(entry.data),
            Some(EntryType::EntryConfChange) => {
                self.change_membership(entry.index, ConfChange::decode(entry.data.as_slice()).ok().map(raft_v2))
            }
            Some(EntryType::EntryConfChangeV2) => {
                self.change_membership(entry.index, ConfChangeV2::decode(entry.data.as_slice()).ok())
            }
            None => self.halt(format!("log entry {} has an unknown type; upgrade this server", entry.index)),
        };
        Applied { index: entry.index, term: entry.term, payload }
    }

    pub(super) fn halt(&mut self, reason: String) -> Payload {
        self.effects.push(Effect::Halt { reason });
        Payload::Noop
    }
}
