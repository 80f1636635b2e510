//! Conformance tests for stores. Each runs on the memory store, and on the disk store with simulated and real files.

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};

use super::simulated_disk::Machine;
use crate::store::{DiskStore, LogBase, LogStore, MemoryStore, SnapshotWrite, StoredState, Write, genesis};

/// Storage on which one process after another opens a store.
trait Storage {
    /// Opens the store, runs `process` on it, and ends the process as abruptly as this storage allows.
    fn run(&self, process: &mut dyn FnMut(&mut dyn LogStore));
}

impl Storage for MemoryStore {
    fn run(&self, process: &mut dyn FnMut(&mut dyn LogStore)) {
        process(&mut self.clone());
        self.crash(0);
    }
}

/// The disk store on simulated files. The power fails before the store is closed, and every unsynced sector is lost.
struct SimulatedFiles(tempfile::TempDir);

impl Storage for SimulatedFiles {
    fn run(&self, process: &mut dyn FnMut(&mut dyn LogStore)) {
        let machine = Machine::boot(self.0.path());
        let mut store = machine.open_store(1, |_, _, _| true);
        process(&mut store);
        machine.fail_power_after(0);
        drop(store);
        machine.save_survivors(|| false);
    }
}

/// The disk store on real files. Those cannot lose power, so this covers a clean shutdown and proves nothing about
/// syncing.
struct RealFiles(tempfile::TempDir);

impl Storage for RealFiles {
    fn run(&self, process: &mut dyn FnMut(&mut dyn LogStore)) {
        process(&mut DiskStore::open(self.0.path(), 1).unwrap());
    }
}

fn on_each_storage(test: impl Fn(&dyn Storage)) {
    test(&MemoryStore::default());
    test(&SimulatedFiles(tempfile::tempdir().unwrap()));
    test(&RealFiles(tempfile::tempdir().unwrap()));
}

/// What the next process finds.
fn load(disk: &dyn Storage) -> StoredState {
    let mut stored = None;
    disk.run(&mut |store| stored = Some(store.load().unwrap()));
    stored.unwrap()
}

/// Writes and syncs in one process, and returns what the next one finds.
fn after(disk: &dyn Storage, writes: Vec<Write>) -> StoredState {
    disk.run(&mut |store| {
        for write in &writes {
            store.write(write.clone()).unwrap();
        }
        store.sync().unwrap();
    });
    load(disk)
}

fn entries(range: std::ops::RangeInclusive<u64>, term: u64) -> Write {
    let entry = |index| Entry { index, term, data: format!("{index}@{term}").into_bytes(), ..Entry::default() };
    let hard_state = Some(HardState { term, vote: 1, commit: 1 });
    Write { entries: range.map(entry).collect(), hard_state, ..Write::default() }
}

fn snapshot(index: u64, base: u64, replaces_log: bool) -> Write {
    let conf_state = Some(ConfState { voters: vec![1, 2], learners: vec![3], ..ConfState::default() });
    let metadata = Some(SnapshotMetadata { conf_state, index, term: 1 });
    let snapshot = Snapshot { data: format!("state at {index}").into_bytes(), metadata };
    let taken = SnapshotWrite { snapshot, base: LogBase { index: base, term: 1 }, replaces_log };
    let hard_state = Some(HardState { term: 1, vote: 1, commit: index });
    Write { snapshot: Some(taken), hard_state, ..Write::default() }
}

fn indices(stored: &StoredState) -> Vec<u64> {
    stored.entries.iter().map(|entry| entry.index).collect()
}

#[test]
fn a_new_store_holds_nothing() {
    on_each_storage(|disk| assert!(load(disk).is_new()));
}

#[test]
fn synced_writes_survive_a_crash() {
    on_each_storage(|disk| {
        let stored = after(disk, vec![genesis(&[1, 2, 3], b"empty".to_vec()), entries(2..=4, 1)]);
        assert_eq!(indices(&stored), [2, 3, 4]);
        assert_eq!(stored.entries[2].data, b"4@1");
        assert_eq!(stored.hard_state, HardState { term: 1, vote: 1, commit: 1 });
        let snapshot = stored.snapshot.unwrap();
        assert_eq!(snapshot.data, b"empty");
        assert_eq!(snapshot.get_metadata().get_conf_state().voters, [1, 2, 3]);
    });
}

#[test]
fn unsynced_writes_do_not_survive_a_crash() {
    on_each_storage(|disk| {
        after(disk, vec![genesis(&[1], Vec::new()), entries(2..=3, 1)]);
        disk.run(&mut |store| store.write(entries(4..=9, 2)).unwrap());
        let stored = load(disk);
        assert_eq!(indices(&stored), [2, 3]);
        assert_eq!(stored.hard_state.term, 1);
    });
}

#[test]
fn later_entries_replace_what_they_contradict() {
    on_each_storage(|disk| {
        let stored = after(disk, vec![genesis(&[1], Vec::new()), entries(2..=8, 1), entries(4..=5, 2)]);
        assert_eq!(indices(&stored), [2, 3, 4, 5]);
        assert_eq!(stored.entries.iter().map(|entry| entry.term).collect::<Vec<_>>(), [1, 1, 2, 2]);
    });
}

#[test]
fn own_snapshot_keeps_the_trailing_log() {
    on_each_storage(|disk| {
        let stored = after(disk, vec![genesis(&[1], Vec::new()), entries(2..=8, 1), snapshot(6, 4, false)]);
        assert_eq!(indices(&stored), [5, 6, 7, 8]);
        assert_eq!(stored.base, LogBase { index: 4, term: 1 });
        assert_eq!(stored.snapshot.unwrap().data, b"state at 6");
    });
}

#[test]
fn leaders_snapshot_replaces_the_whole_log() {
    on_each_storage(|disk| {
        let stored = after(disk, vec![genesis(&[1], Vec::new()), entries(2..=30, 1), snapshot(20, 20, true)]);
        assert_eq!(indices(&stored), [0_u64; 0]);
        assert_eq!(stored.base, LogBase { index: 20, term: 1 });
        let stored = after(disk, vec![entries(21..=22, 1)].into_iter().map(committed(20)).collect());
        assert_eq!(indices(&stored), [21, 22]);
    });
}

fn committed(commit: u64) -> impl Fn(Write) -> Write {
    move |write| Write { hard_state: Some(HardState { term: 1, vote: 1, commit }), ..write }
}

#[test]
fn writes_in_one_sync_take_effect_in_order() {
    on_each_storage(|disk| {
        let writes = vec![genesis(&[1], Vec::new()), entries(2..=9, 1), snapshot(9, 9, true), entries(10..=12, 1)];
        let stored = after(disk, writes.into_iter().map(|write| commit_at_least(write, 9)).collect());
        assert_eq!(indices(&stored), [10, 11, 12]);
    });
}

fn commit_at_least(mut write: Write, commit: u64) -> Write {
    if let Some(hard_state) = &mut write.hard_state {
        hard_state.commit = hard_state.commit.max(commit);
    }
    write
}
