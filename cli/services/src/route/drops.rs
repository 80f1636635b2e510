//! `meshctl route drops`: the packets that a node has dropped. Its other counters are shown only on request.

use super::scope::Node;
use anyhow::Result;
use cli_base::output::{columns, or_empty, or_placeholder, print_json, row};
use nomad_api::routes::{RouteRefusal, RouteReport};
use std::time::Duration;

/// The kernel counts it as a note, as no packet was sent yet. For the caller it is a loss like the others.
const CONNECT_REFUSED: &str = "connect_refused";
const TX_ERRORS: &str = "xdp_tx_errors";
const TX_ERRORS_ADVICE: &str = "\
xdp_tx_errors: the driver of the uplink failed to send these frames; `ethtool -S UPLINK` shows its counters.
  On a network card, enlarge the transmit ring: `ethtool -G UPLINK tx SIZE`.
  On a veth, let the other end receive them: `ethtool -K PEER gro on`.";

pub fn run(node: &Node<'_>, all: bool, json: bool) -> Result<()> {
    let report = node.require_report("reasons=true")?;
    if json {
        print_json(&serde_json::to_value(&report.drops)?);
        return Ok(());
    }
    println!("Node {}\n{}", report.node, render(&report).unwrap_or_else(|| "No packets were dropped".to_owned()));
    if let Some(refusals) = render_refusals(&report) {
        println!("\nRefused by the mesh proxy, with the latest in the last hour\n{refusals}");
    }
    match table(&report, |reason| !is_drop(&report, reason)) {
        Some(others) if all => println!("\nCounted, but not dropped\n{others}"),
        Some(_) => println!("\n-all also shows the counters of packets that were not dropped"),
        None => {}
    }
    Ok(())
}

/// `None` if nothing was dropped.
pub fn render(report: &RouteReport) -> Option<String> {
    let drops = table(report, |reason| is_drop(report, reason))?;
    let has_tx_errors = report.drops.get(TX_ERRORS).is_some_and(|count| *count > 0);
    Some(if has_tx_errors { format!("{drops}\n\n{TX_ERRORS_ADVICE}") } else { drops })
}

fn render_refusals(report: &RouteReport) -> Option<String> {
    let mut rows = vec![row(["Source", "Destination", "Reason", "Count", "Latest", "Peer", "Detail"])];
    for RouteRefusal { entry, age_seconds } in &report.refusals {
        let [source, destination] = [&entry.source, &entry.destination].map(|name| or_placeholder(name, "-"));
        let latest = format!("{} ago", humantime::format_duration(Duration::from_secs(*age_seconds)));
        let peer = or_placeholder(or_empty(entry.peer), "-");
        rows.push(cells![source, destination, entry.reason.as_str(), entry.count, latest, peer, entry.detail].into());
    }
    (rows.len() > 1).then(|| columns(&rows))
}

fn verdict<'a>(report: &'a RouteReport, reason: &str) -> &'a str {
    if reason == CONNECT_REFUSED { "refused" } else { report.drop_kinds.get(reason).map_or("", String::as_str) }
}

fn is_drop(report: &RouteReport, reason: &str) -> bool {
    !matches!(verdict(report, reason), "passed" | "noted")
}

fn table(report: &RouteReport, is_wanted: impl Fn(&str) -> bool) -> Option<String> {
    let mut rows = vec![row(["Reason", "Verdict", "Packets", "Meaning"])];
    for (reason, count) in report.drops.iter().filter(|(reason, count)| **count > 0 && is_wanted(reason)) {
        let meaning = report.drop_descriptions.get(reason).map_or("", String::as_str);
        rows.push(cells![reason, verdict(report, reason), count, meaning].into());
    }
    (rows.len() > 1).then(|| columns(&rows))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(counted: &[(&str, &str, u64)]) -> RouteReport {
        RouteReport {
            drops: counted.iter().map(|(reason, _, count)| ((*reason).to_owned(), *count)).collect(),
            drop_kinds: counted.iter().map(|(reason, kind, _)| ((*reason).to_owned(), (*kind).to_owned())).collect(),
            drop_descriptions: [("no_backend".to_owned(), "No backends.".to_owned())].into(),
            ..RouteReport::default()
        }
    }

    #[test]
    fn only_losses_are_listed_as_drops() {
        let harmless = [("dns_answered", "noted", 9), ("vlan_tagged", "passed", 4), ("no_route", "dropped", 0)];
        assert_eq!(render(&report(&harmless)), None);
        let losses = [("connect_refused", "noted", 1), ("no_backend", "dropped", 2), ("told_too_big", "answered", 3)];
        let expected = "Reason           Verdict   Packets  Meaning\n\
                        connect_refused  refused   1\n\
                        no_backend       dropped   2        No backends.\n\
                        told_too_big     answered  3";
        assert_eq!(render(&report(&[harmless, losses].concat())).unwrap(), expected);
    }

    #[test]
    fn frames_that_the_driver_lost_come_with_advice() {
        let text = render(&report(&[("xdp_tx_errors", "dropped", 3)])).unwrap();
        assert!(text.contains("xdp_tx_errors  dropped  3") && text.contains("gro on"), "{text}");
    }
}
