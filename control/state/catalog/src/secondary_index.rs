//! Secondary indexes that map a key to a set of ids, such as the allocations of each job.

use imbl::OrdSet;

pub(crate) fn remove_member<K: Ord + Clone, V: Ord + Clone>(
    index: &mut imbl::OrdMap<K, OrdSet<V>>,
    key: &K,
    member: V,
) {
    let Some(members) = index.get_mut(key) else { return };
    members.remove(&member);
    if members.is_empty() {
        index.remove(key);
    }
}
