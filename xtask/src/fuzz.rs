//! Runs the fuzz targets with libFuzzer, which changes inputs so that they take new paths through the code.
//!
//! What it finds is kept in target/fuzz and read again by the next run. `cargo xtask test` runs the same targets without
//! it, on the corpus beside each.

use crate::build::{cargo, root, run as call};
use crate::setup;
use anyhow::{Context, Result, ensure};
use std::fs;
use std::path::Path;

/// The packages of fuzz targets.
const PACKAGES: [&str; 8] = [
    "ebpf/packet/fuzz",
    "control/process/server/fuzz",
    "control/jobs/jobspec/fuzz",
    "common/net/http-codec/fuzz",
    "common/domain/route-tags/fuzz",
    "common/languages/template/fuzz",
    "node-agent/daemons/connect/fuzz",
    "node-agent/network/dns/fuzz",
];
/// Files that the tests of the wire format read. They are a start for the decoders' targets.
const FIXTURES: &str = "proto/wire/tests/fixtures";

/// Runs one target, or each in turn, for so many seconds. Fails at the first input that a target cannot take.
pub fn run(seconds: u64, wanted: Option<&str>) -> Result<()> {
    let all = targets()?;
    let chosen: Vec<_> = all.iter().filter(|(_, name)| wanted.is_none_or(|wanted| name == wanted)).collect();
    let names = || all.iter().map(|(_, name)| name.as_str()).collect::<Vec<_>>().join(", ");
    ensure!(!chosen.is_empty(), "no fuzz target {}; there are: {}", wanted.unwrap_or_default(), names());
    setup::cargo_fuzz()?;
    chosen.into_iter().try_for_each(|(package, name)| fuzz(package, name, seconds))
}

/// Every target with its package.
fn targets() -> Result<Vec<(&'static str, String)>> {
    let mut found = Vec::new();
    for package in PACKAGES {
        let files = fs::read_dir(root().join(package).join("fuzz_targets")).context("no fuzz targets")?;
        let names = files.flatten().filter_map(|file| Some(file.path().file_stem()?.to_str()?.to_owned()));
        found.extend(names.map(|name| (package, name)));
    }
    found.sort();
    Ok(found)
}

fn fuzz(package: &str, name: &str, seconds: u64) -> Result<()> {
    println!("fuzzing {name} for {seconds} s");
    let found = Path::new("target/fuzz/corpus").join(name);
    let kept = Path::new(package).join("corpus").join(name);
    fs::create_dir_all(root().join(&found))?;
    // With the libraries of the binary.
    fs::copy(root().join("Cargo.lock"), root().join(package).join("Cargo.lock"))?;
    let mut fuzzer = cargo();
    // Address sanitizers need a nightly compiler, and look for mistakes that safe code does not have.
    fuzzer.args(["fuzz", "run", "--sanitizer", "none", "--fuzz-dir", package]);
    fuzzer.arg("--target-dir").arg(root().join("target/fuzz/build"));
    fuzzer
        .arg(name)
        .arg(found)
        .args([&kept, Path::new(FIXTURES)].into_iter().filter(|from| root().join(from).is_dir()));
    fuzzer.args(["--", "-verbosity=0", "-print_final_stats=1"]).arg(format!("-max_total_time={seconds}"));
    let advice = || format!("once {name} takes the input, copy that to {}, where the tests find it", kept.display());
    call(&mut fuzzer).with_context(advice)
}
