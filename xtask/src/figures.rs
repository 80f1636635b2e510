//! Keeps the figures of the docs equal to what the benchmarks measured.
//!
//! ```text
//!   bench NAME ──> target/bench/NAME.json ── figures ──> tests/bench/results.json ──> docs/figures.md, README.md
//! ```
//!
//! The results are checked in, so that `tidy` can tell whether a page still shows them. The pages' prose is written by
//! hand; only the blocks between `<!-- figures: NAME -->` and `<!-- end of figures -->` are generated.

mod peers;
mod results;
mod tables;

use crate::bench::Benchmark;
use crate::build::root;
use anyhow::{Context, Result, ensure};
use bench_report::Report;
use clap::ValueEnum;
use results::{Measured, Origin, Results, Run};
use serde_json::Value;
use std::fs;

pub const RESULTS: &str = "tests/bench/results.json";
const FIGURES: &str = "docs/figures.md";
const PAGES: [&str; 2] = [FIGURES, "README.md"];
const START: &str = "<!-- figures: ";
const END: &str = "<!-- end of figures -->";

/// Adds to a benchmark's file where it has run, on which code, and beside which versions of its peers. Only a run that
/// came to its end has this record.
pub fn record_run(name: &str, arguments: &[String]) -> Result<()> {
    let path = Report::path(name);
    let mut file: Value = serde_json::from_slice(&fs::read(&path)?)?;
    file["run"] = serde_json::to_value(Run { origin: Origin::here()?, arguments: arguments.to_vec() })?;
    for row in file["rows"].as_array_mut().into_iter().flatten() {
        record_peers(&mut row["baselines"])?;
        record_peers(&mut row["references"])?;
    }
    fs::write(&path, serde_json::to_vec_pretty(&file)?).with_context(|| format!("failed to write {}", path.display()))
}

fn record_peers(all_series: &mut Value) -> Result<()> {
    for series in all_series.as_array_mut().into_iter().flatten() {
        if let Some(peer) = peers::with_version(series["name"].as_str().unwrap_or_default())? {
            series["peer"] = peer.into();
        }
    }
    Ok(())
}

pub fn has_finished(name: &str) -> bool {
    last_run(name).is_ok()
}

/// Stores the last run of every benchmark that docs/figures.md has a block for, and writes the pages.
pub fn update() -> Result<()> {
    let page = read(FIGURES)?;
    let names = Benchmark::value_variants().iter().map(|benchmark| benchmark.name());
    let is_shown = |name: &str| page.contains(&format!("{START}{name} -->"));
    let shown = names.filter(|name| is_shown(name));
    let mut results = Results::of(shown.map(|name| last_run(&name)).collect::<Result<_>>()?)?;
    results.keep_parts(stored_results()?, is_shown);
    store(&results)
}

/// Like [`update`], but keeps the stored results of all other benchmarks.
pub fn update_one(benchmark: Benchmark) -> Result<()> {
    let mut results = stored_results()?;
    results.add(last_run(&benchmark.name())?)?;
    store(&results)
}

fn store(results: &Results) -> Result<()> {
    fs::write(root().join(RESULTS), results.to_json()?).with_context(|| format!("failed to write {RESULTS}"))?;
    write_pages()
}

/// Writes the pages from the stored results.
pub fn write_pages() -> Result<()> {
    let results = stored_results()?;
    for page in PAGES {
        fs::write(root().join(page), fill(&read(page)?, &results)?)
            .with_context(|| format!("failed to write {page}"))?;
    }
    Ok(())
}

/// Fails unless the pages show the stored results, all of them.
pub fn check_pages() -> Result<()> {
    let results = stored_results()?;
    for page in PAGES {
        let text = read(page)?;
        ensure!(fill(&text, &results)? == text, "the figures of {page} differ from {RESULTS}; run `cargo xtask docs`");
    }
    let figures = read(FIGURES)?;
    for name in results.benchmarks.keys() {
        ensure!(figures.contains(&format!("{START}{name} -->")), "{FIGURES} lacks a block for the benchmark {name}");
    }
    Ok(())
}

fn last_run(name: &str) -> Result<Measured> {
    let path = Report::path(name);
    let advice = || format!("{} has no finished run; run `cargo xtask bench {name}`", path.display());
    serde_json::from_slice(&fs::read(&path).with_context(advice)?).with_context(advice)
}

fn stored_results() -> Result<Results> {
    serde_json::from_str(&read(RESULTS)?).with_context(|| format!("failed to parse {RESULTS}"))
}

fn read(file: &str) -> Result<String> {
    fs::read_to_string(root().join(file)).with_context(|| format!("failed to read {file}"))
}

/// Replaces the content of each generated block.
fn fill(page: &str, results: &Results) -> Result<String> {
    let mut pieces = page.split(START);
    let mut filled = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (name, rest) = piece.split_once(" -->").with_context(|| format!("`{START}` lacks its ` -->`"))?;
        let (_, prose) = rest.split_once(END).with_context(|| format!("the block {name} lacks `{END}`"))?;
        filled += &format!("{START}{name} -->\n\n{}\n{END}{prose}", tables::block(name, results)?);
    }
    Ok(filled)
}

#[cfg(test)]
mod tests;
