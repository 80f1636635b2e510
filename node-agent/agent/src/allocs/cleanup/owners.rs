//! Tells which allocations are alive and whose directories are needed, for work that runs beside the
//! manager.
//!
//! Whoever searches for leftovers must find a thing first and ask for its owner afterwards: a list made
//! in advance would lack newer allocations. Ids are never reused, so what has no owner when it is found
//! will never have one.

use crate::allocs::disk_migration;
use model::{AllocId, Allocation};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Owners(Arc<Mutex<Claims>>);

#[derive(Debug, Default)]
pub struct Claims {
    pub live: BTreeSet<AllocId>,
    /// Allocations whose directories must stay, alive or not.
    pub needed: BTreeSet<AllocId>,
}

impl Owners {
    /// Registers an allocation, before anything of it exists.
    pub fn add(&self, alloc: &Allocation) {
        let mut claims = self.claims();
        claims.live.insert(alloc.id);
        claims.needed.extend([Some(alloc.id), disk_migration::source(alloc)].into_iter().flatten());
    }

    pub fn replace(&self, claims: Claims) {
        *self.claims() = claims;
    }

    pub fn is_live(&self, id: AllocId) -> bool {
        self.claims().live.contains(&id)
    }

    /// Like `lives`, by the id's text, which names everything that belongs to the allocation.
    pub fn is_live_name(&self, name: &str) -> bool {
        name.parse().is_ok_and(|id| self.is_live(id))
    }

    /// Runs `take`, which removes a directory, unless the directory is needed. It cannot become needed
    /// meanwhile.
    pub fn unless_needed<T>(&self, name: &str, remove: impl FnOnce() -> T) -> Option<T> {
        let claims = self.claims();
        let is_needed = name.parse().is_ok_and(|id| claims.needed.contains(&id));
        (!is_needed).then(remove)
    }

    fn claims(&self) -> MutexGuard<'_, Claims> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
