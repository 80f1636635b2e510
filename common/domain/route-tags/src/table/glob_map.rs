//! A persistent map from patterns to values. Patterns are indexed by their literal end and beginning, so that a lookup
//! tries only those that can match, however many there are.

use super::trie::Trie;
use crate::glob::{Glob, literal_ends};
use std::sync::Arc;

#[derive(Clone, Debug)]
pub(super) struct GlobMap<V> {
    /// By the reversed suffix, then by the prefix.
    buckets: Trie<Trie<Arc<[Entry<V>]>>>,
}

#[derive(Clone, Debug)]
pub(super) struct Entry<V> {
    glob: Arc<Glob>,
    /// Unique in the map. Of several patterns that match, that with the greatest rank is the first.
    rank: Arc<str>,
    pub value: V,
}

impl<V> Default for GlobMap<V> {
    fn default() -> Self {
        Self { buckets: Trie::default() }
    }
}

impl<V: Clone> GlobMap<V> {
    pub fn is_empty(&self) -> bool {
        self.buckets.is_empty()
    }

    /// The first pattern after `previous` that matches one of the texts.
    pub fn next_match(&self, texts: &[&str], previous: Option<&Entry<V>>) -> Option<&Entry<V>> {
        let mut best: Option<&Entry<V>> = None;
        for text in texts {
            self.buckets.visit_prefixes(text.bytes().rev(), |by_prefix| {
                by_prefix.visit_prefixes(text.bytes(), |bucket| {
                    for entry in bucket.iter() {
                        if previous.is_some_and(|previous| entry.rank >= previous.rank) {
                            continue;
                        }
                        if best.is_none_or(|best| entry.rank > best.rank) && entry.glob.matches_between_ends(text) {
                            best = Some(entry);
                        }
                    }
                });
            });
        }
        best
    }

    pub fn get(&self, pattern: &str) -> Option<&V> {
        let (suffix, prefix) = keys(pattern);
        let bucket = self.buckets.get(&suffix)?.get(prefix)?;
        bucket.iter().find(|entry| entry.glob.pattern == pattern).map(|entry| &entry.value)
    }

    /// Inserts, replaces or removes a value. A pattern is compiled only when it is new.
    pub fn set(&mut self, pattern: &str, rank: &str, value: Option<V>) {
        let (suffix, prefix) = keys(pattern);
        let mut by_prefix = self.buckets.get(&suffix).cloned().unwrap_or_default();
        let mut bucket = by_prefix.get(prefix).map(|bucket| bucket.to_vec()).unwrap_or_default();
        let mut compiled = None;
        if let Some(at) = bucket.iter().position(|entry| entry.glob.pattern == pattern) {
            compiled = Some(bucket.swap_remove(at).glob);
        }
        if let Some(value) = value {
            let glob = compiled.unwrap_or_else(|| Arc::new(Glob::new(pattern)));
            bucket.push(Entry { glob, rank: rank.into(), value });
        }
        by_prefix.set(prefix, (!bucket.is_empty()).then(|| bucket.into()));
        self.buckets.set(&suffix, (!by_prefix.is_empty()).then_some(by_prefix));
    }

    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.buckets.values().flat_map(Trie::values).flat_map(|bucket| bucket.iter()).map(|entry| &entry.value)
    }
}

fn keys(pattern: &str) -> (Vec<u8>, &[u8]) {
    let (prefix, suffix) = literal_ends(pattern);
    (suffix.bytes().rev().collect(), prefix.as_bytes())
}
