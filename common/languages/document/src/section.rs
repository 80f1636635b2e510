//! One block of the configuration. Readers take out the keys that they know; whatever is left over is an
//! unknown key.

use crate::syntax::tree::{Entry, Kind, Position, Value};

pub struct Section {
    pub name: &'static str,
    pub at: Position,
    /// The enclosing blocks and this one, such as `client.reserved`. Empty for the top level.
    pub path: String,
    entries: Vec<Entry>,
    /// Every key that was asked for so far: used to suggest corrections.
    pub known: Vec<&'static str>,
}

impl Section {
    /// A section from the merged entries of all blocks with this name.
    pub fn new(name: &'static str, at: Position, entries: Vec<Entry>) -> Self {
        Self { name, at, path: String::new(), entries, known: Vec::new() }
    }

    pub fn at_path(self, path: String) -> Self {
        Self { path, ..self }
    }

    pub fn has(&self, key: &str) -> bool {
        self.entries.iter().any(|entry| entry.is(key))
    }

    /// Where the key is first set, or else where this section begins.
    pub fn position_of(&self, key: &str) -> Position {
        self.entries.iter().find(|entry| entry.is(key)).map_or(self.at, |entry| entry.at)
    }

    /// All entries of a key, in the order of the files.
    pub fn take(&mut self, key: &'static str) -> Vec<Entry> {
        self.known.push(key);
        self.entries.extract_if(.., |entry| entry.is(key)).collect()
    }

    /// Removes the entries that no parser has taken.
    pub fn take_remaining(&mut self) -> Vec<Entry> {
        std::mem::take(&mut self.entries)
    }

    /// The known key that is most similar to a misspelt one.
    pub fn nearest(&self, key: &str) -> Option<&'static str> {
        usertext::nearest(key, self.known.iter().copied())
    }
}

/// Merges the maps of one key. The error is the position of a value that is not a map.
pub fn merge_maps(entries: Vec<Entry>) -> Result<Vec<Entry>, Position> {
    let mut merged = Vec::new();
    for entry in entries {
        flatten(entry.value, &mut merged)?;
    }
    Ok(merged)
}

/// JSON converted from HCL wraps blocks in lists.
fn flatten(value: Value, into: &mut Vec<Entry>) -> Result<(), Position> {
    match value.kind {
        Kind::Map(entries) => into.extend(entries),
        Kind::List(items) => {
            for item in items {
                flatten(item, into)?;
            }
        }
        _ => return Err(value.at),
    }
    Ok(())
}
