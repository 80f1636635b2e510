//! Shows what the project weighs: product lines by crate and, after a release build, the size of the binary and the
//! crates that took longest to compile.

use crate::build::arch::Arch;
use crate::build::{root, stripped_binary};
use crate::workspace::{self, Package, Source, array, owner};
use anyhow::{Context, Result};
use serde_json::Value;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Cargo's report of the last build with `--timings`.
const CARGO_TIMINGS: &str = "cargo-timings/cargo-timing.html";
/// Seconds by crate, each from the last release build that compiled it.
const COMPILE_TIMES: &str = "target/release-binaries/compile-times.json";
const SLOWEST_SHOWN: usize = 15;

/// The kernel programs are part of the product, but not of the workspace.
const KERNEL_PROGRAMS: &str = "ebpf/programs";

pub fn run() -> Result<()> {
    let mut crates = product_lines(&workspace::packages()?, &workspace::sources()?);
    crates.sort_by_key(|(_, lines)| Reverse(*lines));
    println!("{:>8}  crate", "lines");
    for (directory, lines) in &crates {
        println!("{lines:>8}  {}", directory.display());
    }
    println!("{:>8}  in {} crates, without tests", crates.iter().map(|(_, lines)| lines).sum::<usize>(), crates.len());

    let Ok(binary) = fs::metadata(stripped_binary(Arch::HOST)) else {
        println!("\nFor the binary's size and the slowest crates, run `cargo xtask build --release` first.");
        return Ok(());
    };
    println!("\nThe stripped binary of the last release build has {:.1} MB.\n", binary.len() as f64 / 1e6);
    let mut times: Vec<(String, f64)> = compile_times()?.into_iter().collect();
    times.sort_by(|(_, a), (_, b)| b.total_cmp(a));
    println!("{:>8}  crate", "seconds");
    for (name, seconds) in times.iter().take(SLOWEST_SHOWN) {
        println!("{seconds:>8.0}  {name}");
    }
    println!("{:>8.0}  in {} crates", times.iter().map(|(_, seconds)| seconds).sum::<f64>(), times.len());
    Ok(())
}

/// Physical lines of each crate of the product, by its directory. Tests and benchmarks do not count.
pub fn product_lines(packages: &[Package], sources: &[Source]) -> Vec<(PathBuf, usize)> {
    let test_modules: Vec<PathBuf> = sources.iter().flat_map(|(file, text)| test_modules(file, text)).collect();
    let mut lines: BTreeMap<PathBuf, usize> = BTreeMap::new();
    for (file, text) in sources {
        let directory = owner(packages, file).map_or(Path::new(KERNEL_PROGRAMS), |package| &package.directory);
        let is_product = file.starts_with(directory.join("src")) && !file.starts_with("xtask");
        let is_test =
            workspace::is_test(file) || test_modules.iter().any(|module| file.with_extension("").starts_with(module));
        if is_product && !is_test {
            *lines.entry(directory.to_owned()).or_default() += lines_outside_tests(text);
        }
    }
    lines.into_iter().collect()
}

/// Keeps the compile times of the release build that has just ended. Cargo's own report has only the crates that this
/// build had to compile.
pub fn record_compile_times() -> Result<()> {
    let report = fs::read_to_string(netns::artifacts::target_dir().join(CARGO_TIMINGS))
        .with_context(|| format!("failed to read {CARGO_TIMINGS}"))?;
    let mut times = compile_times()?;
    times.extend(parse_timings(&report).with_context(|| format!("{CARGO_TIMINGS} has an unknown format"))?);
    fs::write(root().join(COMPILE_TIMES), serde_json::to_string(&times)?)
        .with_context(|| format!("failed to write {COMPILE_TIMES}"))
}

fn compile_times() -> Result<BTreeMap<String, f64>> {
    let Ok(text) = fs::read_to_string(root().join(COMPILE_TIMES)) else { return Ok(BTreeMap::new()) };
    serde_json::from_str(&text).with_context(|| format!("failed to parse {COMPILE_TIMES}; delete it"))
}

/// Seconds by package, from the JSON that cargo embeds in its report.
fn parse_timings(report: &str) -> Option<BTreeMap<String, f64>> {
    let (_, json) = report.split_once("const UNIT_DATA = ")?;
    let units: Value = serde_json::Deserializer::from_str(json).into_iter().next()?.ok()?;
    let mut times = BTreeMap::new();
    for unit in array(&units) {
        let seconds = unit["duration"].as_f64()?;
        // A unit that was up to date took no time.
        if seconds > 0.0 {
            *times.entry(unit["name"].as_str()?.to_owned()).or_default() += seconds;
        }
    }
    Some(times)
}

/// The paths, without `.rs`, of the modules that a file declares as `#[cfg(test)] mod name;`.
fn test_modules(file: &Path, text: &str) -> Vec<PathBuf> {
    let is_folder_root = ["lib.rs", "main.rs", "mod.rs"].iter().any(|name| file.ends_with(name));
    let folder = if is_folder_root { file.with_file_name("") } else { file.with_extension("") };
    let items = text.split("#[cfg(test)]\n").skip(1).filter_map(|rest| rest.lines().next());
    items.filter_map(|item| Some(folder.join(item.split_once("mod ")?.1.strip_suffix(';')?))).collect()
}

/// Counts the lines outside top-level blocks that are marked `#[cfg(test)]`. It relies on rustfmt's layout.
fn lines_outside_tests(text: &str) -> usize {
    let mut count = 0;
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        if line != "#[cfg(test)]" {
            count += 1;
        } else if lines.find(|line| !line.starts_with("#[")).is_some_and(|item| item.ends_with('{')) {
            lines.find(|line| *line == "}");
        }
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_product_code_is_counted() {
        let packages =
            ["cli", "cli/client", "tests/sim"].map(|path| Package { directory: path.into(), ..Package::default() });
        let sources = [
            (
                "cli/src/main.rs",
                "#[cfg(test)]\nmod fixtures;\nfn a() {}\n#[cfg(test)]\nmod t {\n    fn b() {\n    }\n}\nfn c() {}\n",
            ),
            ("cli/src/fixtures.rs", "fn d() {}\n"),
            ("cli/src/args/tests.rs", "fn e() {}\n"),
            ("cli/benches/speed.rs", "fn f() {}\n"),
            ("cli/client/src/lib.rs", "fn g() {}\n"),
            ("ebpf/programs/src/lib.rs", "fn h() {}\n"),
            ("tests/sim/src/lib.rs", "fn i() {}\n"),
        ];
        let lines = product_lines(&packages, &sources.map(|(file, text)| (file.into(), text.into())));
        assert_eq!(lines, [("cli".into(), 2), ("cli/client".into(), 1), ("ebpf/programs".into(), 1)]);
    }

    #[test]
    fn the_units_of_a_package_are_added_and_fresh_ones_left_out() {
        let report = r#"<script>const UNIT_DATA = [{"name": "wire", "duration": 1.5}, {"name": "wire", "duration": 2.0},
            {"name": "model", "duration": 0.0}];
            const CONCURRENCY_DATA = [];"#;
        assert_eq!(parse_timings(report), Some([("wire".to_owned(), 3.5)].into()));
        assert_eq!(parse_timings("<html>"), None);
    }
}
