//! The results of all benchmarks, and where they come from. CONTRIBUTING.md describes the fields of a row.

use super::peers::is_peer;
use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

/// Git's pathspec for the files that the binary is built from. Changes of other files do not outdate a result.
const PRODUCT: [&str; 7] =
    [".", ":!docs", ":!*.md", ":!xtask", ":!.ci", ":(exclude,glob)**/tests/**", ":(exclude,glob)**/benches/**"];

/// The code and the machine of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Origin {
    pub version: String,
    /// The last commit that changed the product.
    pub commit: String,
    /// The product had changes that were not committed.
    pub is_modified: bool,
    pub processor: String,
    pub cores: usize,
    pub memory_gb: u64,
    pub kernel: String,
}

#[derive(Serialize, Deserialize)]
pub struct Run {
    pub origin: Origin,
    /// The parts and options after the benchmark's name.
    pub arguments: Vec<String>,
}

/// A file in target/bench.
#[derive(Deserialize)]
pub struct Measured {
    pub benchmark: String,
    pub run: Run,
    pub rows: Vec<Row>,
}

/// One whole run of each benchmark.
#[derive(Deserialize)]
pub struct Results {
    pub origin: Origin,
    /// The origins of the benchmarks that were published by themselves since.
    #[serde(default)]
    pub later_origins: BTreeMap<String, Origin>,
    pub benchmarks: BTreeMap<String, Vec<Row>>,
}

#[derive(Serialize, Deserialize)]
pub struct Row {
    pub name: String,
    pub unit: String,
    pub better: Better,
    pub subject: Series,
    pub baselines: Vec<Series>,
    pub references: Vec<Series>,
    pub ratio: Option<f64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ratio_range: Option<[f64; 2]>,
    pub cpu_ratio: Option<f64>,
    pub target: Option<Target>,
    pub verdict: Option<Verdict>,
    pub tie: bool,
    pub note: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Better {
    Higher,
    Lower,
}

#[derive(Serialize, Deserialize)]
pub struct Series {
    pub name: String,
    /// `None` if nothing could be measured.
    pub value: Option<f64>,
    /// The other product that was measured, with its version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct Target {
    pub of: TargetKind,
    pub bound: f64,
    pub less_cpu: bool,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TargetKind {
    Value,
    Ratio,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Met,
    Missed,
}

impl Origin {
    pub fn here() -> Result<Self> {
        let commit =
            netns::run(Command::new("git").args(["log", "-1", "--abbrev=8", "--format=%h", "--"]).args(PRODUCT))?;
        let changes = netns::run(Command::new("git").args(["status", "--porcelain", "--"]).args(PRODUCT))?;
        let memory_kb: u64 = proc_field("meminfo", "MemTotal")?.trim_end_matches(" kB").parse()?;
        let kernel = fs::read_to_string("/proc/sys/kernel/osrelease")?;
        Ok(Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            commit: commit.trim().to_owned(),
            is_modified: !changes.is_empty(),
            // arm64 has no such line.
            processor: proc_field("cpuinfo", "model name").unwrap_or_else(|_| std::env::consts::ARCH.to_owned()),
            cores: std::thread::available_parallelism()?.get(),
            memory_gb: memory_kb.div_ceil(1 << 20),
            kernel: kernel.trim().split(['-', '+']).next().unwrap_or_default().to_owned(),
        })
    }
}

impl Run {
    fn check(&self, benchmark: &str) -> Result<()> {
        let advice = format!("run `cargo xtask bench {benchmark}` again");
        ensure!(!self.origin.is_modified, "{benchmark} measured uncommitted changes; commit them, and {advice}");
        Ok(())
    }
}

impl Results {
    /// Refuses runs that cannot stand on one page.
    pub fn of(runs: Vec<Measured>) -> Result<Self> {
        let origin = runs.first().context("there are no benchmarks")?.run.origin.clone();
        let mut benchmarks = BTreeMap::new();
        for Measured { benchmark, run, rows } in runs {
            run.check(&benchmark)?;
            let parts = run.arguments.join(" ");
            ensure!(parts.is_empty(), "{benchmark} ran only with `{parts}`; run `cargo xtask bench {benchmark}` again");
            ensure!(
                run.origin == origin,
                "the runs differ in commit or machine; run `cargo xtask release-check bench`\n{benchmark}: {:?}\nothers: {origin:?}",
                run.origin
            );
            benchmarks.insert(benchmark, rows);
        }
        Ok(Self { origin, later_origins: BTreeMap::new(), benchmarks })
    }

    /// Adds or replaces one benchmark, which keeps its own origin. A part of one is named like its command: `lab local`.
    pub fn add(&mut self, Measured { benchmark, run, rows }: Measured) -> Result<()> {
        run.check(&benchmark)?;
        let name = [vec![benchmark], run.arguments].concat().join(" ");
        self.later_origins.insert(name.clone(), run.origin.clone());
        self.benchmarks.insert(name, rows);

        // Once no result is left of the common origin, the newest run gives the next one. Parts keep their entries,
        // by which `keep_parts` finds them.
        if self.benchmarks.keys().all(|name| self.later_origins.contains_key(name)) {
            self.origin = run.origin;
        }
        self.later_origins.retain(|name, origin| name.contains(' ') || *origin != self.origin);
        Ok(())
    }

    /// Takes over the parts that were published by themselves, if a page still shows them.
    pub fn keep_parts(&mut self, mut earlier: Self, is_shown: impl Fn(&str) -> bool) {
        for (name, origin) in earlier.later_origins {
            if is_shown(&name) && !self.benchmarks.contains_key(&name) {
                self.benchmarks.extend(earlier.benchmarks.remove_entry(&name));
                self.later_origins.insert(name, origin);
            }
        }
    }

    /// A line for each row, so that a diff shows which results have changed.
    pub fn to_json(&self) -> Result<String> {
        let mut benchmarks = Vec::new();
        for (name, rows) in &self.benchmarks {
            let rows = rows.iter().map(serde_json::to_string).collect::<Result<Vec<_>, _>>()?;
            benchmarks.push(format!("\"{name}\": [\n{}\n]", rows.join(",\n")));
        }
        let origin = serde_json::to_string(&self.origin)?;
        let later = serde_json::to_string(&self.later_origins)?;
        Ok(format!(
            "{{\"origin\": {origin}, \"later_origins\": {later}, \"benchmarks\": {{\n{}\n}}}}\n",
            benchmarks.join(",\n")
        ))
    }
}

impl Row {
    /// The baselines, or the references of a row that has none.
    pub fn compared_with(&self) -> &[Series] {
        if self.baselines.is_empty() { &self.references } else { &self.baselines }
    }

    /// Whether a peer in the comparison did better, by enough to show in a ratio with two decimals.
    pub fn is_behind(&self) -> bool {
        let Some(ours) = self.subject.value else { return false };
        let peers = self.compared_with().iter().filter(|series| is_peer(&series.name));
        peers.filter_map(|series| series.value).any(|theirs| match self.better {
            Better::Higher => ours < theirs * 0.995,
            Better::Lower => ours > theirs * 1.005,
        })
    }
}

/// The value of a line `name: value` of a file in /proc.
fn proc_field(file: &str, name: &str) -> Result<String> {
    let text = fs::read_to_string(format!("/proc/{file}"))?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim_start().strip_prefix(':'));
    value.map(|value| value.trim().to_owned()).with_context(|| format!("/proc/{file} has no {name}"))
}
