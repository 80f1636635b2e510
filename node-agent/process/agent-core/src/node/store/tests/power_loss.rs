//! Tests the state file against power failures: of everything written since the last sync, any part may
//! be missing. Acknowledged changes must survive completely.

use super::*;
use crate::fixtures::{Disk, allocation};
use crate::util::random::Jitter;

const SEEDS: u64 = 150;
/// Maximum number of disk operations before the power fails; about a dozen changes to the store.
const OPERATIONS_MAX: f64 = 160.0;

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
        drop(disk.open_store());
        for _ in 0..3 {
            let store = disk.open_store();
            let before = versions(&store);
            store.remove_allocs(&before.into_keys().collect::<Vec<_>>()).unwrap();
            disk.cut_after((random.fraction() * OPERATIONS_MAX) as u32);
            let (known, interrupted) = write_until_failure(&store, &mut random);
            drop(store);
            disk = disk.after_cut(&mut random);
            let found = versions(&disk.open_store());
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
        let store = disk.open_store();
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
