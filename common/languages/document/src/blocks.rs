//! Records which blocks and keys the parsers have asked for, by their dotted paths.

use crate::section::Section;
use std::collections::{BTreeMap, BTreeSet};

/// The name of the top-level section in messages.
pub const TOP: &str = "the configuration";

/// The only block whose label decides which keys it has.
const PLUGIN: &str = "plugin";

/// The blocks that parsers have read, by path.
#[derive(Default)]
pub struct Blocks {
    /// Each block's keys.
    pub known: BTreeMap<String, BTreeSet<&'static str>>,
    pub labelled: BTreeSet<String>,
}

impl Blocks {
    /// Records the keys that a parser has asked for.
    pub fn learn(&mut self, section: &Section) {
        self.known.entry(section.path.clone()).or_default().extend(&section.known);
    }

    /// The path of every key, blocks included.
    pub fn paths(&self) -> impl Iterator<Item = String> {
        self.known.iter().flat_map(|(path, keys)| keys.iter().map(move |key| join(path, key)))
    }

    /// The path of every key that is not a block.
    pub fn leaves(&self) -> impl Iterator<Item = String> {
        self.paths().filter(|path| !self.known.contains_key(path) && !self.labelled.contains(path))
    }

    /// The number of known keys in all blocks.
    pub fn count(&self) -> usize {
        self.known.values().map(BTreeSet::len).sum()
    }
}

pub fn join(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

pub fn labelled_path(path: &str, label: &str) -> String {
    join(path, if path == PLUGIN { label } else { "NAME" })
}
