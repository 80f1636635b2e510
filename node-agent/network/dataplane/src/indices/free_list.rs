//! Free ranges in the array of ring slots.

use abi::maps::RING_SLOTS_MAX;
use std::collections::BTreeMap;

/// Length of each free range, by its start. No two ranges are adjacent.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct FreeList(BTreeMap<u32, u32>);

impl Default for FreeList {
    fn default() -> Self {
        Self::between(&BTreeMap::new())
    }
}

impl FreeList {
    /// The free ranges between slabs, which are given as lengths by start.
    pub fn between(slabs: &BTreeMap<u32, u32>) -> Self {
        let mut gaps = BTreeMap::new();
        let mut free = 0;
        // An empty slab at the end of the array closes the last gap.
        for (base, length) in slabs.iter().map(|(base, length)| (*base, *length)).chain([(RING_SLOTS_MAX, 0)]) {
            if base > free {
                gaps.insert(free, base - free);
            }
            free = free.max(base.saturating_add(length));
        }
        Self(gaps)
    }

    /// Takes `length` slots from the first range that is long enough.
    pub fn allocate(&mut self, length: u32) -> Option<u32> {
        let (base, size) = self.0.iter().find(|(_, size)| **size >= length).map(|(base, size)| (*base, *size))?;
        self.0.remove(&base);
        if size > length {
            self.0.insert(base + length, size - length);
        }
        Some(base)
    }

    pub fn free(&mut self, base: u32, length: u32) {
        // Merge the slab with the free ranges that touch it on either side.
        let before = self.0.range(..base).next_back().filter(|(before, size)| *before + **size == base);
        let start = before.map_or(base, |(before, _)| *before);
        let slab_end = base + length;
        let length_after = self.0.remove(&slab_end).unwrap_or(0);
        self.0.insert(start, slab_end + length_after - start);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// After any sequence of operations, the gaps are the same as when computed from the slabs.
        #[test]
        fn the_free_list_is_the_complement_of_the_slabs(steps in prop::collection::vec((any::<bool>(), 1..5_000_u32), 1..60)) {
            let mut gaps = FreeList::default();
            let mut slabs = BTreeMap::new();
            for (take, number) in steps {
                if take || slabs.is_empty() {
                    let base = gaps.allocate(number).expect("room for sixty");
                    slabs.insert(base, number);
                } else {
                    let base = *slabs.keys().nth(number as usize % slabs.len()).expect("one of them");
                    gaps.free(base, slabs.remove(&base).expect("is there"));
                }
                prop_assert_eq!(&gaps, &FreeList::between(&slabs));
            }
        }
    }

    #[test]
    fn a_slab_beyond_the_end_or_over_another_takes_nothing_twice() {
        let slabs = BTreeMap::from([(10, 20), (15, 5), (RING_SLOTS_MAX - 5, 10)]);
        assert_eq!(FreeList::between(&slabs), FreeList(BTreeMap::from([(0, 10), (30, RING_SLOTS_MAX - 35)])));
        assert_eq!(FreeList::default().allocate(RING_SLOTS_MAX + 1), None);
    }
}
