//! Tracks which allocations are live and whose directories are needed, for cleanup that runs concurrently with the
//! manager.
//!
//! Whoever searches for leftovers must find a thing first and ask for its owner afterwards: a list made
//! in advance would lack newer allocations. Ids are never reused, so what has no owner when it is found
//! will never have one.

use crate::disk_migration;
use model::{AllocId, Allocation, RoutingSnapshot};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

/// Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Owners(Arc<Mutex<Claims>>);

#[derive(Debug, Default)]
pub struct Claims {
    pub live: BTreeSet<AllocId>,
    /// Allocations whose directories must stay, alive or not.
    pub needed: BTreeSet<AllocId>,
    /// Tells which services are at zero, and so need their sticky disks again.
    pub routing: Option<RoutingSnapshot>,
}

impl Owners {
    /// Registers an allocation, before anything of it exists.
    pub fn add(&self, alloc: &Allocation) {
        let mut claims = self.0.lock();
        claims.live.insert(alloc.id);
        claims.needed.extend([Some(alloc.id), disk_migration::source(alloc)].into_iter().flatten());
    }

    pub fn replace(&self, claims: Claims) {
        *self.0.lock() = claims;
    }

    pub fn is_live(&self, id: AllocId) -> bool {
        self.0.lock().live.contains(&id)
    }

    /// Like `is_live`, by the id's text, which names everything that belongs to the allocation.
    pub fn is_live_name(&self, name: &str) -> bool {
        name.parse().is_ok_and(|id| self.is_live(id))
    }

    /// Runs `remove`, which deletes a directory, unless the directory is needed. It cannot become needed
    /// meanwhile.
    pub fn unless_needed<T>(&self, dir: &Path, remove: impl FnOnce() -> T) -> Option<T> {
        let claims = self.0.lock();
        let id = dir.file_name().and_then(|name| name.to_str()?.parse().ok());
        let is_needed = id.is_some_and(|id| claims.needed.contains(&id))
            || disk_migration::is_of_sleeper(dir, claims.routing.as_ref());
        (!is_needed).then(remove)
    }
}
