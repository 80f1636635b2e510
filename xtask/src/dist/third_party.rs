//! Lists the software of others that is linked into the binary or embedded in it.

use crate::build::{cargo, root};
use anyhow::{Context, Result};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// A package of `cargo metadata`.
#[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
pub struct Crate {
    pub name: String,
    pub version: String,
    pub license: String,
    pub manifest_path: PathBuf,
}

/// An npm package of which control/api/ui/assets has a copy.
pub struct Script {
    pub name: &'static str,
    /// `None` if it comes bundled inside another package, which does not say.
    pub version: Option<&'static str>,
    pub license: &'static str,
}

pub const SCRIPTS: [Script; 8] = [
    Script { name: "@dagrejs/dagre", version: Some("3.1.5"), license: "MIT" },
    Script { name: "@dagrejs/graphlib", version: None, license: "MIT" },
    Script { name: "@xterm/xterm", version: Some("6.0.0"), license: "MIT" },
    Script { name: "htm", version: Some("3.1.1"), license: "Apache-2.0" },
    Script { name: "preact", version: None, license: "MIT" },
    Script { name: "prism-code-editor", version: Some("5.4.1"), license: "MIT" },
    Script { name: "prismjs", version: None, license: "MIT" },
    Script { name: "uplot", version: Some("1.6.32"), license: "MIT" },
];

/// The crates of the binary and of the kernel programs, on any architecture.
pub fn crates() -> Result<Vec<Crate>> {
    let mut crates = BTreeSet::new();
    for directory in ["cli", "ebpf/programs"] {
        crates.extend(linked(directory)?);
    }
    Ok(crates.into_iter().collect())
}

fn linked(directory: &str) -> Result<Vec<Crate>> {
    let ask = |arguments: &[&str]| netns::run(cargo().current_dir(root().join(directory)).args(arguments));
    let targets = ["--target", "x86_64-unknown-linux-gnu", "--target", "aarch64-unknown-linux-gnu"];
    let tree =
        ask(&[&["tree", "--locked", "--edges", "normal,no-proc-macro", "--prefix", "none"][..], &targets].concat())?;
    let names: BTreeSet<Vec<&str>> = tree.lines().map(|line| line.split(' ').take(2).collect()).collect();
    let metadata: Value = serde_json::from_str(&ask(&["metadata", "--locked", "--format-version", "1"])?)?;
    let is_linked = |package: &&Value| {
        let text = |name: &str| package[name].as_str().unwrap_or_default();
        !package["source"].is_null() && names.contains(&vec![text("name"), &format!("v{}", text("version"))])
    };
    let packages = metadata["packages"].as_array().context("cargo listed no packages")?.iter().filter(is_linked);
    packages
        .map(|package| Crate::deserialize(package).with_context(|| format!("failed to read {}", package["id"])))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    /// Each copy names its package and version in its first line, as in `// htm 3.1.1 (Apache-2.0) …`.
    #[test]
    fn the_list_of_scripts_has_the_versions_of_the_copies() {
        let assets = root().join("control/api/ui/assets");
        let files = [assets.join("vendor"), assets].into_iter().flat_map(|folder| fs::read_dir(folder).unwrap());
        let texts = files.filter_map(|file| fs::read_to_string(file.unwrap().path()).ok());
        let copied: BTreeSet<String> = texts
            .filter_map(|text| {
                let line = text.lines().next().filter(|line| line.contains("see licences.txt"))?;
                let mut words = line.split(' ').skip(2);
                Some(format!("{} {}", words.next()?, words.next()?.trim_matches(['(', ')', ':', ','])))
            })
            .collect();
        let listed = SCRIPTS.iter().filter_map(|script| Some(format!("{} {}", script.version?, script.license)));
        assert_eq!(copied, listed.collect());
    }
}
