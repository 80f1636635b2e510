//! `meshctl doctor`: checks whether this machine can be a node, and recommends fixes.

use crate::AgentOptions;
use crate::config_files::ConfigFiles;
use crate::logging::log_to_stderr;
use agent::doctor::{Finding, Level, evaluate, gather};
use agent::host_dns::{self, HostDns};
use anyhow::Result;
use clap::Args;
use cli_base::client::{Endpoint, status_of};
use cli_base::output::{columns, print_json, row};
use config::JoinAddress;
use nomad_api::routes::RouteReport;
use nomad_api::routes::addresses::AddressStatus;
use ordered::SharedSort;
use serde_json::{Value, json};
use std::process::ExitCode;

#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    files: ConfigFiles,
    /// The interface that reaches other machines [default: that of the default route]
    #[arg(long)]
    uplink: Option<String>,
    /// Names or addresses of servers that must be reachable, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "HOST[:PORT]", value_parser = JoinAddress::parse)]
    servers: Vec<JoinAddress>,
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
    let config = AgentOptions::doctor_config(&settings, options.uplink.clone(), options.servers.clone())?;
    let running = config.http_bind.map(Endpoint::local).filter(is_running);
    let routes = running.as_ref().map_or(Ok(None), |endpoint| endpoint.get_optional::<RouteReport>("/v1/mesh/routes"));
    let mut facts = gather(&config, running.is_some(), options.try_xdp);
    if let (Some(uplink), Ok(Some(report))) = (&mut facts.uplink, &routes)
        && !report.uplink_mode_reason.is_empty()
    {
        uplink.running_mode = Some((report.uplink_mode.clone(), report.uplink_mode_reason.clone()));
    }
    let mut findings = evaluate(&facts);
    findings.extend(host_dns::check(&config).map(host_dns_finding));
    findings.extend(agent_findings(routes));
    findings.extend(super::doctor_upgrade::findings(&config, running.as_ref())?);
    if options.json {
        print_json(&findings.iter().map(finding_json).collect());
    } else {
        println!("{}", report(&findings));
    }
    let has_problem = findings.iter().any(|finding| finding.level == Level::Problem);
    Ok(if has_problem { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Whether an API answers there, if only to ask for TLS or for a token.
fn is_running(endpoint: &Endpoint) -> bool {
    endpoint.get::<Value>("/v1/agent/self").map_or_else(|error| matches!(status_of(&error), Some(400 | 403)), |_| true)
}

fn host_dns_finding(state: HostDns) -> Finding {
    let (level, found, advice) = match state {
        HostDns::Works => (Level::Good, "this machine resolves the cluster's names", ""),
        HostDns::NotEnabled => (
            Level::Unavailable,
            "this machine's programs and `raw_exec` tasks resolve the cluster's names only after `meshctl host-dns enable`",
            "",
        ),
        HostDns::Broken => (
            Level::Warning,
            "this machine no longer resolves the cluster's names",
            "run `meshctl host-dns enable` again",
        ),
    };
    Finding { check: "names".to_owned(), level, found: found.to_owned(), advice: advice.to_owned() }
}

/// What the running agent knows about its data path. A server has none.
fn agent_findings(routes: Result<Option<RouteReport>>) -> Vec<Finding> {
    match routes {
        Ok(None) => Vec::new(),
        Ok(Some(report)) => {
            let addresses = report.addresses.iter().map(address_finding);
            let masquerade = Some(report.masquerade).filter(|found| !found.is_empty()).map(masquerade_finding);
            masquerade.into_iter().chain(report.notices.into_iter().map(notice_finding)).chain(addresses).collect()
        }
        Err(error) => vec![Finding {
            check: "data path".to_owned(),
            level: Level::Unavailable,
            found: format!("failed to ask the running agent: {error}"),
            advice: String::new(),
        }],
    }
}

fn masquerade_finding(found: String) -> Finding {
    Finding { check: "masquerade".to_owned(), level: Level::Good, found, advice: String::new() }
}

/// A notice of the running agent, such as about a firewall that blocks allocations. Its text includes the fix.
fn notice_finding(notice: String) -> Finding {
    Finding {
        check: "data path".to_owned(),
        level: Level::Warning,
        found: "the running agent reports a problem".to_owned(),
        advice: notice,
    }
}

fn address_finding(status: &AddressStatus) -> Finding {
    let (level, found) = match (&status.foreign, status.holders.first()) {
        (Some(mac), _) => (Level::Problem, format!("the foreign machine {mac} answers for it")),
        _ if !status.problems.is_empty() => (Level::Warning, "this node cannot announce it".to_owned()),
        (None, Some(holder)) => (Level::Good, format!("held by {holder}")),
        (None, None) => (Level::Good, "not announced by this node".to_owned()),
    };
    Finding { check: format!("address {}", status.address), level, found, advice: status.problems.join("; ") }
}

fn level_name(level: Level) -> &'static str {
    match level {
        Level::Good => "ok",
        Level::Unavailable => "unavailable",
        Level::Warning => "warning",
        Level::Problem => "problem",
    }
}

fn finding_json(finding: &Finding) -> Value {
    json!({
        "Check": finding.check,
        "Status": level_name(finding.level),
        "Found": finding.found,
        "Advice": finding.advice,
    })
}

/// A table of all findings, followed by the remedies, worst problems first.
fn report(findings: &[Finding]) -> String {
    let mut rows = vec![row(["Check", "Status", "Result"])];
    rows.extend(
        findings
            .iter()
            .map(|finding| vec![finding.check.clone(), level_name(finding.level).to_owned(), finding.found.clone()]),
    );
    let mut issues: Vec<&Finding> = findings.iter().filter(|finding| finding.level >= Level::Warning).collect();
    issues.shared_sort_by_key(|finding| std::cmp::Reverse(finding.level));
    let advice = |finding: &Finding| format!("  {}: {}", finding.check, finding.advice);
    let advice: Vec<String> = issues.into_iter().map(advice).collect();
    if advice.is_empty() {
        format!("{}\n\nAll checks passed.", columns(&rows))
    } else {
        format!("{}\n\nRecommendations:\n{}", columns(&rows), advice.join("\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_is_ordered_by_severity() {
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
            report(&findings).ends_with("Recommendations:\n  kernel: upgrade\n  mtu: raise it"),
            "{}",
            report(&findings)
        );
        assert!(report(&findings[2..]).ends_with("All checks passed."));
        let text = report(&[notice_finding("chain forward refuses".to_owned())]);
        assert!(text.ends_with("Recommendations:\n  data path: chain forward refuses"), "{text}");
    }
}
