//! Turns raft-rs's output into effects, in an order that sends a vote or an acknowledgement only once it is on disk.
//!
//! raft-rs collects its output in a `Ready`: messages to send, entries to write, and committed entries to apply. Writes
//! are asynchronous here, so several `Ready`s may wait for the disk at once.

use protobuf_raft::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeV2, Entry, EntryType, Message, Snapshot};

use super::membership::to_conf_change_v2;
use super::{CommittedEntry, Core, Effect, Payload, Position};
use crate::store::{SnapshotWrite, Write};

/// A write that the caller has not reported as persisted yet.
pub(super) struct PendingWrite {
    pub(super) id: u64,
    /// The tick at which the write was requested.
    pub(super) started_at: u64,
    /// The term that the write records.
    term: u64,
    /// The index of the leader's snapshot, if the write installs one.
    installed_snapshot: Option<u64>,
    after: AfterWrite,
}

/// What has to wait until a write is on disk.
#[derive(Default)]
pub(super) struct AfterWrite {
    /// The number of the `Ready` to acknowledge to raft-rs, which covers all earlier ones.
    ready_number: Option<u64>,
    messages: Vec<Message>,
}

impl Core {
    /// Whether raft-rs has any output.
    pub(super) fn has_ready(&mut self) -> bool {
        // A server whose disk hangs sends nothing. A leader goes silent so that the others elect a new one. A
        // follower's responses would wait for the disk, and pile up for as long as it hangs.
        if self.is_stalled() {
            self.raw.raft.msgs.clear();
        }
        self.raw.has_ready()
    }

    pub(super) fn handle_ready(&mut self) {
        let mut ready = self.raw.ready();
        if let Some(hard_state) = ready.hs() {
            self.hard_state = *hard_state;
        }

        // Answer reads and send what does not depend on the disk.
        for read_state in ready.take_read_states() {
            self.on_read_index(&read_state.request_ctx, read_state.index);
        }
        let messages = self.send_or_defer(ready.take_messages(), ready.take_persisted_messages());
        let after_write = AfterWrite { ready_number: Some(ready.number()), messages };

        // Update the in-memory log, from which raft-rs reads before the write has ended.
        let snapshot = (!ready.snapshot().is_empty()).then(|| self.install_snapshot(ready.snapshot().clone()));
        let entries = ready.take_entries();
        self.raw.mut_store().append(&entries);
        let committed = ready.take_committed_entries();
        let must_sync = ready.must_sync();
        self.raw.advance_append_async(ready);

        // Request the write. A new commit index alone needs none, because every later write includes it.
        if must_sync {
            self.persist(snapshot, entries, after_write);
        } else {
            self.defer_until_writes_end(after_write);
        }

        self.apply(committed);
    }

    /// Sends the messages that raft-rs allows to be sent at once, and returns those that have to wait for the disk.
    fn send_or_defer(&mut self, immediate: Vec<Message>, deferred: Vec<Message>) -> Vec<Message> {
        // raft-rs lets a leader send at once, because its vote must be on disk if others have answered it. A single
        // voter asks nobody, though. After a crash it could lead the same term again, and send learners different
        // entries for it. So everything waits until the term is on disk.
        if self.term_on_disk < self.term() {
            return [immediate, deferred].concat();
        }
        for message in immediate {
            self.send(message);
        }
        deferred
    }

    /// Replaces the log and the state machine's contents by the leader's snapshot. Returns what to write for that.
    fn install_snapshot(&mut self, snapshot: Snapshot) -> SnapshotWrite {
        let metadata = snapshot.get_metadata();
        self.snapshot_in_progress = None;
        self.conf_state = metadata.get_conf_state().clone();
        self.applied = Position::from(metadata);
        self.effects.push(Effect::Restore { at: self.applied, data: snapshot.data.clone() });
        self.raw.mut_store().install(snapshot.clone());
        SnapshotWrite { snapshot, base: self.raw.store().base(), replaces_log: true }
    }

    /// Asks the caller to write the snapshot, the entries and the current hard state.
    pub(super) fn persist(&mut self, snapshot: Option<SnapshotWrite>, entries: Vec<Entry>, after: AfterWrite) {
        self.last_write_id += 1;
        let id = self.last_write_id;
        let installed_snapshot = match &snapshot {
            Some(write) if write.replaces_log => Some(write.snapshot.get_metadata().index),
            _ => None,
        };
        let term = self.hard_state.term;
        self.pending_writes.push_back(PendingWrite { id, started_at: self.now, term, installed_snapshot, after });
        self.effects.push(Effect::Persist(Write { id, hard_state: Some(self.hard_state), snapshot, entries }));
    }

    /// Handles a `Ready` with nothing to write. Its messages may depend on writes in progress, so they wait for the
    /// newest of those.
    fn defer_until_writes_end(&mut self, after: AfterWrite) {
        if let Some(newest) = self.pending_writes.back_mut() {
            newest.after.ready_number = after.ready_number;
            newest.after.messages.extend(after.messages);
            return;
        }
        if let Some(number) = after.ready_number {
            self.raw.on_persist_ready(number);
        }
        for message in after.messages {
            self.send(message);
        }
    }

    pub(super) fn on_write_persisted(&mut self, write: PendingWrite) {
        self.term_on_disk = write.term;
        if let Some(number) = write.after.ready_number {
            self.raw.on_persist_ready(number);
        }
        if let Some(index) = write.installed_snapshot {
            self.raw.advance_apply_to(index);
        }
        for message in write.after.messages {
            self.send(message);
        }
    }

    /// Sends a message without ever holding it back.
    pub(super) fn send_now(&mut self, message: &Message) {
        self.effects.push(Effect::Send { to: message.to, message: message.encode_to_vec() });
    }

    /// Hands committed entries to the state machine. Membership changes among them take effect right here.
    fn apply(&mut self, committed: Vec<Entry>) {
        let Some(last_entry) = committed.last() else { return };
        let last = Position { index: last_entry.index, term: last_entry.term };
        let entries = committed.into_iter().map(|entry| self.process_committed(entry)).collect();
        self.effects.push(Effect::Apply(entries));
        self.applied = last;
        self.raw.advance_apply_to(last.index);
    }

    fn process_committed(&mut self, entry: Entry) -> CommittedEntry {
        let payload = match EntryType::from_i32(entry.entry_type) {
            Some(EntryType::EntryNormal) if entry.data.is_empty() => Payload::Noop,
            Some(EntryType::EntryNormal) => Payload::Command(entry.data),
            Some(EntryType::EntryConfChange) => match ConfChange::decode(entry.data.as_slice()) {
                Ok(change) => self.apply_membership_change(to_conf_change_v2(change)),
                Err(_) => self.halt_on_invalid_change(entry.index),
            },
            Some(EntryType::EntryConfChangeV2) => match ConfChangeV2::decode(entry.data.as_slice()) {
                Ok(change) => self.apply_membership_change(change),
                Err(_) => self.halt_on_invalid_change(entry.index),
            },
            None => self.halt(format!("log entry {} has an unknown type; upgrade this server", entry.index)),
        };
        CommittedEntry { index: entry.index, term: entry.term, payload }
    }

    fn halt_on_invalid_change(&mut self, index: u64) -> Payload {
        self.halt(format!("failed to decode the membership change at log entry {index}"))
    }

    /// Stops the server. The returned payload is never applied, because this effect comes before that of its entry.
    fn halt(&mut self, reason: String) -> Payload {
        self.effects.push(Effect::Halt { reason });
        Payload::Noop
    }
}
