//! A map of bounded size that forgets the entries which were not used for the longest time.
//!
//! New and used entries go to the young half. When that is full it becomes the old half, whose entries are dropped.
//! This approximates LRU without any bookkeeping on a hit.

use foldhash::HashMap;

/// The allocator's overhead for one entry, roughly.
const OVERHEAD_BYTES: usize = 64;

pub(crate) struct BoundedMap<V> {
    young: Half<V>,
    old: Half<V>,
    bytes_max: usize,
}

type Key = Box<[u8]>;

struct Half<V> {
    /// Each value with the size of its entry.
    entries: HashMap<Key, (V, usize)>,
    bytes: usize,
}

impl<V> BoundedMap<V> {
    pub fn new(bytes_max: usize) -> Self {
        Self { young: Half::new(), old: Half::new(), bytes_max }
    }

    pub fn get_mut(&mut self, key: &[u8]) -> Option<&mut V> {
        if !self.young.entries.contains_key(key) {
            let (key, (value, bytes)) = self.old.remove(key)?;
            self.push(key, value, bytes);
        }
        self.young.entries.get_mut(key).map(|(value, _)| value)
    }

    /// `heap_bytes` is the memory that the value owns. It must be less than half of the map's size.
    pub fn insert(&mut self, key: &[u8], value: V, heap_bytes: usize) {
        self.remove(key);
        // A hash table may be half empty.
        let slot_bytes = 2 * size_of::<(Key, (V, usize))>();
        self.push(key.into(), value, key.len() + heap_bytes + slot_bytes + OVERHEAD_BYTES);
    }

    pub fn remove(&mut self, key: &[u8]) {
        self.young.remove(key);
        self.old.remove(key);
    }

    pub fn clear(&mut self) {
        *self = Self::new(self.bytes_max);
    }

    pub fn count(&self) -> usize {
        self.young.entries.len() + self.old.entries.len()
    }

    pub fn bytes(&self) -> usize {
        self.young.bytes + self.old.bytes
    }

    fn push(&mut self, key: Key, value: V, bytes: usize) {
        if self.young.bytes + bytes > self.bytes_max / 2 {
            self.old = std::mem::replace(&mut self.young, Half::new());
        }
        self.young.bytes += bytes;
        self.young.entries.insert(key, (value, bytes));
    }
}

impl<V> Half<V> {
    fn new() -> Self {
        Self { entries: HashMap::default(), bytes: 0 }
    }

    fn remove(&mut self, key: &[u8]) -> Option<(Key, (V, usize))> {
        self.entries.remove_entry(key).inspect(|(_, (_, bytes))| self.bytes -= bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_keys_neither_grows_the_map_nor_evicts_a_key_in_use() {
        let mut map = BoundedMap::new(10_000);
        map.insert(b"hot", 0, 100);
        for number in 0..1_000_u32 {
            map.insert(&number.to_be_bytes(), number, 100);
            assert!(map.bytes() <= 10_000 && map.get_mut(b"hot").is_some(), "{number}");
        }
        assert_eq!(map.get_mut(&999_u32.to_be_bytes()), Some(&mut 999));
        assert_eq!(map.get_mut(&0_u32.to_be_bytes()), None);
    }
}
