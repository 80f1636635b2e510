//! The settings that there are, learned from the readers themselves: they are shown a configuration with every block
//! that they have asked for so far, until they ask for nothing new.

use crate::reader::{Reader, settings};
use crate::section::Section;
use std::collections::{BTreeMap, BTreeSet};

/// How deep blocks are nested at most.
const DEPTH_MAX: usize = 5;

/// The drivers, which are the only labels with a meaning.
const LABELS: [&str; 6] = ["docker", "podman", "exec", "raw_exec", "java", "qemu"];

/// What each block may hold, by its name.
#[derive(Default)]
pub struct Blocks {
    known: BTreeMap<&'static str, BTreeMap<&'static str, Option<&'static str>>>,
    /// The blocks that have labels.
    pub labelled: BTreeSet<&'static str>,
}

impl Blocks {
    /// Notes what a reader has asked for. Drivers have blocks of the same name; what one of them knows counts.
    pub fn learn(&mut self, section: &Section, unsupported: &[(&'static str, &'static str)]) {
        let keys = self.known.entry(section.name).or_default();
        for (key, hint) in unsupported {
            keys.entry(key).or_insert(Some(hint));
        }
        keys.extend(section.known.iter().map(|key| (*key, None)));
    }

    fn count(&self) -> usize {
        self.known.values().map(BTreeMap::len).sum()
    }

    /// JSON with every known key of a block as a block.
    fn written(&self, block: &str, depth: usize) -> String {
        let keys = self.known.get(block).filter(|_| depth < DEPTH_MAX).into_iter().flatten();
        let field = |key: &str| {
            let inner = self.written(key, depth + 1);
            if !self.labelled.contains(key) {
                return format!("{key:?}:{inner}");
            }
            format!("{key:?}:{{{}}}", LABELS.map(|label| format!("{label:?}:{inner}")).join(","))
        };
        let fields: Vec<String> = keys.filter(|(_, hint)| hint.is_none()).map(|(key, _)| field(key)).collect();
        format!("{{{}}}", fields.join(","))
    }
}

/// All settings as `block.key`, each with what to do instead if it is refused.
pub fn known_keys() -> Vec<(String, Option<&'static str>)> {
    let mut blocks = Blocks::default();
    loop {
        let files = [("all.json".to_owned(), blocks.written(TOP, 0))];
        let mut reader = Reader::new(&files);
        let top = reader.top();
        settings(top, &mut reader);
        if reader.blocks.count() <= blocks.count() {
            break;
        }
        blocks = reader.blocks;
    }
    let named = |block: &str, key: &str| if block == TOP { key.to_owned() } else { format!("{block}.{key}") };
    let keys = blocks.known.iter().flat_map(|(block, keys)| keys.iter().map(move |(key, hint)| (block, key, hint)));
    keys.map(|(block, key, hint)| (named(block, key), *hint)).collect()
}

/// The name of the section with what stands at the top of the files.
pub const TOP: &str = "the configuration";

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
        assert_eq!(find("client.state_dir"), Some(Some("it lies in `data_dir`: leave it out")));
        assert_eq!(find("oops"), None);
    }
}
