//! A persistent radix tree, which finds the keys that are prefixes of a text. A change copies only the nodes on the way
//! to its key, and a clone shares all of them.

use std::sync::Arc;

/// Labels are stored in their node, to save a cache miss. Longer ones are spread over a chain of nodes.
const LABEL_BYTES_MAX: usize = 23;

#[derive(Clone, Debug)]
pub(super) struct Trie<V> {
    /// The bytes between the parent's key and this node's. Only that of the root may be empty.
    label: Label,
    value: Option<V>,
    /// Sorted by their labels, whose first bytes differ.
    children: Option<Arc<[Trie<V>]>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Label {
    bytes: [u8; LABEL_BYTES_MAX],
    length: u8,
}

impl Label {
    /// As much of the beginning as fits.
    fn of(text: &[u8]) -> Self {
        let mut label = Self { length: text.len().min(LABEL_BYTES_MAX) as u8, ..Self::default() };
        for (to, from) in label.bytes.iter_mut().zip(text) {
            *to = *from;
        }
        label
    }

    fn as_slice(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length)]
    }
}

impl<V> Default for Trie<V> {
    fn default() -> Self {
        Self { label: Label::default(), value: None, children: None }
    }
}

impl<V: Clone> Trie<V> {
    pub fn is_empty(&self) -> bool {
        self.value.is_none() && self.children.is_none()
    }

    /// Visits the values of all keys with which the text begins, the shortest first.
    #[inline]
    pub fn visit_prefixes<'a>(&'a self, mut text: impl Iterator<Item = u8>, mut visit: impl FnMut(&'a V)) {
        let mut node = self;
        let mut label = self.label.as_slice();
        while label.iter().all(|byte| text.next() == Some(*byte)) {
            if let Some(value) = &node.value {
                visit(value);
            }
            let Some(child) = text.next().and_then(|first| node.child(first)) else { return };
            (node, label) = (child, &child.label.as_slice()[1..]);
        }
    }

    pub fn get(&self, key: &[u8]) -> Option<&V> {
        match key.strip_prefix(self.label.as_slice())? {
            [] => self.value.as_ref(),
            rest => self.child(rest[0])?.get(rest),
        }
    }

    /// Inserts, replaces or removes a value.
    pub fn set(&mut self, key: &[u8], value: Option<V>) {
        if self.is_empty() {
            self.label = Label::of(key);
        }
        let common = self.label.as_slice().iter().zip(key).take_while(|(one, other)| one == other).count();
        self.split_at(common);
        match &key[common..] {
            [] => self.value = value,
            rest => self.set_in_child(rest, value),
        }
        self.merge_with_only_child();
    }

    /// All values, sorted by key.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        let mut pending = vec![self];
        let nodes = std::iter::from_fn(move || {
            let node = pending.pop()?;
            pending.extend(node.children().iter().rev());
            Some(node)
        });
        nodes.filter_map(|node| node.value.as_ref())
    }

    fn children(&self) -> &[Self] {
        self.children.as_deref().unwrap_or_default()
    }

    fn position(&self, first: u8) -> Result<usize, usize> {
        self.children().binary_search_by_key(&first, |child| child.label.bytes[0])
    }

    fn child(&self, first: u8) -> Option<&Self> {
        self.children().get(self.position(first).ok()?)
    }

    /// Shortens the label, and moves the node's contents to a child with the rest of it.
    fn split_at(&mut self, length: usize) {
        let (kept, rest) = self.label.as_slice().split_at(length);
        if !rest.is_empty() {
            let child = Self { label: Label::of(rest), value: self.value.take(), children: self.children.take() };
            (self.label, self.children) = (Label::of(kept), Some(Arc::from([child])));
        }
    }

    fn set_in_child(&mut self, key: &[u8], value: Option<V>) {
        let mut children = self.children().to_vec();
        let index = self.position(key[0]).unwrap_or_else(|index| {
            children.insert(index, Self::default());
            index
        });
        children[index].set(key, value);
        children.retain(|child| !child.is_empty());
        self.children = (!children.is_empty()).then(|| children.into());
    }

    fn merge_with_only_child(&mut self) {
        let (None, [child]) = (&self.value, self.children()) else { return };
        let label = [self.label.as_slice(), child.label.as_slice()].concat();
        if label.len() <= LABEL_BYTES_MAX {
            *self = Self { label: Label::of(&label), ..child.clone() };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    const KEY: &str = "(|a{21,25}|a{46})[ab]{0,4}";

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn a_trie_behaves_like_an_ordered_map(changes in proptest::collection::vec((KEY, any::<bool>()), 0..40), text in KEY) {
            let mut trie = Trie::default();
            let mut map = BTreeMap::new();
            for (number, (key, is_set)) in changes.iter().enumerate() {
                let snapshot = trie.clone();
                let before = map.clone();
                trie.set(key.as_bytes(), is_set.then_some(number));
                let _ = if *is_set { map.insert(key, number) } else { map.remove(key) };
                prop_assert!(trie.values().eq(map.values()) && snapshot.values().eq(before.values()));
                prop_assert_eq!(trie.get(text.as_bytes()), map.get(&text));
                let mut found = Vec::new();
                trie.visit_prefixes(text.bytes(), |value| found.push(value));
                prop_assert!(found.into_iter().eq(map.iter().filter(|(key, _)| text.starts_with(**key)).map(|(_, value)| value)));
            }
            map.keys().for_each(|key| trie.set(key.as_bytes(), None));
            prop_assert!(trie.is_empty());
        }
    }
}
