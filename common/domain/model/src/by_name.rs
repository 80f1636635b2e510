//! A map for the few tasks or checks of an allocation.

use ordered::SharedSort;
use std::fmt;
use std::ops::Index;

/// More tasks or checks than this are rare in one allocation.
const PREALLOCATED_MAX: usize = 16;

/// Values in the order of their names, each name once, in exactly the memory that they need. A `BTreeMap` allocates
/// space for eleven entries at once, which would be most of an allocation's memory on every server.
#[derive(Clone, PartialEq, Eq)]
pub struct ByName<T>(Box<[(String, T)]>);

impl<T> ByName<T> {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, name: &str) -> Option<&T> {
        self.position(name).ok().map(|at| &self.0[at].1)
    }

    pub fn get_mut(&mut self, name: &str) -> Option<&mut T> {
        self.position(name).ok().map(|at| &mut self.0[at].1)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&String, &T)> {
        self.0.iter().map(|(name, value)| (name, value))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&String, &mut T)> {
        self.0.iter_mut().map(|(name, value)| (&*name, value))
    }

    pub fn keys(&self) -> impl Iterator<Item = &String> {
        self.0.iter().map(|(name, _)| name)
    }

    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|(_, value)| value)
    }

    fn position(&self, name: &str) -> Result<usize, usize> {
        self.0.binary_search_by(|(key, _)| key.as_str().cmp(name))
    }
}

impl<T> Default for ByName<T> {
    fn default() -> Self {
        Self(Box::default())
    }
}

/// If several values have the same name, the last one is kept, as in other maps.
impl<T> From<Vec<(String, T)>> for ByName<T> {
    fn from(mut values: Vec<(String, T)>) -> Self {
        values.reverse();
        values.shared_sort_by(|(one, _), (other, _)| one.cmp(other));
        values.dedup_by(|(one, _), (other, _)| one == other);
        Self(values.into())
    }
}

impl<T, const N: usize> From<[(String, T); N]> for ByName<T> {
    fn from(values: [(String, T); N]) -> Self {
        Vec::from(values).into()
    }
}

impl<T> FromIterator<(String, T)> for ByName<T> {
    fn from_iter<I: IntoIterator<Item = (String, T)>>(values: I) -> Self {
        // Filters give only an upper bound. Shrinking a vector is slower than allocating the right size.
        let values = values.into_iter();
        let mut all = Vec::with_capacity(values.size_hint().1.unwrap_or_default().min(PREALLOCATED_MAX));
        all.extend(values);
        all.into()
    }
}

impl<T> IntoIterator for ByName<T> {
    type Item = (String, T);
    type IntoIter = std::vec::IntoIter<(String, T)>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

/// Panics if there is no such name.
impl<T> Index<&str> for ByName<T> {
    type Output = T;

    fn index(&self, name: &str) -> &T {
        self.get(name).expect("no entry with this name")
    }
}

impl<T: fmt::Debug> fmt::Debug for ByName<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn behaves_like_an_ordered_map() {
        let entries = [("b", 1), ("a", 2), ("c", 3), ("b", 4), ("a", 5)].map(|(name, value)| (name.to_owned(), value));
        let ours = ByName::from(entries.clone());
        let theirs = BTreeMap::from(entries);
        assert!(ours.iter().eq(&theirs));
        for name in ["", "a", "b", "bb", "c", "d"] {
            assert_eq!(ours.get(name), theirs.get(name), "{name}");
        }
    }
}
