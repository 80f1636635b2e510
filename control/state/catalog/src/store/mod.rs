//! The key-value store with its locks and transactions, and variables.

mod kv;
mod lock_timers;
mod locks;
mod sessions;
mod transactions;
mod variables;

pub use lock_timers::LockTimers;
pub(crate) use sessions::rebase_session;

use crate::Change;
use crate::watch::changes::diff_rows;
use cluster_state::store::lock::{LockDelay, LockSession};
use cluster_state::{CatalogImage, KvEntry, Variable};
use imbl::{OrdMap, OrdSet};
use model::{Index, LockSessionId};
use std::mem::take;
use std::sync::Arc;

/// The data that users and tasks store in the cluster, and the sessions that lock it.
#[derive(Clone, Debug, Default)]
pub struct Store {
    /// Changing an entry copies the keys of its neighbours, which must therefore be cheap to clone.
    kv: OrdMap<Arc<str>, Arc<KvEntry>>,
    /// The index at which any key was last deleted.
    kv_deleted: Index,
    /// Keyed by namespace and path.
    variables: OrdMap<(String, String), Arc<Variable>>,
    lock_sessions: OrdMap<LockSessionId, Arc<LockSession>>,
    /// Keys that cannot be locked yet, because their last holder's session has just ended (`lock_delay`).
    lock_delays: OrdMap<String, Arc<LockDelay>>,
    /// The keys that each session holds. Derived from the keys.
    keys_by_session: OrdMap<LockSessionId, OrdSet<String>>,
}

impl Store {
    pub(crate) fn changes_since(&self, older: &Self, changes: &mut Vec<Change>) {
        diff_rows(&older.kv, &self.kv, |row| changes.push(Change::Kv(row)));
        diff_rows(&older.variables, &self.variables, |row| changes.push(Change::Variable(row)));
        diff_rows(&older.lock_sessions, &self.lock_sessions, |row| {
            if row.before.is_none() || row.after.is_none() {
                changes.push(Change::Session(row));
            }
        });
    }

    /// Moves this subject's records out of the image.
    pub(crate) fn take_from(image: &mut CatalogImage) -> Self {
        let mut store = Self {
            kv: take(&mut image.kv).into_iter().map(|entry| (Arc::from(entry.key.as_str()), entry)).collect(),
            kv_deleted: image.kv_deleted,
            variables: take(&mut image.variables).into_iter().map(variables::keyed).collect(),
            lock_sessions: take(&mut image.lock_sessions)
                .into_iter()
                .map(|session| (session.id, Arc::new(session)))
                .collect(),
            lock_delays: take(&mut image.lock_delays)
                .into_iter()
                .map(|delay| (delay.key.clone(), Arc::new(delay)))
                .collect(),
            keys_by_session: OrdMap::new(),
        };
        store.rebuild_lock_index();
        store
    }
}
