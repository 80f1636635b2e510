//! Lists the files under `assets/` for `include_str!`, so that none can be forgotten.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=assets");
    let mut names = Vec::new();
    collect(Path::new("assets"), &mut names)?;
    names.sort();
    let mut list = String::new();
    for name in names {
        writeln!(list, "({name:?}, include_str!(concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/\", {name:?}))),")?;
    }
    Ok(fs::write(PathBuf::from(env::var("OUT_DIR")?).join("assets.rs"), format!("&[\n{list}]"))?)
}

/// Leaves out type declarations and what editors leave behind.
fn collect(directory: &Path, names: &mut Vec<String>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            collect(&path, names)?;
        } else if path.extension().is_some_and(|extension| ["css", "js", "svg", "txt"].iter().any(|e| extension == *e))
        {
            names.push(path.to_string_lossy().into_owned());
        }
    }
    Ok(())
}
