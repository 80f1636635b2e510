//! Renders results as Markdown.

use super::results::{Better, Origin, Results, Row, Series, TargetKind, Verdict};
use anyhow::{Context, Result};
use std::collections::BTreeSet;

/// The README's figures, in which meshctl differs from its peers for better or worse: the benchmark, the name of its row, and
/// the words for a reader without the method at hand.
const HEADLINES: [(&str, &str, &str); 10] = [
    ("jobs", "from a job's submission to 100 running tasks", "start of a job with 100 tasks"),
    ("containers", "start of a cached image, from the command to the first answer", "start of a container"),
    ("consul", "health of 20 instances, ?stale, 16 connections", "health queries through Consul's API"),
    ("dns", "A from an allocation", "DNS queries of a task, answered by the kernel"),
    ("ingress", "TLS 1.3, a full handshake per request", "new TLS connections to the ingress"),
    ("addresses", "the holder loses power, until new connections work", "failover of an address to another node"),
    ("failover", "a node loses power or is cut off", "requests fail after a node dies, on the worst path"),
    ("failover", "an instance freezes", "the same after an instance freezes"),
    ("volumes", "backup after 1 % has changed", "backup of a volume with 2 GB, of which 1 % has changed"),
    ("lab", "1 MB uploads in TC mode, against nftables, equal path", "1 MB uploads through a kernel port in TC mode"),
];

/// With the headlines, these open the page of figures: the other results that a user decides by.
const FURTHER_MAIN_RESULTS: [(&str, &str, &str); 9] = [
    (
        "lab",
        "requests over keep-alive connections, against nftables, equal path",
        "small HTTP requests through a kernel port",
    ),
    ("ingress", "HTTP/1.1, 1 KB, 64 keep-alive connections", "small HTTP/1.1 requests through the ingress"),
    ("ingress", "HTTP/2 over TLS, 1 KB, 8 connections of 8 streams", "the same with HTTP/2 and TLS"),
    ("ingress", "HTTP/1.1, 1 KB, one connection", "requests on a single connection through the ingress"),
    ("ingress", "HTTP/1.1, 1 KB, a connection per request", "a connection per request through the ingress"),
    ("mesh", "1 KB requests, keep-alive connections", "small requests between two nodes with mutual TLS"),
    ("compose", "`up` from cached images, to the first answer", "start of a Compose project with five services"),
    ("volumes", "first backup of 2 GB", "first backup of a volume with 2 GB"),
    ("agent", "idle agent, RSS", "memory of an idle agent"),
];

/// The content of a generated block: `origin`, `headlines`, `main`, or the name of a benchmark.
pub fn block(name: &str, results: &Results) -> Result<String> {
    match name {
        "origin" => Ok(summary(results)),
        "headlines" => headlines(results),
        "main" => selection(&[&HEADLINES[..], &FURTHER_MAIN_RESULTS].concat(), results),
        _ => {
            let rows = results.benchmarks.get(name).with_context(|| format!("there are no results of {name}"))?;
            let later = results.later_origins.get(name).filter(|origin| **origin != results.origin);
            let origin = later.map(|origin| format!(", at commit `{}` on {}", origin.commit, machine(origin)));
            let origin = origin.unwrap_or_default();
            Ok(format!("Command: `cargo xtask bench {name}`{origin}\n\n{}{}", table(rows), peer_versions(rows)))
        }
    }
}

fn headlines(results: &Results) -> Result<String> {
    let origin_of = |benchmark: &str| results.later_origins.get(benchmark).unwrap_or(&results.origin);
    let machines: BTreeSet<String> = HEADLINES.iter().map(|(benchmark, ..)| machine(origin_of(benchmark))).collect();
    Ok(format!("Measured on {}:\n\n{}", Vec::from_iter(machines).join(", or on\n"), selection(&HEADLINES, results)?))
}

fn summary(results: &Results) -> String {
    let rows = || results.benchmarks.values().flatten();
    let targets = rows().filter(|row| row.verdict.is_some()).count();
    let missed = rows().filter(|row| row.verdict == Some(Verdict::Missed)).count();
    let Origin { version, commit, .. } = &results.origin;
    let has_one_origin = results.later_origins.values().all(|origin| *origin == results.origin);
    let figures = if has_one_origin { "All figures" } else { "Figures that name no other commit" };
    format!(
        "{figures} are of meshctl {version} at commit `{commit}`, from one run of each benchmark on\n{}.\n\
         meshctl misses {missed} of the project's {targets} targets.\n",
        machine(&results.origin)
    )
}

fn machine(origin: &Origin) -> String {
    let Origin { processor, cores, memory_gb, kernel, .. } = origin;
    format!("{cores} cores ({processor}) with {memory_gb} GB of memory and Linux {kernel}")
}

/// A short table of rows from several benchmarks.
fn selection(rows: &[(&str, &str, &str)], results: &Results) -> Result<String> {
    let mut table = "| what | meshctl | in the same run |\n|---|---|---|\n".to_owned();
    let mut selected = Vec::new();
    for (benchmark, name, label) in rows {
        let row = results.benchmarks.get(*benchmark).into_iter().flatten().find(|row| row.name == *name);
        let row = row.with_context(|| format!("the benchmark {benchmark} has no row `{name}` for the main results"))?;
        let others: Vec<String> = row.compared_with().iter().map(named_value).collect();
        let behind = if row.is_behind() { " (**behind**)" } else { "" };
        let note = row.note.as_ref().map(|note| format!(" ({note})")).unwrap_or_default();
        table += &format!("| {label}{note} | {}{behind} | {} |\n", measured(row), others.join("; "));
        selected.push(row);
    }
    Ok(table + &peer_versions(selected))
}

/// A paragraph for below a table. It is empty if the rows have no peers.
fn peer_versions<'a>(rows: impl IntoIterator<Item = &'a Row>) -> String {
    let mut peers = BTreeSet::new();
    for row in rows {
        for series in row.baselines.iter().chain(&row.references) {
            peers.extend(series.peer.as_deref());
        }
    }
    if peers.is_empty() { String::new() } else { format!("\nVersions: {}.\n", Vec::from_iter(peers).join(", ")) }
}

/// Leaves out the columns that no row uses.
fn table(rows: &[Row]) -> String {
    const HEADINGS: [&str; 6] = ["what", "meshctl", "in the same run", "ratio", "CPU ratio", "target"];
    let cells: Vec<[String; 6]> = rows.iter().map(cells).collect();
    let used: Vec<usize> = (0..HEADINGS.len()).filter(|&at| cells.iter().any(|row| !row[at].is_empty())).collect();
    let line = |row: &[String; 6]| {
        let texts: Vec<String> = used.iter().map(|&at| escape(&row[at])).collect();
        format!("| {} |\n", texts.join(" | "))
    };
    let rule = format!("|{}\n", "---|".repeat(used.len()));
    line(&HEADINGS.map(str::to_owned)) + &rule + &cells.iter().map(line).collect::<String>()
}

fn cells(row: &Row) -> [String; 6] {
    let name = match &row.note {
        Some(note) => format!("{} ({note})", row.name),
        None => row.name.clone(),
    };
    let references = row.references.iter().map(|series| format!("({})", named_value(series)));
    let others: Vec<String> = row.baselines.iter().map(named_value).chain(references).collect();
    let behind = if row.is_behind() { " **behind**" } else { "" };
    let range = row.ratio_range.map(|[least, most]| format!(" ({} to {})", ratio(least), ratio(most)));
    let ratio = row.ratio.map(|value| format!("{}{}", ratio(value), range.unwrap_or_default()));
    let ratio = (ratio.unwrap_or_default() + behind).trim_start().to_owned();
    let cpu_ratio = row.cpu_ratio.map(self::ratio);
    [name, measured(row), others.join("; "), ratio, cpu_ratio.unwrap_or_default(), target(row)]
}

fn target(row: &Row) -> String {
    let Some((target, verdict)) = row.target.as_ref().zip(row.verdict) else { return String::new() };
    let sign = if row.better == Better::Higher { "≥" } else { "≤" };
    let bound = match target.of {
        TargetKind::Value => format!("{sign} {}", number(target.bound)),
        TargetKind::Ratio if row.tie => format!("CPU ratio {sign} {}", ratio(target.bound)),
        TargetKind::Ratio => format!("ratio {sign} {}", ratio(target.bound)),
    };
    let cpu = if target.less_cpu { " with less CPU time" } else { "" };
    format!("{bound}{cpu}: {}", if verdict == Verdict::Met { "met" } else { "**missed**" })
}

fn measured(row: &Row) -> String {
    format!("{} {}", value(&row.subject), row.unit).trim_end().to_owned()
}

fn named_value(series: &Series) -> String {
    format!("{}: {}", series.name, value(series))
}

fn value(series: &Series) -> String {
    series.value.map_or("no result".to_owned(), number)
}

fn ratio(value: f64) -> String {
    if (0.1..10.0).contains(&value) { format!("{value:.2}") } else { number(value) }
}

/// Three significant digits, because runs differ by more than that.
pub(super) fn number(value: f64) -> String {
    if value == 0.0 {
        return "0".to_owned();
    }
    let magnitude = value.abs().log10().floor() as i32;
    if magnitude < 2 {
        let decimals = (2 - magnitude).min(6) as usize;
        return format!("{value:.decimals$}").trim_end_matches('0').trim_end_matches('.').to_owned();
    }
    let step = 10f64.powi(magnitude - 2);
    let text = format!("{:.0}", (value.abs() / step).round() * step);
    let groups: Vec<_> = text.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy).collect();
    format!("{}{}", if value < 0.0 { "-" } else { "" }, groups.join(","))
}

fn escape(cell: &str) -> String {
    cell.replace('|', "\\|").replace('<', "&lt;")
}
