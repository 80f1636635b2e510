//! Prints the causes of failures, and canary analyses, for the commands that show jobs, deployments and allocations.
//!
//! They are an addition to what those commands print: a server of an older release has none, and failing to read them
//! fails no command. Under the name `nomad` they go to standard error, because scripts parse the rest.

mod log_tail;

use cli_base::client::{Endpoint, is_forbidden, is_not_found};
use cli_base::output::{self, ago, now, short_id};
use cli_base::wording;
use nomad_api::replies::{CanaryAnalysis, Cause, DeploymentHealth};
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Reads a `health` route. `None` if the server does not have it, or the token may not read it.
pub fn read<T: DeserializeOwned>(endpoint: &Endpoint, path: &str) -> Option<T> {
    let warn = |error: &anyhow::Error| {
        if !is_not_found(error) && !is_forbidden(error) {
            eprintln!("Warning: failed to read states and causes: {error:#}");
        }
    };
    endpoint.with_timeout(TIMEOUT).get(path).inspect_err(warn).ok()
}

/// The sections for causes and analyses, each followed by an empty line. Empty if there are none.
pub fn sections(endpoint: &Endpoint, causes: &[Cause], omitted: usize, analyses: &[CanaryAnalysis]) -> Vec<String> {
    sections_after(&mut BTreeSet::new(), endpoint, causes, omitted, analyses)
}

/// As [`sections`], without the log lines that have been printed already.
fn sections_after(
    printed_logs: &mut BTreeSet<Vec<String>>,
    endpoint: &Endpoint,
    causes: &[Cause],
    omitted: usize,
    analyses: &[CanaryAnalysis],
) -> Vec<String> {
    let mut lines = Vec::new();
    if !causes.is_empty() {
        lines.push("Causes".to_owned());
        for (cause, log) in causes.iter().zip(log_tail::read_all(endpoint, causes)) {
            lines.extend(cause_lines(cause, now()));
            if log.len() > 1 && !printed_logs.insert(log.clone()) {
                lines.push("  (the same log lines as above)".to_owned());
            } else {
                lines.extend(log.iter().map(|line| format!("  {line}")));
            }
        }
        lines.extend((omitted > 0).then(|| format!("* and {omitted} more")));
        lines.push(String::new());
    }
    if !analyses.is_empty() {
        lines.push("Canary Analysis".to_owned());
        lines.extend(analyses.iter().flat_map(analysis_lines));
        lines.push(String::new());
    }
    lines
}

pub fn print(lines: &[String]) {
    if lines.is_empty() {
        return;
    }
    let text = output::lines(lines);
    if wording::pick(false, true) { eprintln!("{text}") } else { println!("{text}") }
}

/// Prints sections at the end of an output, where the empty line belongs before them.
pub fn print_last(mut lines: Vec<String>) {
    let last = lines.len().min(1);
    lines.rotate_right(last);
    print(&lines);
}

/// What the monitor of a deployment has printed, so that it prints only news.
#[derive(Default)]
pub struct Progress {
    causes: BTreeSet<(String, String)>,
    verdicts: Vec<(String, String)>,
    logs: BTreeSet<Vec<String>>,
    /// Reading has failed. One warning is enough.
    is_unavailable: bool,
}

impl Progress {
    /// Prints new causes and verdicts. Once the deployment has ended it prints all causes, so that the last lines of the
    /// output explain the outcome.
    pub fn report(&mut self, endpoint: &Endpoint, id: &str, has_ended: bool) {
        if self.is_unavailable && !has_ended {
            return;
        }
        let health = read::<DeploymentHealth>(endpoint, &format!("/v1/mesh/deployment/{id}/health"));
        self.is_unavailable = health.is_none();
        let health = health.unwrap_or_default();
        let news = if has_ended { health } else { self.news(health) };
        let lines = sections_after(&mut self.logs, endpoint, &news.causes, news.omitted_causes, &news.analyses);
        let indented = |line: String| if line.is_empty() { line } else { format!("    {line}") };
        print(&lines.into_iter().map(indented).collect::<Vec<_>>());
    }

    fn news(&mut self, mut health: DeploymentHealth) -> DeploymentHealth {
        health.causes.retain(|cause| self.causes.insert((cause.group.clone(), cause.message.clone())));
        let verdicts = health.analyses.iter().map(|analysis| (analysis.group.clone(), analysis.verdict.clone()));
        let known = std::mem::replace(&mut self.verdicts, verdicts.collect());
        // The promotion's cause says that the observation has begun.
        health.analyses.retain(|analysis| {
            analysis.verdict != "observing" && !known.contains(&(analysis.group.clone(), analysis.verdict.clone()))
        });
        DeploymentHealth { omitted_causes: 0, ..health }
    }
}

fn cause_lines(cause: &Cause, now: u64) -> Vec<String> {
    let mut facts = Vec::new();
    facts.extend((!cause.group.is_empty()).then(|| format!("group \"{}\"", cause.group)));
    let alloc = format!("{} (version {}) on {}", short_id(&cause.alloc_id), cause.job_version, cause.node_name);
    facts.extend(match (cause.count, cause.alloc_id.is_empty()) {
        (0, _) => None,
        (1, true) => Some("1 allocation not placed".to_owned()),
        (count, true) => Some(format!("{count} allocations not placed")),
        (1, false) => Some(format!("allocation {alloc}")),
        (count, false) => Some(format!("{count} allocations, last {alloc}")),
    });
    facts.extend((!cause.alloc_id.is_empty()).then(|| ago(cause.time, now)));
    let prefix = if cause.severity == "past" { "earlier: " } else { "" };
    let details = [cause.hint.clone(), facts.join(", ")].into_iter().filter(|detail| !detail.is_empty());
    [format!("* {prefix}{}", cause.message)].into_iter().chain(details.map(|detail| format!("  {detail}"))).collect()
}

fn analysis_lines(analysis: &CanaryAnalysis) -> Vec<String> {
    let CanaryAnalysis { group, verdict, message, unit, latency_percentile, .. } = analysis;
    let percent = |fraction: f64| format!("{:.2}%", fraction * 100.0);
    let millis = |millis: Option<f64>| millis.map_or_else(|| "-".to_owned(), |millis| format!("{millis:.1}ms"));
    let calls = if unit == "connections" { "Connections" } else { "Requests" };
    let samples = [("canary", &analysis.canary), ("stable", &analysis.stable)].map(|(side, sample)| {
        cells![side, sample.requests, sample.errors, percent(sample.error_rate), millis(sample.latency_ms)]
    });
    let limits = cells!["limit", "-", "-", percent(analysis.error_rate_limit), millis(analysis.latency_limit_ms)];
    let heading = ["Version", calls, "Errors", "Error Rate", &format!("p{latency_percentile}")];
    let table = output::table(heading, samples.into_iter().chain([limits]));
    let summary = format!("* group \"{group}\", {}: {message}", verdict.replace('_', " "));
    [summary].into_iter().chain(table.lines().map(|line| format!("  {line}"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use cli_base::client::mock::{decode, mock_api};
    use serde_json::json;

    #[test]
    fn a_cause_says_where_and_when() {
        let cause = json!({ "Message": "task `app` exited with code 3", "Hint": "restarted 1 time", "Group": "web",
                            "Count": 2, "AllocID": "1a2b3c4d-5e", "NodeName": "n1", "JobVersion": 4, "Time": 1 });
        let expected = [
            "* task `app` exited with code 3",
            "  restarted 1 time",
            "  group \"web\", 2 allocations, last 1a2b3c4d (version 4) on n1, 12s ago",
        ];
        assert_eq!(cause_lines(&decode(cause), 12_000_000_001), expected);
        let unplaced = json!({ "Message": "memory exhausted on 2 nodes", "Group": "web", "Count": 3 });
        assert_eq!(cause_lines(&decode(unplaced), 0)[1], "  group \"web\", 3 allocations not placed");
        assert_eq!(cause_lines(&decode(json!({ "Message": "x", "Severity": "past" })), 0), ["* earlier: x"]);
    }

    #[test]
    fn a_monitor_prints_each_cause_and_verdict_once() {
        let mut progress = Progress::default();
        let mut news = |messages: &[&str], verdict: &str| {
            let causes: Vec<_> = messages.iter().map(|message| json!({ "Message": message })).collect();
            let news = progress.news(decode(json!({ "Causes": causes, "Analyses": [{ "Verdict": verdict }] })));
            (news.causes.into_iter().map(|cause| cause.message).collect::<String>(), news.analyses.len())
        };
        assert_eq!(news(&["a"], "observing"), ("a".to_owned(), 0));
        assert_eq!(news(&["a", "b"], "inconclusive"), ("b".to_owned(), 1));
        assert_eq!(news(&["b"], "inconclusive"), (String::new(), 0));
    }

    #[test]
    fn an_older_server_has_no_causes() {
        assert_eq!(read::<DeploymentHealth>(&mock_api("404 Not Found", ""), "/v1/mesh/deployment/a/health"), None);
    }
}
