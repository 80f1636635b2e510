//! Discovers the supported and unsupported keys from the block parsers themselves: they are run on a configuration with
//! every block that they have asked for so far, until they ask for nothing new.

use crate::blocks::top_level::settings;
use crate::reader::Reader;
use crate::section::Section;
use std::collections::{BTreeMap, BTreeSet};

/// The name of the top-level section in messages.
pub(crate) const TOP: &str = "the configuration";

/// The only block whose label decides which keys it has, and those labels.
const PLUGIN: &str = "plugin";
const DRIVERS: [&str; 6] = ["docker", "podman", "exec", "raw_exec", "java", "qemu"];

/// The keys of a block. An unsupported key has a hint.
pub(crate) type Keys = BTreeMap<&'static str, Option<&'static str>>;

/// The blocks that parsers have read, by path.
#[derive(Default)]
pub(crate) struct Blocks {
    /// Each block's name and keys.
    pub(crate) known: BTreeMap<String, (&'static str, Keys)>,
    pub(crate) labelled: BTreeSet<String>,
}

impl Blocks {
    pub(crate) fn discover() -> Self {
        let mut blocks = Self::default();
        loop {
            let files = [("all.json".to_owned(), blocks.to_json(""))];
            let mut reader = Reader::new(&files);
            let top = reader.top();
            settings(top, &mut reader);
            if reader.blocks.count() <= blocks.count() {
                return blocks;
            }
            blocks = reader.blocks;
        }
    }

    /// Records the keys that a parser has asked for, and those that it lists as unsupported.
    pub(crate) fn learn(&mut self, section: &Section, unsupported: &[(&'static str, &'static str)]) {
        let (_, keys) = self.known.entry(section.path.clone()).or_insert((section.name, Keys::new()));
        keys.extend(unsupported.iter().map(|(key, hint)| (*key, Some(*hint))));
        keys.extend(section.known.iter().map(|key| (*key, None)));
    }

    fn count(&self) -> usize {
        self.known.values().map(|(_, keys)| keys.len()).sum()
    }

    /// A JSON object in which every supported key of the block is written as a block.
    fn to_json(&self, path: &str) -> String {
        let field = |key: &str| {
            let path = join(path, key);
            if !self.labelled.contains(&path) {
                return format!("\"{key}\":{}", self.to_json(&path));
            }
            let labelled = |label| format!("\"{label}\":{}", self.to_json(&labelled_path(&path, label)));
            format!("\"{key}\":{{{}}}", DRIVERS.map(labelled).join(","))
        };
        let keys = self.known.get(path).into_iter().flat_map(|(_, keys)| keys);
        let fields: Vec<String> = keys.filter(|(_, hint)| hint.is_none()).map(|(key, _)| field(key)).collect();
        format!("{{{}}}", fields.join(","))
    }
}

pub(crate) fn join(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

pub(crate) fn labelled_path(path: &str, label: &str) -> String {
    join(path, if path == PLUGIN { label } else { "NAME" })
}

/// All keys as `block.key`, each with a hint if it is unsupported. Blocks of the same name count as one, which supports
/// what any of them does.
pub fn known_keys() -> Vec<(String, Option<&'static str>)> {
    let mut merged = BTreeMap::new();
    for (block, keys) in Blocks::discover().known.into_values() {
        for (key, hint) in keys {
            let known = merged.entry((block, key)).or_insert(hint);
            *known = hint.and(*known);
        }
    }
    let name = |block: &str, key: &str| join(if block == TOP { "" } else { block }, key);
    merged.into_iter().map(|((block, key), hint)| (name(block, key), hint)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_block_is_found() {
        let all = known_keys();
        let find = |name: &str| all.iter().find(|(known, _)| known == name).map(|(_, hint)| *hint);
        for works in ["data_dir", "client.enabled", "reserved.cores", "config.allow_privileged", "host_volume.path"] {
            assert_eq!(find(works), Some(None), "{works}: {all:?}");
        }
        assert_eq!(find("client.state_dir"), Some(Some("it is always under `data_dir`: remove it")));
        assert_eq!(find("oops"), None);
    }
}
