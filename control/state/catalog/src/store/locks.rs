//! Locks on keys, which sessions acquire and release.

use super::Store;
use crate::ApplyContext;
use crate::watch::modify_indexes::ModifyIndexes;
use cluster_state::store::lock::{LockDelay, LockedWrite};
use cluster_state::{KvEntry, Refusal};
use model::LockSessionId;
use std::sync::Arc;

impl Store {
    /// Keys that cannot be locked yet, ordered by key.
    pub(crate) fn lock_delays(&self) -> impl Iterator<Item = &Arc<LockDelay>> {
        self.lock_delays.values()
    }

    /// Locks the key for the session and writes its value.
    pub(super) fn acquire(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        write: &LockedWrite,
    ) -> Result<(), Refusal> {
        self.existing_session(write.session)?;
        let holder = self.kv(&write.key).and_then(|entry| entry.session);
        let is_free = holder.is_none() && !self.lock_delays.contains_key(&write.key);
        if !is_free && holder != Some(write.session) {
            return Err(Refusal::KeyLocked { key: write.key.clone() });
        }

        let mut entry = self.written_key(at, &write.key, &write.value, write.flags)?;
        entry.session = Some(write.session);
        // Acquiring a key again by its current holder only changes the value.
        if holder.is_none() {
            entry.lock_index += 1;
        }
        self.put_key(at, indexes, entry);
        self.keys_by_session.entry(write.session).or_default().insert(write.key.clone());
        Ok(())
    }

    /// Unlocks a key that the session holds and writes its value.
    pub(super) fn release(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        write: &LockedWrite,
    ) -> Result<(), Refusal> {
        if self.kv(&write.key).and_then(|entry| entry.session) != Some(write.session) {
            return Err(Refusal::KeyLocked { key: write.key.clone() });
        }
        let entry = self.written_key(at, &write.key, &write.value, write.flags)?;
        self.put_key(at, indexes, KvEntry { session: None, ..entry });
        self.unindex_lock(write.session, &write.key);
        Ok(())
    }

    pub(super) fn unlock(&mut self, at: ApplyContext, indexes: &mut ModifyIndexes, key: &str) {
        if let Some(entry) = self.kv(key) {
            let entry = KvEntry { session: None, modified_at_index: at.index, ..KvEntry::clone(entry) };
            self.put_key(at, indexes, entry);
        }
    }

    /// Removes the key from those that the session holds.
    pub(super) fn unindex_lock(&mut self, id: LockSessionId, key: &str) {
        if let Some(keys) = self.keys_by_session.get_mut(&id) {
            keys.remove(key);
            if keys.is_empty() {
                self.keys_by_session.remove(&id);
            }
        }
    }

    /// Rebuilds the list of keys per session from the keys.
    pub(super) fn rebuild_lock_index(&mut self) {
        for entry in self.kv.values() {
            if let Some(id) = entry.session {
                self.keys_by_session.entry(id).or_default().insert(entry.key.clone());
            }
        }
    }
}
