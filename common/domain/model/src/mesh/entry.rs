//! Consul's config entries as the catalog stores them: opaque. The crate `mesh-config` reads and validates them.

use crate::ids::Index;
use imbl::OrdMap;
use std::sync::Arc;

/// By kind and name.
pub type StoredEntries = OrdMap<(String, String), Arc<ConfigEntry>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigEntry {
    pub kind: String,
    /// A [`crate::namespace::key()`].
    pub name: String,
    /// JSON.
    pub body: String,
    /// The catalog sets both indexes.
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

impl ConfigEntry {
    /// Every agent gets all entries.
    pub const COUNT_MAX: usize = 4096;
    pub const BYTES_MAX: usize = 64 << 10;
    pub const TOTAL_BYTES_MAX: usize = 2 << 20;

    pub fn key(&self) -> (String, String) {
        (self.kind.clone(), self.name.clone())
    }
}
