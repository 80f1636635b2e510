//! The authoritative region's objects as its stream has described them, within limits on their number and size.

use cluster_state::acl::replication::{ReplicatedEdit, ReplicatedKey, ReplicatedObject, ReplicationUpdate};
use model::Index;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A little more than all tables together hold.
const OBJECTS_MAX: usize = 160_000;
const BYTES_MAX: usize = 64 << 20;
const OBJECT_BYTES_MAX: usize = 512 << 10;

#[derive(Default)]
pub(super) struct Wanted {
    objects: Arc<BTreeMap<ReplicatedKey, ReplicatedObject>>,
    bytes: usize,
    /// Objects beyond the limits are left out, and the stream goes on, so that revocations still arrive.
    left_out: usize,
    complete_at: Option<Index>,
    has_changed: bool,
}

impl Wanted {
    pub fn apply(&mut self, update: ReplicationUpdate) {
        self.has_changed |= !update.edits.is_empty();
        self.complete_at = update.complete_at;
        for edit in update.edits {
            match edit {
                ReplicatedEdit::Remove(key) => self.remove(&key),
                ReplicatedEdit::Set(object) => self.set(object.portable()),
            }
        }
    }

    /// `None` while parts of a state are missing, which must not be taken for deletions.
    pub fn complete_at(&self) -> Option<Index> {
        self.complete_at
    }

    /// Whether anything has changed since the last call.
    pub fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    pub fn objects(&self) -> Arc<BTreeMap<ReplicatedKey, ReplicatedObject>> {
        Arc::clone(&self.objects)
    }

    pub fn overflow(&self) -> Option<String> {
        let next = "delete some there, then restart the leader here";
        (self.left_out > 0)
            .then(|| format!("{} objects exceed the limits of 64 MiB in all and 512 KiB each; {next}", self.left_out))
    }

    fn set(&mut self, object: ReplicatedObject) {
        let key = object.key();
        let bytes = encoded_size(&object);
        // The old version is removed even if the new one does not fit, so that no outdated copy stays.
        self.remove(&key);
        if bytes > OBJECT_BYTES_MAX || self.bytes + bytes > BYTES_MAX || self.objects.len() >= OBJECTS_MAX {
            self.left_out += 1;
        } else {
            self.bytes += bytes;
            Arc::make_mut(&mut self.objects).insert(key, object);
        }
    }

    fn remove(&mut self, key: &ReplicatedKey) {
        self.bytes -= Arc::make_mut(&mut self.objects).remove(key).as_ref().map_or(0, encoded_size);
    }
}

fn encoded_size(object: &ReplicatedObject) -> usize {
    wire::replication::size_of(&ReplicatedEdit::Set(object.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::Namespace;

    #[test]
    fn an_oversized_object_replaces_its_predecessor_with_nothing_and_deletions_go_on() {
        let set = |name: &str, bytes| {
            let namespace = Namespace { description: "x".repeat(bytes), ..Namespace::named(name) };
            ReplicatedEdit::Set(ReplicatedObject::Namespace(Arc::new(namespace)))
        };
        let mut wanted = Wanted::default();
        wanted.apply(ReplicationUpdate { edits: vec![set("a", 1), set("b", 1)], complete_at: None });
        assert_eq!((wanted.complete_at(), wanted.objects().len(), wanted.overflow()), (None, 2, None));
        let edits = vec![set("a", OBJECT_BYTES_MAX), ReplicatedEdit::Remove(ReplicatedKey::Namespace("b".to_owned()))];
        wanted.apply(ReplicationUpdate { edits, complete_at: Some(Index(7)) });
        assert_eq!((wanted.complete_at(), wanted.objects().len(), wanted.bytes), (Some(Index(7)), 0, 0));
        assert!(wanted.overflow().is_some());
    }
}
