//! Lists the files under `assets/`, so that none can be forgotten, and compresses them into one stream.

use flate2::Compression;
use flate2::write::DeflateEncoder;
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=assets");
    let mut names = Vec::new();
    collect(Path::new("assets"), &mut names)?;
    names.sort();

    let mut list = String::new();
    let mut texts = String::new();
    for name in names {
        let start = texts.len();
        texts += &fs::read_to_string(&name)?;
        writeln!(list, "({name:?}, {start}..{}),", texts.len())?;
    }
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(texts.as_bytes())?;

    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out_dir.join("assets.deflate"), encoder.finish()?)?;
    Ok(fs::write(out_dir.join("assets.rs"), format!("&[\n{list}]"))?)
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
