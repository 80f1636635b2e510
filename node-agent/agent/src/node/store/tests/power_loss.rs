//! Tests the state file against power failures: of everything written since the last sync, any part may
//! be missing. Acknowledged changes must survive completely.

use super::*;
use crate::allocs::fixtures::allocation;
use crate::util::random::Jitter;
use parking_lot::{Mutex, MutexGuard};
use redb::StorageBackend;
use std::io;

const SEEDS: u64 = 150;
/// Maximum number of disk operations before the power fails; about a dozen changes to the store.
const OPERATIONS_MAX: f64 = 160.0;

/// A simulated disk with a volatile write cache.
#[derive(Clone, Debug, Default)]
pub struct Disk(Arc<Mutex<Platter>>);

#[derive(Debug, Default)]
pub struct Platter {
    synced: Vec<u8>,
    seen: Vec<u8>,
    unsynced: Vec<Change>,
    /// Operations left until the power fails; `None` for never.
    left: Option<u32>,
    failed: bool,
}

#[derive(Clone, Debug)]
enum Change {
    Length(u64),
    Write(u64, Vec<u8>),
}

impl Change {
    fn apply(&self, to: &mut Vec<u8>) {
        match self {
            Change::Length(length) => to.resize(*length as usize, 0),
            Change::Write(at, bytes) => {
                let at = *at as usize;
                to.resize(to.len().max(at + bytes.len()), 0);
                to[at..at + bytes.len()].copy_from_slice(bytes);
            }
        }
    }
}

impl Disk {
    fn platter(&self) -> MutexGuard<'_, Platter> {
        self.0.lock()
    }

    /// Lets every write fail after this many operations.
    pub fn cut_after(&self, operations: u32) {
        self.platter().left = Some(operations);
    }

    pub fn repair(&self) {
        self.platter().left = None;
    }

    pub fn has_failed(&self) -> bool {
        self.platter().failed
    }

    /// The disk's content after the power failure, with a random part of the unsynced writes.
    fn after_cut(&self, random: &mut Jitter) -> Self {
        let platter = self.platter();
        let mut found = platter.synced.clone();
        platter.unsynced.iter().filter(|_| random.fraction() < 0.5).for_each(|change| change.apply(&mut found));
        Self(Arc::new(Mutex::new(Platter { synced: found.clone(), seen: found, ..Platter::default() })))
    }

    fn change(&self, change: Change) -> io::Result<()> {
        let mut platter = self.platter();
        platter.spend()?;
        change.apply(&mut platter.seen);
        platter.unsynced.push(change);
        Ok(())
    }
}

impl Platter {
    fn spend(&mut self) -> io::Result<()> {
        match &mut self.left {
            Some(0) => {
                self.failed = true;
                Err(io::Error::other("power failure"))
            }
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }
}

impl StorageBackend for Disk {
    fn len(&self) -> io::Result<u64> {
        Ok(self.platter().seen.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let (platter, at) = (self.platter(), offset as usize);
        let bytes = platter.seen.get(at..at + out.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        out.copy_from_slice(bytes);
        Ok(())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.change(Change::Length(length))
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut platter = self.platter();
        platter.spend()?;
        platter.synced = platter.seen.clone();
        platter.unsynced.clear();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.change(Change::Write(offset, data.to_vec()))
    }
}

pub fn open(disk: &Disk) -> Store {
    let disk = disk.clone();
    let opener = move || redb::Builder::new().create_with_backend(disk.clone());
    Store::with_backend(Path::new("simulated disk"), opener).unwrap()
}

/// The last written job version by allocation.
type Versions = BTreeMap<AllocId, u64>;

fn versions(store: &Store) -> Versions {
    store.allocs().unwrap().into_iter().map(|(id, stored)| (id, stored.alloc.job.version)).collect()
}

/// Writes and forgets allocations until the power fails. Returns the acknowledged state, and the state
/// including the interrupted change.
fn write_until_failure(store: &Store, random: &mut Jitter) -> (Versions, Versions) {
    let mut known = Versions::new();
    for version in 1.. {
        let mut alloc = allocation(1 + (random.fraction() * 6.0) as u128);
        Arc::make_mut(&mut alloc.job).version = version;
        let mut next = known.clone();
        let done = if known.contains_key(&alloc.id) && random.fraction() < 0.4 {
            next.remove(&alloc.id);
            store.remove_allocs(&[alloc.id])
        } else {
            next.insert(alloc.id, version);
            store.save_allocs(std::slice::from_ref(&alloc))
        };
        if done.is_err() {
            return (known, next);
        }
        known = next;
    }
    unreachable!("the power fails before the version overflows")
}

#[test]
fn what_was_acknowledged_survives_a_power_cut_at_any_moment() {
    for seed in 0..SEEDS {
        let mut random = Jitter::seeded(seed);
        let mut disk = Disk::default();
        drop(open(&disk));
        for _ in 0..3 {
            let store = open(&disk);
            let before = versions(&store);
            store.remove_allocs(&before.into_keys().collect::<Vec<_>>()).unwrap();
            disk.cut_after((random.fraction() * OPERATIONS_MAX) as u32);
            let (known, interrupted) = write_until_failure(&store, &mut random);
            drop(store);
            disk = disk.after_cut(&mut random);
            let found = versions(&open(&disk));
            assert!(
                found == known || found == interrupted,
                "seed {seed}: {found:?} is neither {known:?} nor {interrupted:?}"
            );
        }
    }
}

#[test]
fn the_store_recovers_after_a_full_disk() {
    for operations in 0..24 {
        let disk = Disk::default();
        let store = open(&disk);
        store.save_allocs(&[allocation(1)]).unwrap();
        disk.cut_after(operations);
        let number = (2..).find(|number| store.save_allocs(&[allocation(*number)]).is_err()).unwrap();
        assert!(store.next_epoch().is_err(), "the disk is still full");
        disk.repair();
        assert_eq!(store.next_epoch().unwrap(), Epoch(1));
        store.save_allocs(&[allocation(number)]).unwrap();
        assert_eq!(versions(&store).len() as u128, number, "after {operations} operations");
    }
}
