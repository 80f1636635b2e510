//! Discovers the native keys from the block parsers themselves: they are run on a configuration with
//! every block that they have asked for so far, until they ask for nothing new.

use crate::blocks::top_level::settings;
use document::Reader;
use document::blocks::{Blocks, join, labelled_path};

/// The labels of the `plugin` block, each of which has keys of its own.
const DRIVERS: [&str; 6] = ["docker", "podman", "exec", "raw_exec", "java", "qemu"];

/// Returns every block and key that the parsers know.
pub(crate) fn discover() -> Blocks {
    let mut blocks = Blocks::default();
    loop {
        let files = [("all.json".to_owned(), to_json(&blocks, ""))];
        let mut reader = Reader::new(&files);
        let top = reader.top();
        settings(top, &mut reader);
        if reader.blocks.count() <= blocks.count() {
            return blocks;
        }
        blocks = reader.blocks;
    }
}

/// A JSON object in which every supported key of the block is written as a block.
fn to_json(blocks: &Blocks, path: &str) -> String {
    let mut fields = Vec::new();
    for key in blocks.known.get(path).into_iter().flatten() {
        let path = join(path, key);
        let body = if blocks.labelled.contains(&path) {
            let labels = DRIVERS.map(|label| format!("\"{label}\":{}", to_json(blocks, &labelled_path(&path, label))));
            format!("{{{}}}", labels.join(","))
        } else {
            to_json(blocks, &path)
        };
        fields.push(format!("\"{key}\":{body}"));
    }
    format!("{{{}}}", fields.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_block_is_found() {
        let all: BTreeSet<String> = discover().leaves().collect();
        for path in
            ["data_dir", "client.reserved.cores", "plugin.docker.config.gc.image", "client.host_volume.NAME.path"]
        {
            assert!(all.contains(path), "{path}: {all:?}");
        }
        assert!(!all.contains("client.reserved"));
    }
}
