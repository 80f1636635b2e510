//! Discovers the native keys from the block parsers themselves: they are run on a configuration with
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

/// The blocks that parsers have read, by path.
#[derive(Default)]
pub(crate) struct Blocks {
    /// Each block's keys.
    pub(crate) known: BTreeMap<String, BTreeSet<&'static str>>,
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

    /// Records the keys that a parser has asked for.
    pub(crate) fn learn(&mut self, section: &Section) {
        self.known.entry(section.path.clone()).or_default().extend(&section.known);
    }

    /// The path of every key, blocks included.
    pub(crate) fn paths(&self) -> impl Iterator<Item = String> {
        self.known.iter().flat_map(|(path, keys)| keys.iter().map(move |key| join(path, key)))
    }

    /// The path of every key that is not a block.
    pub(crate) fn leaves(&self) -> impl Iterator<Item = String> {
        self.paths().filter(|path| !self.known.contains_key(path) && !self.labelled.contains(path))
    }

    fn count(&self) -> usize {
        self.known.values().map(BTreeSet::len).sum()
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
        let fields: Vec<String> = self.known.get(path).into_iter().flatten().map(|key| field(key)).collect();
        format!("{{{}}}", fields.join(","))
    }
}

pub(crate) fn join(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

pub(crate) fn labelled_path(path: &str, label: &str) -> String {
    join(path, if path == PLUGIN { label } else { "NAME" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_block_is_found() {
        let all: BTreeSet<String> = Blocks::discover().leaves().collect();
        for path in
            ["data_dir", "client.reserved.cores", "plugin.docker.config.gc.image", "client.host_volume.NAME.path"]
        {
            assert!(all.contains(path), "{path}: {all:?}");
        }
        assert!(!all.contains("client.reserved"));
    }
}
