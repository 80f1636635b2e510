//! Runs the checks that CI has no time for, each as a process of its own, and prints their verdicts.
//!
//! A verdict is stored as soon as its part ends, together with a digest of the sources. So a run that was interrupted
//! resumes at the part that it was in, and a change of the sources starts over.
//!
//! The labs mostly wait, so the release is compiled meanwhile, with the CPU time that they leave.

use crate::bench::Benchmark;
use crate::build::{self, root};
use crate::dist::acceptance::Check;
use anyhow::{Context, Result, ensure};
use bench_report::Report;
use clap::ValueEnum;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::thread;
use std::time::Instant;

const DIRECTORY: &str = "target/release-check";
const FUZZ_SECONDS: &str = "10";

/// What to do with the parts that have passed for the same sources.
#[derive(Clone, Copy, PartialEq)]
pub enum Passed {
    Skip,
    RunAgain,
}

struct Part {
    name: String,
    /// Of `cargo xtask`.
    arguments: Vec<String>,
    benchmark: Option<Benchmark>,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq)]
enum Stage {
    /// Compiles the release, at idle priority.
    Build,
    /// Needs no release, and runs during its build.
    Test,
    /// Needs the release, or a quiet machine.
    AfterBuild,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Verdict {
    Passed,
    /// A benchmark ran to its end, and missed this many targets. That is reported, but does not stop a release.
    MissedTargets(usize),
    Failed,
}

#[derive(Default, Serialize, Deserialize)]
struct Progress {
    sources: String,
    /// Verdicts and seconds, by the name of the part.
    results: BTreeMap<String, (Verdict, u64)>,
}

/// Runs the parts that `words` select, or all. Goes on after a failure; the exit code is 1 if there was one.
pub fn run(words: &[String], passed: Passed) -> Result<ExitCode> {
    let all = parts();
    let selected = select(&all, words)?;
    let progress = Progress::load(&progress_file(), &sources_digest()?)?;
    fs::create_dir_all(root().join(DIRECTORY))?;
    let mut pending = selected.clone();
    pending.retain(|part| passed == Passed::RunAgain || !progress.is_done(part));

    let progress = Mutex::new(progress);
    thread::scope(|scope| {
        let build = scope.spawn(|| run_stage(Stage::Build, &pending, &progress));
        run_stage(Stage::Test, &pending, &progress)?;
        build.join().unwrap_or_else(|panic| resume_unwind(panic))
    })?;
    run_stage(Stage::AfterBuild, &pending, &progress)?;
    println!();
    Ok(progress.into_inner().report(&all, &selected))
}

fn run_stage(stage: Stage, parts: &[&Part], progress: &Mutex<Progress>) -> Result<()> {
    for part in parts.iter().filter(|part| part.stage == stage) {
        println!("running `cargo xtask {}`, with its output in {}", part.arguments.join(" "), part.log());
        let started = Instant::now();
        let verdict = part.run()?;
        let mut progress = progress.lock();
        progress.results.insert(part.name.clone(), (verdict, started.elapsed().as_secs()));
        progress.save(&progress_file())?;
        println!("{}", progress.line(part));
    }
    Ok(())
}

/// Prints the verdicts so far. The exit code is 0 if every part has passed.
pub fn status() -> Result<ExitCode> {
    let all = parts();
    Ok(Progress::load(&progress_file(), &sources_digest()?)?.report(&all, &Vec::from_iter(&all)))
}

fn parts() -> Vec<Part> {
    let mut parts = vec![Part::new(&["dist"])];
    for check in Check::value_variants().iter().filter_map(Check::to_possible_value) {
        parts.push(Part::new(&["acceptance", check.get_name()]));
    }
    parts.push(Part::new(&["upgrade"]));
    parts.push(Part { name: "upgrade-strict-mesh".to_owned(), ..Part::new(&["upgrade", "--strict-mesh"]) });
    parts.push(Part { name: "upgrade-bridge".to_owned(), ..Part::new(&["upgrade", "--bridge"]) });
    parts.extend(
        [["kernels"], ["demo"], ["differential"], ["slow-tests"], ["chaos"]].map(|command| Part::new(&command)),
    );
    parts.push(Part { name: "cards".to_owned(), ..Part::new(&["vm", "--cards"]) });
    parts.push(Part { name: "fuzz".to_owned(), ..Part::new(&["fuzz", "--seconds", FUZZ_SECONDS]) });
    for &benchmark in Benchmark::value_variants() {
        parts.push(Part { benchmark: Some(benchmark), ..Part::new(&["bench", &benchmark.name()]) });
    }
    parts
}

fn select<'a>(parts: &'a [Part], words: &[String]) -> Result<Vec<&'a Part>> {
    for word in words {
        let names: Vec<&str> = parts.iter().map(|part| part.name.as_str()).collect();
        ensure!(parts.iter().any(|part| part.matches(word)), "unknown part `{word}`; there are: {}", names.join(", "));
    }
    Ok(parts.iter().filter(|part| words.is_empty() || words.iter().any(|word| part.matches(word))).collect())
}

impl Part {
    fn new(arguments: &[&str]) -> Self {
        let stage = match arguments {
            ["dist"] => Stage::Build,
            ["acceptance", "cargo"] => Stage::Test,
            ["acceptance" | "bench", ..] => Stage::AfterBuild,
            _ => Stage::Test,
        };
        Self {
            stage,
            name: arguments.join("-"),
            arguments: arguments.iter().map(|&word| word.into()).collect(),
            benchmark: None,
        }
    }

    fn matches(&self, word: &str) -> bool {
        self.name == word || self.arguments[0] == word
    }

    fn log(&self) -> String {
        format!("{DIRECTORY}/{}.log", self.name)
    }

    fn run(&self) -> Result<Verdict> {
        let log = File::create(root().join(self.log())).with_context(|| format!("failed to create {}", self.log()))?;
        let program = build::own_program();
        let mut xtask = if self.stage == Stage::Build { build::idle(program) } else { Command::new(program) };
        xtask.args(&self.arguments).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        if xtask.status().with_context(|| format!("failed to start {}", self.name))?.success() {
            return Ok(Verdict::Passed);
        }
        // A benchmark also exits with 1 if it has run to its end, but missed a target.
        let finished = self.benchmark.map(Benchmark::name).filter(|name| crate::figures::has_finished(name));
        match finished {
            Some(name) => Ok(Verdict::MissedTargets(Report::load(&name)?.missed())),
            None => Ok(Verdict::Failed),
        }
    }
}

impl Progress {
    /// Results for other sources do not count.
    fn load(file: &Path, sources: &str) -> Result<Self> {
        let empty = Self { sources: sources.to_owned(), ..Self::default() };
        if !file.exists() {
            return Ok(empty);
        }
        let stored: Self = serde_json::from_slice(&fs::read(file)?)
            .with_context(|| format!("failed to parse {}; delete it to start over", file.display()))?;
        Ok(if stored.sources == sources { stored } else { empty })
    }

    fn save(&self, file: &Path) -> Result<()> {
        let new = file.with_extension("new");
        fs::write(&new, serde_json::to_vec_pretty(self)?)?;
        fs::rename(new, file).with_context(|| format!("failed to write {}", file.display()))
    }

    fn is_done(&self, part: &Part) -> bool {
        self.results.get(&part.name).is_some_and(|(verdict, _)| *verdict != Verdict::Failed)
    }

    fn line(&self, part: &Part) -> String {
        let Some((verdict, seconds)) = self.results.get(&part.name) else {
            return format!("{:<20} {:>7}  not run", part.name, "");
        };
        let verdict = match verdict {
            Verdict::Passed => "passed".to_owned(),
            Verdict::MissedTargets(count) => format!("ran; missed targets: {count}"),
            Verdict::Failed => format!("FAILED, see {}", part.log()),
        };
        format!("{:<20} {seconds:>5} s  {verdict}", part.name)
    }

    fn report(&self, all: &[Part], required: &[&Part]) -> ExitCode {
        for part in all {
            println!("{}", self.line(part));
        }
        println!("{} of {} parts have passed", all.iter().filter(|part| self.is_done(part)).count(), all.len());
        if required.iter().all(|part| self.is_done(part)) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }
}

fn progress_file() -> PathBuf {
    root().join(DIRECTORY).join("progress.json")
}

/// A digest of the tracked files, committed or not. Documents and benchmark results do not count, because a release's
/// figures are written after its check.
fn sources_digest() -> Result<String> {
    let paths = ["--", ".", ":!docs", ":!*.md", &format!(":!{}", crate::figures::RESULTS)];
    let mut digest = Sha256::new();
    for file in netns::run(Command::new("git").args(["ls-files", "-z"]).args(paths))?.split_terminator('\0') {
        digest.update(file);
        // A file that was deleted counts as empty.
        digest.update(Sha256::digest(fs::read(file).unwrap_or_default()));
    }
    Ok(hex::encode(digest.finalize()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(words: &[&str]) -> Result<Vec<String>> {
        let words: Vec<String> = words.iter().map(|&word| word.into()).collect();
        Ok(select(&parts(), &words)?.iter().map(|part| part.name.clone()).collect())
    }

    #[test]
    fn a_word_selects_one_part_or_all_of_a_command() {
        let expected = ["upgrade", "upgrade-strict-mesh", "upgrade-bridge", "bench-dns"];
        assert_eq!(selected(&["bench-dns", "upgrade"]).unwrap(), expected);
        assert!(selected(&["upgrade-0.1"]).unwrap_err().to_string().contains("there are: dist, acceptance-files"));
    }

    #[test]
    fn a_second_run_repeats_failed_and_missing_parts_and_all_of_other_sources() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("progress.json");
        let mut progress = Progress::load(&file, "first").unwrap();
        for (name, verdict) in [("a", Verdict::Passed), ("b", Verdict::Failed), ("c", Verdict::MissedTargets(2))] {
            progress.results.insert(name.to_owned(), (verdict, 1));
        }
        progress.save(&file).unwrap();

        let done = |sources| {
            let progress = Progress::load(&file, sources).unwrap();
            ["a", "b", "c", "d"].map(|name| progress.is_done(&Part::new(&[name])))
        };
        assert_eq!(done("first"), [true, false, true, false]);
        assert_eq!(done("second"), [false; 4]);
    }
}
