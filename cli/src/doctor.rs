//! `meshctl doctor`: checks whether this machine can be a node, and says what to do about problems.

use crate::client::Endpoint;
use crate::config::Files;
use crate::json::print_pretty;
use crate::log::log_to_stderr;
use crate::serve::AgentOptions;
use crate::table::{columns, row};
use agent::doctor::{Finding, Level, gather, judge};
use anyhow::Result;
use clap::Args;
use serde_json::{Value, json};
use settings::ServerPlace;
use std::process::ExitCode;
use wire::routes::RouteReport;

#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    files: Files,
    /// The interface that other machines are reached through [default: the default route's]
    #[arg(long)]
    uplink: Option<String>,
    /// Names or addresses of servers that must be reachable, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "HOST[:PORT]", value_parser = ServerPlace::parse)]
    servers: Vec<ServerPlace>,
    /// Also attach a native XDP program to the uplink for a moment, unless it has a program. Most drivers take the link
    /// down briefly for this
    #[arg(long)]
    try_xdp: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Exits with 1 if a node would not work here.
pub fn run(options: &Options) -> Result<ExitCode> {
    drop(log_to_stderr(Some("warn")));
    let settings = options.files.read()?;
    let config = AgentOptions::to_look(&settings, options.uplink.clone(), options.servers.clone())?;
    let running = config.http_bind.map(Endpoint::here);
    let running = running.filter(|endpoint| endpoint.get::<Value>("/v1/agent/self").is_ok());
    let mut findings = judge(&gather(&config, running.is_some(), options.try_xdp));
    // Servers have no data path, and some users may not read it.
    let told = running.and_then(|endpoint| endpoint.find::<RouteReport>("/v1/mesh/routes").ok().flatten());
    findings.extend(told.into_iter().flat_map(|report| report.notices).map(noticed));
    if options.json {
        print_pretty(&findings.iter().map(finding_json).collect());
    } else {
        println!("{}", report(&findings));
    }
    let is_unfit = findings.iter().any(|finding| finding.level == Level::Problem);
    Ok(if is_unfit { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Something that the running agent has noticed, such as a firewall that blocks allocations. The text
/// includes the remedy.
fn noticed(notice: String) -> Finding {
    Finding {
        check: "data path".to_owned(),
        level: Level::Warning,
        found: "the agent that runs here has a notice".to_owned(),
        advice: notice,
    }
}

fn word(level: Level) -> &'static str {
    match level {
        Level::Good => "ok",
        Level::Warning => "warning",
        Level::Problem => "problem",
    }
}

fn finding_json(finding: &Finding) -> Value {
    json!({
        "Check": finding.check,
        "Status": word(finding.level),
        "Found": finding.found,
        "Advice": finding.advice,
    })
}

/// A table of all findings, followed by the remedies, worst problems first.
fn report(findings: &[Finding]) -> String {
    let mut rows = vec![row(["Check", "Status", "Found"])];
    rows.extend(
        findings
            .iter()
            .map(|finding| vec![finding.check.clone(), word(finding.level).to_owned(), finding.found.clone()]),
    );
    let mut to_do: Vec<&Finding> = findings.iter().filter(|finding| finding.level != Level::Good).collect();
    to_do.sort_by_key(|finding| std::cmp::Reverse(finding.level));
    let advice = |finding: &Finding| format!("  {}: {}", finding.check, finding.advice);
    let advice: Vec<String> = to_do.into_iter().map(advice).collect();
    match advice.is_empty() {
        true => format!("{}\n\nThis machine is fit to be a node.", columns(&rows)),
        false => format!("{}\n\nWhat to do:\n{}", columns(&rows), advice.join("\n")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_is_told_first() {
        let finding = |check: &str, level, advice: &str| Finding {
            check: check.to_owned(),
            level,
            found: "x".to_owned(),
            advice: advice.to_owned(),
        };
        let findings = [
            finding("mtu", Level::Warning, "raise it"),
            finding("kernel", Level::Problem, "upgrade"),
            finding("clock", Level::Good, ""),
        ];
        assert!(
            report(&findings).ends_with("What to do:\n  kernel: upgrade\n  mtu: raise it"),
            "{}",
            report(&findings)
        );
        assert!(report(&findings[2..]).ends_with("fit to be a node."));
        let told = report(&[noticed("chain forward refuses".to_owned())]);
        assert!(told.ends_with("What to do:\n  data path: chain forward refuses"), "{told}");
    }
}
