//! Power failures under the disk store: of what was written since the last fsync, the disk keeps an
//! arbitrary set of sectors.

use std::path::Path;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};

use super::simulated_disk::Machine;
use crate::core::mix;
use crate::store::disk::SpaceCheck;
use crate::store::{LogBase, LogStore, SnapshotWrite, StoredState, Write, genesis};

struct Rng(u64);

impl Rng {
    fn below(&mut self, end: u64) -> u64 {
        self.0 += 1;
        mix(self.0) % end
    }
}

/// A random write as Raft might issue it: entries that replace uncommitted ones or follow the last,
/// a newer vote, and sometimes a snapshot.
fn next_write(known: &StoredState, rng: &mut Rng) -> Write {
    if known.is_new() {
        return genesis(&[7], b"the first state".to_vec());
    }
    let HardState { term, commit, .. } = known.hard_state;
    let term = term + rng.below(2);
    let last = known.last_index();
    let first = commit + 1 + rng.below(last - commit + 1);
    let new = first..first + 1 + rng.below(5);
    let commit_next = commit + rng.below(new.end - commit);
    let entry = |index| Entry { index, term, data: vec![index as u8; rng.below(5000) as usize], ..Entry::default() };
    let entries = new.map(entry).collect();
    let hard_state = Some(HardState { term, vote: 7, commit: commit_next });
    let snapshot = (rng.below(4) == 0).then(|| snapshot_at(known, commit)).flatten();
    Write { id: 0, hard_state, snapshot, entries }
}

fn snapshot_at(known: &StoredState, index: u64) -> Option<SnapshotWrite> {
    let term = known.entries.get(index.checked_sub(known.base.index + 1)? as usize)?.term;
    let conf_state = Some(ConfState { voters: vec![7], ..ConfState::default() });
    let snapshot = Snapshot { data: vec![1; 9], metadata: Some(SnapshotMetadata { conf_state, index, term }) };
    Some(SnapshotWrite { snapshot, base: LogBase { index, term }, replaces_log: false })
}

/// Starts from the disk's contents and writes until the power fails. Returns the two acceptable
/// states afterwards: with and without the last write.
fn run_until_power_loss(directory: &Path, expected: &[StoredState], rng: &mut Rng) -> [StoredState; 2] {
    // On a full disk, the store continues its journal instead of moving it into the database.
    let has_space: SpaceCheck = if rng.below(2) == 0 { |_, _, _| true } else { |_, _, _| false };
    let machine = Machine::boot(directory);
    let mut store = machine.open_store(7, has_space);
    let mut known = store.load().unwrap();
    assert!(expected.contains(&known), "{known:?} is none of {expected:?}");

    // Some runs last until the journal has wrapped around.
    let changes_max = if rng.below(4) == 0 { 600 } else { 100 };
    machine.fail_power_after(rng.below(changes_max));
    loop {
        let write = next_write(&known, rng);
        let mut next = known.clone();
        next.apply(write.clone());
        store.write(write).unwrap();
        if store.sync().is_err() {
            drop(store);
            machine.save_survivors(|| rng.below(2) == 0);
            return [known, next];
        }
        known = next;
    }
}

#[test]
fn a_power_cut_takes_nothing_that_was_synced_and_leaves_no_half_of_a_write() {
    for seed in 0..30 {
        let directory = tempfile::tempdir().unwrap();
        let mut rng = Rng(seed << 32);
        let mut expected = [StoredState::default(), StoredState::default()];
        for _ in 0..8 {
            expected = run_until_power_loss(directory.path(), &expected, &mut rng);
        }
        assert!(expected[1].hard_state.term > 1, "nothing was written");
    }
}
