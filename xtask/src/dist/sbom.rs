//! Writes the software bill of materials in CycloneDX 1.5, from the same list as the licence notices.
//!
//! Generators that read only Cargo.lock would list build tools, and miss the kernel programs' crates, the web interface's
//! scripts and the C library.

use super::VERSION;
use super::third_party::{Crate, SCRIPTS};
use anyhow::{Context, Result};
use serde_json::{Value, json};
use std::process::Command;

/// The versions of what the compiler links statically.
pub struct Toolchain {
    rust: String,
    glibc: String,
}

impl Toolchain {
    pub fn of_this_machine() -> Result<Self> {
        let rust = second_word(Command::new("rustc").arg("--version"))?;
        let glibc = second_word(Command::new("getconf").arg("GNU_LIBC_VERSION"))?;
        Ok(Self { rust, glibc })
    }
}

/// The document has no time and no serial number, so that the same sources give the same bytes.
pub fn document(crates: &[Crate], toolchain: &Toolchain) -> Value {
    let mut components = Vec::new();
    for package in crates {
        components.push(library("cargo", &package.name, Some(&package.version), &package.license));
    }
    for script in SCRIPTS {
        components.push(library("npm", script.name, script.version, script.license));
    }
    components.push(library("generic", "rust-std", Some(&toolchain.rust), "MIT OR Apache-2.0"));
    components.push(library("generic", "glibc", Some(&toolchain.glibc), "LGPL-2.1-or-later"));

    let references: Vec<&Value> = components.iter().map(|component| &component["bom-ref"]).collect();
    json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {
            "component": {
                "type": "application",
                "bom-ref": "meshctl",
                "name": "meshctl",
                "version": VERSION,
                "licenses": [{ "expression": "Apache-2.0" }],
            },
        },
        "components": components,
        "dependencies": [{ "ref": "meshctl", "dependsOn": references }],
    })
}

fn library(ecosystem: &str, name: &str, version: Option<&str>, license: &str) -> Value {
    let mut purl = format!("pkg:{ecosystem}/{}", name.replace('@', "%40"));
    // Old crates separate alternatives by a slash, which SPDX does not allow.
    let expression = license.split('/').map(str::trim).collect::<Vec<_>>().join(" OR ");
    let mut component = json!({ "type": "library", "name": name, "licenses": [{ "expression": expression }] });
    if let Some(version) = version {
        purl += &format!("@{}", version.replace('+', "%2B"));
        component["version"] = json!(version);
    }
    component["bom-ref"] = json!(purl);
    component["purl"] = json!(purl);
    component
}

fn second_word(command: &mut Command) -> Result<String> {
    let output = netns::run(command)?;
    let word = output.split_whitespace().nth(1);
    word.map(str::to_owned).with_context(|| format!("{command:?} printed no version: {output}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn package_urls_are_escaped_and_licences_are_spdx_expressions() {
        let old = library("cargo", "toml", Some("0.9.0+spec-1.1"), "MIT/Apache-2.0");
        assert_eq!(old["purl"], "pkg:cargo/toml@0.9.0%2Bspec-1.1");
        assert_eq!(old["licenses"][0]["expression"], "MIT OR Apache-2.0");

        let bundled = library("npm", "@dagrejs/graphlib", None, "MIT");
        assert_eq!(bundled["purl"], "pkg:npm/%40dagrejs/graphlib");
        assert!(bundled.get("version").is_none());
    }
}
