//! Collects into ordered maps and sorts slices without compiling another copy of the standard library's sort.
//!
//! The stable sort is several kilobytes of code, and generic over its comparison. Every `sort_by` gets a copy of its own,
//! and so does every `collect` into a `BTreeMap`, which sorts first. The functions here give the same results with far
//! less code. They are somewhat slower for large inputs, so scheduling, the catalog and the data path use the standard ones.

use std::cmp::Ordering;
use std::collections::BTreeMap;

/// Replaces `collect` for a `BTreeMap`. As there, the last value of a repeated key wins.
pub trait CollectMap: Iterator + Sized {
    fn collect_map<K: Ord, V>(self) -> BTreeMap<K, V>
    where
        Self: Iterator<Item = (K, V)>,
    {
        let mut map = BTreeMap::new();
        for (key, value) in self {
            map.insert(key, value);
        }
        map
    }

    /// Stops at the first error.
    fn try_collect_map<K: Ord, V, E>(self) -> Result<BTreeMap<K, V>, E>
    where
        Self: Iterator<Item = Result<(K, V), E>>,
    {
        let mut map = BTreeMap::new();
        for entry in self {
            let (key, value) = entry?;
            map.insert(key, value);
        }
        Ok(map)
    }
}

impl<I: Iterator> CollectMap for I {}

/// Replaces `sort_by` and `sort_by_key`. The sort is stable, and all callers share one copy of it.
pub trait SharedSort<T> {
    fn shared_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    fn shared_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.shared_sort_by(|a, b| key(a).cmp(&key(b)));
    }
}

impl<T> SharedSort<T> for [T] {
    fn shared_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let order = sorted_indexes(self.len(), &mut |a, b| compare(&self[a], &self[b]));
        permute(order, &mut |a, b| self.swap(a, b));
    }
}

/// For each position of the sorted slice, the index of the item that belongs there.
fn sorted_indexes(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut order: Vec<usize> = (0..len).collect();
    order.sort_by(|a, b| compare(*a, *b));
    order
}

/// Moves the item at `order[position]` to `position`, by following each cycle of the permutation once.
fn permute(mut order: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..order.len() {
        let mut position = start;
        loop {
            // A position that points to itself is done.
            let source = std::mem::replace(&mut order[position], position);
            if source == start || source == position {
                break;
            }
            swap(position, source);
            position = source;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn the_order_is_that_of_the_standard_stable_sort(items in vec((0..8u8, any::<u16>()), 0..200)) {
            let mut expected = items.clone();
            expected.sort_by_key(|(key, _)| *key);
            let mut sorted = items;
            sorted.shared_sort_by_key(|(key, _)| *key);
            prop_assert_eq!(sorted, expected);
        }

        #[test]
        fn the_map_is_the_one_that_collect_makes(items in vec((0..32u8, any::<u16>()), 0..100)) {
            let expected: BTreeMap<u8, u16> = items.iter().copied().collect();
            prop_assert_eq!(items.into_iter().collect_map(), expected);
        }
    }

    #[test]
    fn the_first_error_ends_the_collection() {
        let mut entries = [Ok((1, 'a')), Err("first"), Err("second")].into_iter();
        assert_eq!(entries.by_ref().try_collect_map(), Err("first"));
        assert_eq!(entries.len(), 1);
        assert_eq!([Ok::<_, ()>((1, 'a'))].into_iter().try_collect_map(), Ok([(1, 'a')].into()));
    }
}
