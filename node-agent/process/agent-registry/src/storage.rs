//! Writes the records that have changed to the state file. Changes that arrive during one write share the next.

use super::state::State;
use super::{RegistryError, records};
use agent_core::node::store::{Store, StoreError};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub struct Storage {
    store: Store,
    unsaved: Mutex<Unsaved>,
    /// Locked while writing, so that the newest state is written last.
    pub(super) on_disk: Arc<tokio::sync::Mutex<OnDisk>>,
}

#[derive(Default)]
struct Unsaved {
    owners: BTreeSet<String>,
    /// Counts the calls of [`Storage::mark`].
    version: u64,
}

pub struct OnDisk {
    /// By owner.
    records: BTreeMap<String, Vec<u8>>,
    /// Everything that was marked up to this version is stored.
    version: u64,
}

/// New records by owner; `None` removes one.
type Changes = Vec<(String, Option<Vec<u8>>)>;

impl Storage {
    /// `records` are those in the state file.
    pub fn new(store: Store, records: BTreeMap<String, Vec<u8>>) -> Self {
        let on_disk = Arc::new(tokio::sync::Mutex::new(OnDisk { records, version: 0 }));
        Self { store, unsaved: Mutex::default(), on_disk }
    }

    /// Notes that the records of these owners may have changed.
    pub fn mark(&self, owners: impl IntoIterator<Item = String>) {
        let mut unsaved = self.unsaved.lock();
        unsaved.owners.extend(owners);
        unsaved.version += 1;
    }

    /// Returns once everything that has been marked so far is on the disk.
    pub async fn flush(self: &Arc<Self>, state: &Mutex<State>) -> Result<(), RegistryError> {
        let needed = self.unsaved.lock().version;
        let mut on_disk = Arc::clone(&self.on_disk).lock_owned().await;
        if on_disk.version >= needed {
            return Ok(());
        }
        let (changes, version) = self.take_changes(&state.lock(), &on_disk);
        if changes.is_empty() {
            on_disk.version = version;
            return Ok(());
        }
        // The write keeps the lock, because it goes on if this request is cancelled.
        let storage = Arc::clone(self);
        Ok(tokio::task::spawn_blocking(move || storage.write(&mut on_disk, changes, version)).await??)
    }

    fn take_changes(&self, state: &State, on_disk: &OnDisk) -> (Changes, u64) {
        let mut unsaved = self.unsaved.lock();
        let changed = |owner: String| {
            let record = records::encode(state, &owner);
            (record.as_ref() != on_disk.records.get(&owner)).then_some((owner, record))
        };
        (std::mem::take(&mut unsaved.owners).into_iter().filter_map(changed).collect(), unsaved.version)
    }

    fn write(&self, on_disk: &mut OnDisk, changes: Changes, version: u64) -> Result<(), StoreError> {
        if let Err(error) = self.store.change_registrations(&changes) {
            // A failed write may have reached the disk. An empty record differs from whatever is to be stored next.
            on_disk.records.extend(changes.iter().map(|(owner, _)| (owner.clone(), Vec::new())));
            self.mark(changes.into_iter().map(|(owner, _)| owner));
            return Err(error);
        }
        for (owner, record) in changes {
            match record {
                Some(record) => on_disk.records.insert(owner, record),
                None => on_disk.records.remove(&owner),
            };
        }
        on_disk.version = version;
        Ok(())
    }
}
