//! Keys and their values, as in Consul's KV store.

use super::Store;
use crate::ApplyContext;
use crate::refusals::{check_cas, invalid};
use crate::watch::modify_indexes::ModifyIndexes;
use cluster_state::store::lock::VARIABLE_LOCK_PREFIX;
use cluster_state::store::{KV_VALUE_BYTES_MAX, key_problem};
use cluster_state::{KvChange, KvEntry, Refusal, Table};
use model::Index;
use std::ops::Bound;
use std::sync::Arc;

/// Maximum number of keys, so that a runaway script cannot fill every server's memory.
const KEYS_MAX: usize = 1 << 20;

impl Store {
    pub fn kv(&self, key: &str) -> Option<&Arc<KvEntry>> {
        self.kv.get(key)
    }

    /// All entries whose key begins with `prefix`, ordered by key.
    pub fn kv_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Arc<KvEntry>> + 'a {
        let from = self.kv.range::<_, str>((Bound::Included(prefix), Bound::Unbounded));
        from.take_while(move |(key, _)| key.starts_with(prefix)).map(|(_, entry)| entry)
    }

    /// The index at which the result of [`Self::kv_prefix`] last changed. A deletion raises it
    /// for every prefix.
    pub fn kv_prefix_index(&self, prefix: &str) -> Index {
        let newest = self.kv_prefix(prefix).map(|entry| entry.modified_at_index).max();
        newest.unwrap_or_default().max(self.kv_deleted)
    }

    pub(crate) fn kv_entries(&self) -> impl Iterator<Item = &Arc<KvEntry>> {
        self.kv.values()
    }

    /// The index at which any key was last deleted.
    pub(crate) fn kv_deleted(&self) -> Index {
        self.kv_deleted
    }

    /// Makes every prefix count as changed at `index`, as a deletion does.
    pub(crate) fn touch_all_prefixes(&mut self, index: Index) {
        self.kv_deleted = index;
    }

    pub(crate) fn change_kv(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        change: &KvChange,
    ) -> Result<(), Refusal> {
        match change {
            KvChange::Set { key, value, flags, cas } => self.set_key(at, indexes, key, value, *flags, *cas)?,
            // As in Consul, a key that is gone already needs no deletion, whatever its index was.
            KvChange::Delete { key, .. } if self.kv(key).is_none() => {}
            KvChange::Delete { key, cas } => {
                check_cas(key, *cas, self.kv(key).map(|entry| entry.modified_at_index))?;
                self.delete_keys(at, indexes, vec![key.clone()]);
            }
            KvChange::DeletePrefix { prefix } => {
                // The locks of variables are stored as keys, but clients of the KV store must not delete them.
                let keys = self.kv_prefix(prefix).map(|entry| &entry.key);
                let keys = keys.filter(|key| !key.starts_with(VARIABLE_LOCK_PREFIX)).cloned().collect();
                self.delete_keys(at, indexes, keys);
            }
        }
        Ok(())
    }

    fn set_key(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        key: &str,
        value: &[u8],
        flags: u64,
        cas: Option<Index>,
    ) -> Result<(), Refusal> {
        check_cas(key, cas, self.kv(key).map(|entry| entry.modified_at_index))?;
        let entry = self.written_key(at, key, value, flags)?;
        self.put_key(at, indexes, entry);
        Ok(())
    }

    /// The entry of the key with a new value; its lock holder stays the same.
    pub(super) fn written_key(
        &self,
        at: ApplyContext,
        key: &str,
        value: &[u8],
        flags: u64,
    ) -> Result<KvEntry, Refusal> {
        if let Some(problem) = key_problem(key) {
            return Err(invalid(key, problem));
        }
        if value.len() > KV_VALUE_BYTES_MAX {
            // Vault looks for "Value exceeds".
            return Err(invalid(key, "cannot be set: Value exceeds 512 KiB"));
        }
        let existing = self.kv.get(key);
        if existing.is_none() && self.kv.len() >= KEYS_MAX {
            return Err(invalid(key, "reached the limit of 1048576 keys; delete some first"));
        }
        Ok(KvEntry {
            key: key.to_owned(),
            value: value.to_vec(),
            flags,
            session: existing.and_then(|entry| entry.session),
            lock_index: existing.map_or(0, |entry| entry.lock_index),
            created_at_index: existing.map_or(at.index, |entry| entry.created_at_index),
            modified_at_index: at.index,
        })
    }

    pub(super) fn put_key(&mut self, at: ApplyContext, indexes: &mut ModifyIndexes, entry: KvEntry) {
        self.kv.insert(entry.key.as_str().into(), Arc::new(entry));
        indexes.touch(Table::Kv, at);
    }

    pub(super) fn delete_keys(&mut self, at: ApplyContext, indexes: &mut ModifyIndexes, keys: Vec<String>) {
        let before = self.kv.len();
        for key in keys {
            let removed = self.kv.remove(key.as_str());
            if let Some(session) = removed.and_then(|entry| entry.session) {
                self.unindex_lock(session, &key);
            }
        }
        if self.kv.len() < before {
            self.kv_deleted = at.index;
            indexes.touch(Table::Kv, at);
        }
    }
}
