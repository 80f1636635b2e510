//! Compares two versions of a persistent map, without reading the parts that they share.

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use std::sync::Arc;

/// New and changed values, and the keys of removed ones.
pub(crate) fn changed<K: Ord + Clone, V: Clone + PartialEq>(
    older: &OrdMap<K, Arc<V>>,
    newer: &OrdMap<K, Arc<V>>,
) -> (Vec<V>, Vec<K>) {
    let mut changed = Vec::new();
    let mut removed = Vec::new();
    for change in older.diff(newer) {
        match change {
            DiffItem::Add(_, new) | DiffItem::Update { new: (_, new), .. } => changed.push(V::clone(new)),
            DiffItem::Remove(key, _) => removed.push(key.clone()),
        }
    }
    (changed, removed)
}
