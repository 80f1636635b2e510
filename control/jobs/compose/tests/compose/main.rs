//! Loads and translates projects whose files are in memory.

#[cfg(test)]
mod docker;
#[cfg(test)]
mod lifecycle;
#[cfg(test)]
mod translation;

use compose::{Entry, Files, Owner};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

struct Memory(BTreeMap<PathBuf, String>);

impl Memory {
    /// `text` begins with compose.yaml. A line `=== NAME` begins another file.
    fn new(directory: &Path, text: &str) -> Self {
        let text = format!("compose.yaml\n{text}");
        let files = text.split("\n=== ").filter_map(|file| file.split_once('\n'));
        Self(files.map(|(name, content)| (directory.join(name), format!("{content}\n"))).collect())
    }
}

impl Files for Memory {
    fn read(&self, path: &Path, _: usize) -> Result<Vec<u8>, String> {
        self.0.get(path).map(|text| text.clone().into_bytes()).ok_or_else(|| "no such file".to_owned())
    }

    fn inspect(&self, path: &Path, _: bool) -> Result<Entry, String> {
        let owner = Owner { uid: 1000, gid: 1000, mode: 0o755 };
        let below = self.0.keys().filter_map(|file| file.strip_prefix(path).ok()?.iter().next()?.to_str());
        let names: BTreeSet<String> = below.map(str::to_owned).collect();
        Ok(match (self.0.contains_key(path), names.is_empty()) {
            (true, _) => Entry::File(owner),
            (false, true) => Entry::Missing,
            (false, false) => Entry::Directory(owner, Vec::from_iter(names)),
        })
    }
}
