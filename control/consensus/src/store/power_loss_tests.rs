//! Power failures under the disk store: of what was written since the last fsync, the disk keeps an
//! arbitrary set of sectors.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};

use super::disk::{builder, open_error};
use super::journal::Medium;
use super::{Base, DiskStore, Loaded, LogStore, SnapshotWrite, Write, genesis};
use crate::core::mix;

const SECTOR: usize = 512;
/// Small enough that some records do not even fit into an empty half.
const SEGMENT_BYTES: usize = 16 << 10;

struct Rng(u64);

impl Rng {
    fn below(&mut self, end: u64) -> u64 {
        self.0 += 1;
        mix(self.0) % end
    }
}

#[derive(Clone, Debug)]
struct Disk(Arc<Mutex<DiskState>>);

#[derive(Debug)]
struct DiskState {
    /// The contents as the process reads them.
    content: Vec<u8>,
    /// The contents that survive a power failure, apart from unsynced sectors.
    durable: Vec<u8>,
    unsynced: BTreeSet<usize>,
    power: Power,
}

/// Number of further changes, on all disks together, until the power fails.
type Power = Arc<AtomicU64>;

impl Disk {
    fn of(path: &Path, power: &Power) -> Disk {
        let content = std::fs::read(path).unwrap_or_default();
        let (unsynced, power) = (BTreeSet::new(), Arc::clone(power));
        let state = DiskState { durable: content.clone(), content, unsynced, power };
        Disk(Arc::new(Mutex::new(state)))
    }

    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().unwrap()
    }

    /// Makes a change, or fails if there is no power.
    fn change(&self, change: impl FnOnce(&mut DiskState)) -> io::Result<()> {
        let mut state = self.state();
        let left = state.power.load(Ordering::Relaxed).checked_sub(1);
        state.power.store(left.ok_or_else(|| io::Error::other("the power is gone"))?, Ordering::Relaxed);
        change(&mut state);
        Ok(())
    }

    fn after_power_cut(&self, rng: &mut Rng) -> Vec<u8> {
        let mut state = self.state();
        state.keep(|_| rng.below(2) == 0);
        state.durable.clone()
    }
}

impl DiskState {
    fn keep(&mut self, mut is_kept: impl FnMut(usize) -> bool) {
        self.durable.resize(self.content.len(), 0);
        for sector in std::mem::take(&mut self.unsynced) {
            let place = sector * SECTOR..((sector + 1) * SECTOR).min(self.content.len());
            if !place.is_empty() && is_kept(sector) {
                self.durable[place.clone()].copy_from_slice(&self.content[place]);
            }
        }
    }
}

impl redb::StorageBackend for Disk {
    fn len(&self) -> io::Result<u64> {
        Ok(self.state().content.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let (state, begin) = (self.state(), offset as usize);
        let read = state.content.get(begin..begin + out.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        out.copy_from_slice(read);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.change(|state| state.content.resize(len as usize, 0))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.change(|state| state.keep(|_| true))
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let (begin, end) = (offset as usize, offset as usize + data.len());
        self.change(|state| {
            state.content[begin..end].copy_from_slice(data);
            state.unsynced.extend(begin / SECTOR..end.div_ceil(SECTOR));
        })
    }
}

/// A random write as Raft might issue it: entries that replace uncommitted ones or follow the last,
/// a newer vote, and sometimes a snapshot.
fn next_write(known: &Loaded, rng: &mut Rng) -> Write {
    if known.is_new() {
        return genesis(&[7], b"the first state".to_vec());
    }
    let HardState { term, commit, .. } = known.hard_state;
    let term = term + rng.below(2);
    let last = known.base.index + known.entries.len() as u64;
    let first = commit + 1 + rng.below(last - commit + 1);
    let new = first..first + 1 + rng.below(5);
    let commit_next = commit + rng.below(new.end - commit);
    let entry = |index| Entry { index, term, data: vec![index as u8; rng.below(5000) as usize], ..Entry::default() };
    let entries = new.map(entry).collect();
    let hard_state = Some(HardState { term, vote: 7, commit: commit_next });
    let snapshot = (rng.below(4) == 0).then(|| snapshot_at(known, commit)).flatten();
    Write { id: 0, hard_state, snapshot, entries }
}

fn snapshot_at(known: &Loaded, index: u64) -> Option<SnapshotWrite> {
    let term = known.entries.get(index.checked_sub(known.base.index + 1)? as usize)?.term;
    let conf_state = Some(ConfState { voters: vec![7], ..ConfState::default() });
    let snapshot = Snapshot { data: vec![1; 9], metadata: Some(SnapshotMetadata { conf_state, index, term }) };
    Some(SnapshotWrite { snapshot, base: Base { index, term }, replaces_log: false })
}

/// Starts from the disk's contents and writes until the power fails. Returns the two acceptable
/// states afterwards: with and without the last write.
fn run_until_power_loss(directory: &Path, expected: &[Loaded], rng: &mut Rng) -> [Loaded; 2] {
    let paths = ["raft.redb", "raft.journal"].map(|name| directory.join(name));
    let power = Power::new(u64::MAX.into());
    let disks = [&paths[0], &paths[1]].map(|path| Disk::of(path, &power));
    let database = |path: &Path| builder().create_with_backend(disks[0].clone()).map_err(open_error(path));
    let journal = |_: &Path| Ok(Box::new(disks[1].clone()) as Medium);
    // On a full disk, the store continues its journal instead of moving it into the database.
    let has_space: super::disk::SpaceCheck = if rng.below(2) == 0 { |_, _, _| true } else { |_, _, _| false };
    let mut store = DiskStore::open_on(directory, 7, database, journal, SEGMENT_BYTES, has_space).unwrap();
    let mut known = store.load().unwrap();
    assert!(expected.contains(&known), "{known:?} is none of {expected:?}");
    // Some lives last until the journal has come round.
    let steps_max = if rng.below(4) == 0 { 600 } else { 100 };
    power.store(rng.below(steps_max), Ordering::Relaxed);
    loop {
        let (write, mut next) = (next_write(&known, rng), known.clone());
        next.apply(write.clone());
        store.write(write).unwrap();
        if store.sync().is_err() {
            drop(store);
            let after = disks.iter().map(|disk| disk.after_power_cut(rng));
            paths.iter().zip(after).for_each(|(path, content)| std::fs::write(path, content).unwrap());
            return [known, next];
        }
        known = next;
    }
}

#[test]
fn a_power_cut_takes_nothing_that_was_synced_and_leaves_no_half_of_a_write() {
    for seed in 0..30 {
        let (directory, mut rng) = (tempfile::tempdir().unwrap(), Rng(seed << 32));
        let mut expected = [Loaded::default(), Loaded::default()];
        for _ in 0..8 {
            expected = run_until_power_loss(directory.path(), &expected, &mut rng);
        }
        assert!(expected[1].hard_state.term > 1, "nothing was written");
    }
}
