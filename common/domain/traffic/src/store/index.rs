//! The keys of the series, and the decision whether there is room for another.
//!
//! Room is shared by dynamic thresholds, as in a switch's packet buffer: a namespace or a node may add a series while
//! it has fewer than a multiple of the room that is still free. One alone can use most of the store, but never all.

use crate::key::{Family, SeriesKey};
use crate::step::Step;
use foldhash::{HashMap, HashSet};
use model::NodeId;
use std::sync::Arc;

/// A series counts against the limits until it has had no data for ten minutes.
const ACTIVE_STEPS: Step = 60;
/// The memory for a key and its entries in the tables, without its names.
const KEY_BYTES: usize = 256;

/// The number of a series in one store. Numbers start at 1 and are never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SeriesId(pub u64);

/// Ordered by id.
pub(super) type Keys = Arc<Vec<(SeriesId, Arc<SeriesKey>)>>;

/// How much room a new series may take.
#[derive(Clone, Copy)]
pub(super) enum Priority {
    Normal,
    /// What others fold into, and canaries.
    High,
    /// Series of which each node or namespace has only a few.
    Always,
}

pub(super) struct Index {
    entries: HashMap<Arc<SeriesKey>, Entry>,
    keys: Keys,
    last_id: SeriesId,
    active: ActiveCounts,
    active_max: usize,
    memory_bytes: usize,
}

struct Entry {
    id: SeriesId,
    last_step: Step,
    /// The node whose report made the series active.
    owner: Option<NodeId>,
    is_active: bool,
}

#[derive(Default)]
struct ActiveCounts {
    total: usize,
    by_namespace: HashMap<String, usize>,
    by_node: HashMap<NodeId, usize>,
}

impl Index {
    pub fn new(active_max: usize) -> Self {
        let (entries, keys, last_id, active) = Default::default();
        Self { entries, keys, last_id, active, active_max, memory_bytes: 0 }
    }

    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    pub fn active(&self) -> usize {
        self.active.total
    }

    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// The id of a series for which a node reports data; `None` if there is no room for it.
    pub fn admit(&mut self, key: &SeriesKey, step: Step, node: NodeId, priority: Priority) -> Option<SeriesId> {
        if let Some(entry) = self.entries.get_mut(key).filter(|entry| entry.is_active) {
            entry.last_step = entry.last_step.max(step);
            return Some(entry.id);
        }
        self.has_room(key, node, priority).then(|| self.record(&Arc::new(key.clone()), step, Some(node), true))
    }

    /// The id of a series for which another server has data up to `step`.
    pub fn adopt(&mut self, key: &Arc<SeriesKey>, step: Step, now: Step) -> SeriesId {
        self.record(key, step, None, step + ACTIVE_STEPS > now)
    }

    /// Frees the room of idle series, and forgets those without data since `oldest`. If more than half as many are idle
    /// as may be active, it forgets the oldest too, beginning with those of allocations.
    pub fn sweep(&mut self, now: Step, oldest: Step) {
        self.active = ActiveCounts::default();
        let mut idle = Vec::new();
        for (key, entry) in &mut self.entries {
            entry.last_step = entry.last_step.min(now + 1);
            entry.is_active &= entry.last_step + ACTIVE_STEPS > now;
            if entry.is_active {
                self.active.add(key, entry.owner);
            } else {
                let is_lasting = !matches!(key.family(), Family::Instances | Family::Allocs);
                idle.push((entry.last_step >= oldest, is_lasting, entry.last_step, entry.id));
            }
        }
        idle.sort_unstable();
        let expired = idle.partition_point(|(has_data, ..)| !has_data);
        idle.truncate(expired.max(idle.len().saturating_sub(self.active_max / 2)));
        if !idle.is_empty() {
            self.forget(&idle.into_iter().map(|(.., id)| id).collect());
        }
    }

    fn has_room(&self, key: &SeriesKey, node: NodeId, priority: Priority) -> bool {
        let free = self.active_max.saturating_sub(self.active.total);
        let (namespace_max, node_max) = match priority {
            Priority::Normal => (2 * free, free / 2),
            Priority::High => (6 * free, 2 * free),
            Priority::Always => return true,
        };
        let of_namespace = key.namespace().and_then(|name| self.active.by_namespace.get(name));
        *of_namespace.unwrap_or(&0) < namespace_max && *self.active.by_node.get(&node).unwrap_or(&0) < node_max
    }

    fn record(&mut self, key: &Arc<SeriesKey>, step: Step, owner: Option<NodeId>, is_active: bool) -> SeriesId {
        let entry = match self.entries.get_mut(key) {
            Some(entry) => entry,
            None => {
                let key = Arc::clone(key);
                self.last_id.0 += 1;
                self.memory_bytes += KEY_BYTES + key.name_bytes();
                Arc::make_mut(&mut self.keys).push((self.last_id, Arc::clone(&key)));
                self.entries.entry(key).or_insert(Entry { id: self.last_id, last_step: step, owner, is_active: false })
            }
        };
        entry.last_step = entry.last_step.max(step);
        if is_active && !entry.is_active {
            (entry.is_active, entry.owner) = (true, owner);
            self.active.add(key, owner);
        }
        entry.id
    }

    fn forget(&mut self, ids: &HashSet<SeriesId>) {
        self.entries.retain(|_, entry| !ids.contains(&entry.id));
        self.keys = Arc::new(self.keys.iter().filter(|(id, _)| !ids.contains(id)).cloned().collect());
        self.memory_bytes = self.keys.iter().map(|(_, key)| KEY_BYTES + key.name_bytes()).sum();
    }
}

impl ActiveCounts {
    fn add(&mut self, key: &SeriesKey, owner: Option<NodeId>) {
        self.total += 1;
        if let Some(name) = key.namespace() {
            match self.by_namespace.get_mut(name) {
                Some(count) => *count += 1,
                None => {
                    self.by_namespace.insert(name.to_owned(), 1);
                }
            }
        }
        if let Some(node) = owner {
            *self.by_node.entry(node).or_default() += 1;
        }
    }
}
