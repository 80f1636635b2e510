//! The licence notices of everything that is linked into the binary or embedded in it.

use super::third_party::Crate;
use crate::build::root;
use anyhow::{Context, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

const PREAMBLE: &str = "\
meshctl contains the software listed here. Each entry has its licence and the notices that its authors distribute.
The source of every Rust crate is on crates.io under the same name and version.

The binary is statically linked with the GNU C Library (LGPL-2.1-or-later; https://www.gnu.org/software/libc/) and with
the Rust standard library (MIT OR Apache-2.0). To link with another version of either, build meshctl from its source.
";

pub(super) fn collect(linked: &[Crate]) -> Result<String> {
    let mut crates = BTreeSet::new();
    // Many crates ship the same text, which is printed once.
    let mut texts: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for package in linked {
        let name = format!("{} {}", package.name, package.version);
        crates.insert(format!("{name}: {}\n", package.license));
        for text in licence_files(package.manifest_path.parent().context("a crate without a directory")?)? {
            texts.entry(text).or_default().insert(name.clone());
        }
    }
    let mut notices = format!("{PREAMBLE}\n{}", String::from_iter(crates));
    for (text, users) in texts {
        notices += &format!("\n=== {}\n\n{text}\n", Vec::from_iter(users).join(", "));
    }
    let web = fs::read_to_string(root().join("control/api/ui/assets/licences.txt"))?;
    Ok(format!("{notices}\n=== The web interface\n\n{web}"))
}

fn licence_files(directory: &Path) -> Result<Vec<String>> {
    let mut texts = Vec::new();
    for entry in fs::read_dir(directory)?.flatten() {
        let name = entry.file_name().to_string_lossy().to_uppercase();
        let is_notice =
            ["LICEN", "COPYING", "COPYRIGHT", "NOTICE", "UNLICENSE"].iter().any(|word| name.starts_with(word));
        if is_notice && entry.path().is_file() {
            texts.push(String::from_utf8_lossy(&fs::read(entry.path())?).trim_end().to_owned());
        }
    }
    Ok(texts)
}
