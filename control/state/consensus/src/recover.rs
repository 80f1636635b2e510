//! Recovery after the majority of voters is permanently lost: the operator makes one surviving
//! server the only voter.
//!
//! Every entry in that server's log counts as committed. The resulting state becomes a snapshot with this
//! server as the only member, and the log continues after it. So nothing that this server knew is lost,
//! but what only the lost servers knew is. Recovering two servers this way creates two separate clusters.
//!
//! The snapshot's index is far beyond the end of the log. Clients that have seen higher indices
//! from the lost servers ignore anything older; without the gap they would ignore the recovered
//! server until it had caught up with those indices.
//!
//! The index also grows with the time of the recovery. An operator may recover a second time, from another survivor or
//! from the same old copy of a disk, after clients have seen what the first recovery wrote.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use protobuf_raft::Message as _;
use raft::eraftpb::{
    ConfChange, ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType, HardState, Snapshot,
    SnapshotMetadata,
};

use crate::api::{SnapshotSerializer, StartError, StateMachine, StoreError};
use crate::core::Position;
use crate::start::restore_snapshot;
use crate::store::snapshots::SnapshotFiles;
use crate::store::{DiskStore, LogBase, LogStore, SnapshotWrite, StoredState, Write};

/// Gap in the log's indices after a recovery; more than the lost servers can have committed without this one.
const INDEX_GAP: u64 = 1 << 32;
/// How fast a recovery's index grows with the time: faster than a cluster commits on average, but so slowly that
/// indices stay below 2^53, the largest integer that JavaScript clients can represent.
const ENTRIES_PER_SECOND_MAX: u64 = 1 << 14;
/// The time from which that growth counts: the beginning of 2025, in Unix time.
const RECOVERY_EPOCH: Duration = Duration::from_secs(1_735_689_600);

/// The result of a recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// Servers that are no longer members.
    pub removed: Vec<u64>,
    /// The log index from which the server continues.
    pub index: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Replay(#[from] StartError),
    #[error("the log is empty: this server never belonged to a cluster, so there is nothing to recover")]
    Empty,
    #[error("the log is inconsistent ({reason}); choose another surviving server")]
    Inconsistent { reason: &'static str },
}

/// Makes the server with this id the only voter. The server must not be running. `freeze` turns the
/// replayed `machine` into a snapshot as of the index passed to it. `now` is the time since 1970.
pub fn recover<M: StateMachine>(
    data_dir: &Path,
    id: u64,
    now: Duration,
    mut machine: M,
    freeze: impl FnOnce(M, u64) -> SnapshotSerializer,
) -> Result<Recovered, RecoverError> {
    let mut store = DiskStore::open(data_dir, id)?;
    let stored = store.load()?;
    if stored.is_new() {
        return Err(RecoverError::Empty);
    }
    if let Some(reason) = stored.inconsistency() {
        return Err(RecoverError::Inconsistent { reason });
    }

    // Rebuild the newest state that this server can know.
    let snapshots = SnapshotFiles::open(data_dir)?;
    replay(&stored, &snapshots, &mut machine)?;

    // Make that state the snapshot of a new group in a new term. The file comes first, so a crash in between leaves the
    // old log in effect.
    let at = Position { index: recovery_index(stored.last_index(), now), term: stored.hard_state.term + 1 };
    let placeholder = snapshots.write(at, &freeze(machine, at.index))?;
    store.write(single_voter_write(id, at, placeholder))?;
    store.sync()?;
    snapshots.clear_data_lost()?;

    let removed = final_members(&stored).into_iter().filter(|member| *member != id).collect();
    Ok(Recovered { removed, index: at.index })
}

/// An index that no client has seen, neither from the lost servers nor from an earlier recovery.
fn recovery_index(last_index: u64, now: Duration) -> u64 {
    let index_by_time = now.saturating_sub(RECOVERY_EPOCH).as_secs() * ENTRIES_PER_SECOND_MAX;
    last_index.max(index_by_time) + INDEX_GAP
}

/// Applies the snapshot and every command in the log, whether or not the group had committed it.
fn replay(stored: &StoredState, snapshots: &SnapshotFiles, machine: &mut dyn StateMachine) -> Result<(), StartError> {
    if let Some(snapshot) = &stored.snapshot {
        restore_snapshot(snapshots, snapshot.get_metadata().into(), machine)?;
    }
    for entry in entries_after_snapshot(stored) {
        let is_command = entry.entry_type == EntryType::EntryNormal as i32 && !entry.data.is_empty();
        if is_command {
            machine.apply(entry.index, &entry.data);
        }
    }
    Ok(())
}

fn entries_after_snapshot(stored: &StoredState) -> impl Iterator<Item = &Entry> {
    let index = stored.snapshot_index();
    stored.entries.iter().filter(move |entry| entry.index > index)
}

/// A write that makes this server the only member of the group, starting at `at`.
fn single_voter_write(id: u64, at: Position, data: Vec<u8>) -> Write {
    let Position { index, term } = at;
    let conf_state = Some(ConfState { voters: vec![id], ..ConfState::default() });
    let snapshot = Snapshot { data, metadata: Some(SnapshotMetadata { conf_state, index, term }) };
    Write {
        id: 0,
        hard_state: Some(HardState { term, vote: id, commit: index }),
        snapshot: Some(SnapshotWrite { snapshot, base: LogBase { index, term }, replaces_log: true }),
        entries: Vec::new(),
    }
}

/// All voters and learners after every membership change in the log has taken effect.
fn final_members(stored: &StoredState) -> BTreeSet<u64> {
    let conf_state = stored.snapshot.as_ref().map(|snapshot| snapshot.get_metadata().get_conf_state().clone());
    let ConfState { voters, learners, learners_next, .. } = conf_state.unwrap_or_default();
    let mut members: BTreeSet<u64> = voters.into_iter().chain(learners).chain(learners_next).collect();
    for change in entries_after_snapshot(stored).filter_map(membership_changes).flatten() {
        match ConfChangeType::from_i32(change.change_type) {
            Some(ConfChangeType::AddNode | ConfChangeType::AddLearnerNode) => members.insert(change.node_id),
            Some(ConfChangeType::RemoveNode) | None => members.remove(&change.node_id),
        };
    }
    members
}

/// The membership changes of an entry, or `None` if it has none. An empty list completes the
/// previous joint change.
fn membership_changes(entry: &Entry) -> Option<Vec<ConfChangeSingle>> {
    match EntryType::from_i32(entry.entry_type) {
        Some(EntryType::EntryConfChange) => {
            let change = ConfChange::decode(entry.data.as_slice()).ok()?;
            Some(vec![ConfChangeSingle { change_type: change.change_type, node_id: change.node_id }])
        }
        Some(EntryType::EntryConfChangeV2) => {
            ConfChangeV2::decode(entry.data.as_slice()).ok().map(|change| change.changes)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::RestoreError;
    use crate::store::{GENESIS, genesis};
    use std::io::Read;

    /// A state machine that concatenates its commands.
    #[derive(Default)]
    struct Text(Vec<u8>);

    impl StateMachine for Text {
        fn apply(&mut self, _index: u64, data: &[u8]) -> Vec<u8> {
            self.0.extend(data);
            Vec::new()
        }

        fn snapshot(&self) -> SnapshotSerializer {
            let text = self.0.clone();
            Box::new(move |to| to.write_all(&text))
        }

        fn restore(&mut self, _index: u64, snapshot: &mut dyn Read) -> Result<(), RestoreError> {
            self.0.clear();
            snapshot.read_to_end(&mut self.0).map(drop).map_err(|error| RestoreError { reason: error.to_string() })
        }
    }

    fn recover_text(directory: &Path) -> Result<Recovered, RecoverError> {
        recover(directory, 2, RECOVERY_EPOCH, Text::default(), |text, _| text.snapshot())
    }

    /// Creates the disk of server 2, in a group with servers 1 and 3, with further log `entries`.
    fn bootstrap_disk(directory: &Path, entries: Vec<Entry>) {
        let mut store = DiskStore::open(directory, 2).unwrap();
        let serializer = Text(b"state".to_vec()).snapshot();
        let data = SnapshotFiles::open(directory).unwrap().write(GENESIS, &serializer).unwrap();
        store.write(genesis(&[1, 2, 3], data)).unwrap();
        store.write(Write { id: 1, entries, ..Write::default() }).unwrap();
        store.sync().unwrap();
    }

    fn membership_entry(index: u64, changes: &[(ConfChangeType, u64)]) -> Entry {
        let single = |(change_type, node_id): &(ConfChangeType, u64)| ConfChangeSingle {
            change_type: *change_type as i32,
            node_id: *node_id,
        };
        let data = ConfChangeV2 { changes: changes.iter().map(single).collect(), ..ConfChangeV2::default() };
        let entry_type = EntryType::EntryConfChangeV2 as i32;
        Entry { entry_type, index, term: 1, data: data.encode_to_vec(), ..Entry::default() }
    }

    #[test]
    fn one_of_three_is_the_only_voter_afterwards_and_keeps_what_it_knew() {
        let dir = tempfile::tempdir().unwrap();
        let learner = membership_entry(2, &[(ConfChangeType::AddLearnerNode, 4)]);
        let command = Entry { index: 3, term: 1, data: b", and more".to_vec(), ..Entry::default() };
        bootstrap_disk(dir.path(), vec![learner, command]);
        let recovered = recover_text(dir.path()).unwrap();
        assert_eq!(recovered, Recovered { removed: vec![1, 3, 4], index: INDEX_GAP + 3 });
        let stored = DiskStore::open(dir.path(), 2).unwrap().load().unwrap();
        assert_eq!((stored.inconsistency(), final_members(&stored)), (None, BTreeSet::from([2])));
        let mut text = Text::default();
        replay(&stored, &SnapshotFiles::open(dir.path()).unwrap(), &mut text).unwrap();
        assert_eq!(text.0, b"state, and more");
    }

    /// A joint change of two servers was committed, but not the entry that completes it.
    #[test]
    fn a_change_that_was_under_way_is_ended() {
        let dir = tempfile::tempdir().unwrap();
        bootstrap_disk(
            dir.path(),
            vec![membership_entry(2, &[(ConfChangeType::RemoveNode, 3), (ConfChangeType::AddNode, 4)])],
        );
        assert_eq!(recover_text(dir.path()).unwrap().removed, [1, 4]);
        let stored = DiskStore::open(dir.path(), 2).unwrap().load().unwrap();
        let config = crate::CoreConfig {
            id: 2,
            seed: 1,
            election_ticks: 10,
            heartbeat_ticks: 2,
            snapshot_every: 100,
            trailing: 100,
            log_bytes_max: 1 << 20,
            lease: Duration::ZERO,
            snapshot_bytes: <[u8]>::len,
        };
        let mut core = crate::Core::new(config, stored).unwrap();
        for _ in 0..100 {
            core.tick();
            for effect in core.take_effects() {
                if let crate::Effect::Persist(write) = effect {
                    core.persisted(write.id);
                }
            }
        }
        assert!(core.is_leader());
        assert_eq!(core.current_group_state().voters, [2]);
    }

    /// An old copy of the disk is recovered twice, and written to in between.
    #[test]
    fn a_second_recovery_starts_beyond_the_indices_of_the_first() {
        let [first, second] = [0, 3600].map(|later| {
            let dir = tempfile::tempdir().unwrap();
            bootstrap_disk(dir.path(), Vec::new());
            let now = RECOVERY_EPOCH + Duration::from_secs(later);
            recover(dir.path(), 2, now, Text::default(), |text, _| text.snapshot()).unwrap().index
        });
        assert!(second > first + 1000 * 3600, "{first} {second}");
        assert_eq!(
            recovery_index(first + (1 << 40), RECOVERY_EPOCH),
            first + (1 << 40) + INDEX_GAP,
            "however much was written"
        );
    }

    #[test]
    fn an_empty_log_cannot_be_recovered() {
        let dir = tempfile::tempdir().unwrap();
        assert!(matches!(recover_text(dir.path()), Err(RecoverError::Empty)));
    }
}
