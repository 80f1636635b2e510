//! Compresses the data path's object for the target's architecture, which saves the binary over 2 MB.

use flate2::Compression;
use flate2::write::DeflateEncoder;
use std::io::Write;
use std::path::PathBuf;
use std::{env, fs};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // `cargo xtask ebpf` builds the objects. That of arm64 has memory barriers.
    let path = format!("objects/{}.bpf.o", env::var("CARGO_CFG_TARGET_ARCH")?);
    println!("cargo::rerun-if-changed={path}");
    let object = fs::read(&path)
        .map_err(|error| format!("failed to read {path}: {error}; meshctl supports amd64 and arm64 only"))?;

    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(&object)?;
    fs::write(PathBuf::from(env::var("OUT_DIR")?).join("datapath.deflate"), encoder.finish()?)?;
    Ok(())
}
