//! Prints rows, counts missed targets and writes `target/bench/NAME.json`.

use crate::row::{Better, Target, TargetVerdict};
use crate::{Error, Row, Series, quantile};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// If this variable is set, a report keeps the rows that its file already has. `cargo xtask bench` sets it, after
/// removing the file, so that a benchmark of several programs ends with one file and one count.
pub const CONTINUE_ENV: &str = "MESHCTL_BENCH_CONTINUE";

#[derive(Debug)]
pub struct Report {
    name: String,
    rows: Vec<Value>,
}

impl Report {
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), rows: Vec::new() }
    }

    /// The file with the results of a benchmark.
    pub fn path(name: &str) -> PathBuf {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap_or(Path::new("."));
        root.join(format!("target/bench/{name}.json"))
    }

    /// Reads the results of the last run.
    pub fn load(name: &str) -> Result<Self, Error> {
        let path = Self::path(name);
        let read = || -> io::Result<Self> {
            let mut file: Value = serde_json::from_slice(&fs::read(&path)?)?;
            let rows = file.get_mut("rows").map(Value::take).unwrap_or_default();
            Ok(Self { name: name.to_owned(), rows: serde_json::from_value(rows)? })
        };
        read().map_err(|source| Error::Read { path, source })
    }

    /// Removes the results of the last run, if there are any.
    pub fn remove(name: &str) -> Result<(), Error> {
        let path = Self::path(name);
        match fs::remove_file(&path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => Err(Error::Write { path, source }),
            _ => Ok(()),
        }
    }

    /// Prints the row and keeps it.
    pub fn add(&mut self, row: Row) {
        println!("{}", row_text(&row));
        self.rows.push(row_json(&row));
    }

    pub fn missed(&self) -> usize {
        self.rows.iter().filter(|row| row["verdict"] == "missed").count()
    }

    /// Writes the file and prints the last line, which counts the missed targets.
    pub fn finish(mut self) -> Result<(), Error> {
        let path = Self::path(&self.name);
        if std::env::var_os(CONTINUE_ENV).is_some() && path.exists() {
            self.rows.splice(..0, Self::load(&self.name)?.rows);
        }
        let write = || -> io::Result<()> {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            fs::write(&path, serde_json::to_vec_pretty(&self.json())?)
        };
        write().map_err(|source| Error::Write { path: path.clone(), source })?;
        println!("written to {}\n{}", path.display(), self.summary());
        Ok(())
    }

    pub(crate) fn json(&self) -> Value {
        json!({ "benchmark": self.name, "targets": self.targets(), "missed": self.missed(), "rows": self.rows })
    }

    pub(crate) fn summary(&self) -> String {
        format!("{}: {} of {} targets missed", self.name, self.missed(), self.targets())
    }

    fn targets(&self) -> usize {
        self.rows.iter().filter(|row| !row["verdict"].is_null()).count()
    }
}

fn row_json(row: &Row) -> Value {
    let verdict = row.verdict();
    let target = row.target.map(|target| match target {
        Target::Value(bound) => json!({ "of": "value", "bound": bound, "less_cpu": row.needs_less_cpu }),
        Target::Ratio(bound) => json!({ "of": "ratio", "bound": bound, "less_cpu": row.needs_less_cpu }),
    });
    json!({
        "name": row.name,
        "unit": row.unit,
        "better": if row.better == Better::Higher { "higher" } else { "lower" },
        "subject": series_json(&row.subject),
        "baselines": row.baselines.iter().map(series_json).collect::<Value>(),
        "references": row.references.iter().map(series_json).collect::<Value>(),
        "ratio": row.ratio(),
        "ratio_range": row.ratio_range(),
        "cpu_ratio": row.cpu_ratio(),
        "target": target,
        "tie": verdict.is_some_and(|verdict| verdict.is_tie),
        "verdict": verdict.map(|verdict| if verdict.is_met { "met" } else { "missed" }),
        "note": row.note,
    })
}

fn series_json(series: &Series) -> Value {
    json!({
        "name": series.name,
        "statistic": series.statistic,
        "value": series.value(),
        "samples": series.samples.iter().map(|sample| sample.value).collect::<Value>(),
        "cpu_us": series.cpu_us(),
        "cpu_us_samples": series.samples.iter().filter_map(|sample| sample.cpu_us).collect::<Value>(),
    })
}

/// A line with the result, and one per series unless that would only repeat it.
pub(crate) fn row_text(row: &Row) -> String {
    let ratio = row.best_baseline().zip(row.ratio()).map(|(best, ratio)| format!("{ratio:.2} of {}", best.name));
    let range = row.ratio_range().map(|[least, most]| format!("rounds from {least:.2} to {most:.2}"));
    let cpu_ratio = row.cpu_ratio().map(|ratio| format!("by CPU time {ratio:.2}"));
    let verdict = row.target.zip(row.verdict()).map(|(target, verdict)| verdict_text(row, target, verdict));
    let remarks: Vec<String> = [ratio, range, cpu_ratio, verdict, row.note.clone()].into_iter().flatten().collect();
    let head = format!("{:<64} {:>10} {:<12} {}", row.name, number(row.subject.value()), row.unit, remarks.join("; "));
    let mut lines = vec![head];
    if !row.baselines.is_empty() || !row.references.is_empty() || row.subject.cpu_us().is_some() {
        lines.extend([&row.subject].into_iter().chain(&row.baselines).map(series_text));
        let ratio = |series: &Series| match row.subject.value() / series.value() {
            ratio if ratio.is_finite() => format!("  ratio {ratio:.2}"),
            _ => String::new(),
        };
        lines.extend(row.references.iter().map(|series| format!("{}{}", series_text(series), ratio(series))));
    }
    lines.iter().map(|line| line.trim_end()).collect::<Vec<_>>().join("\n")
}

fn verdict_text(row: &Row, target: Target, verdict: TargetVerdict) -> String {
    let sign = if row.better == Better::Higher { ">=" } else { "<=" };
    let bound = match target {
        Target::Value(bound) => format!("{sign} {}", number(bound)),
        Target::Ratio(bound) => format!("ratio {sign} {bound:.2}"),
    };
    let cpu = if row.needs_less_cpu { " with less CPU time" } else { "" };
    let tie = if verdict.is_tie { " (rates tie, CPU time decides)" } else { "" };
    format!("target {bound}{cpu}: {}{tie}", if verdict.is_met { "met" } else { "MISSED" })
}

fn series_text(series: &Series) -> String {
    let [least, most] = [0.0, 1.0].map(|share| number(quantile(series.samples.iter().map(|one| one.value), share)));
    let range = if series.samples.len() > 1 { format!("({least} to {most})") } else { String::new() };
    let cpu = series.cpu_us().map(|time| format!("{:>8} µs of CPU time each", number(time))).unwrap_or_default();
    format!("    {:<60} {:>10} {range:<24}{cpu}", series.name, number(series.value()))
}

/// At least three significant digits, and no decimals for whole numbers.
fn number(value: f64) -> String {
    let decimals = if value.fract() == 0.0 { 0.0 } else { (2.0 - value.abs().log10().floor()).clamp(0.0, 6.0) };
    format!("{value:.*}", decimals as usize)
}
