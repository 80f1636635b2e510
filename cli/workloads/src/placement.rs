//! Explains placements: why nodes were filtered or exhausted, and how they scored.

use cli_base::output::{self, columns};
use model::ScorePart;
use nomad_api::AllocationMetric;
use nomad_api::replies::NodeScore;
use std::collections::BTreeMap;

/// The reasons for failed placements by task group, in Nomad's words. Empty if there are none.
pub fn failures(failed: Option<&BTreeMap<String, AllocationMetric>>) -> String {
    let mut lines = Vec::new();
    for (group, metric) in failed.into_iter().flatten() {
        let count = u64::from(metric.coalesced_failures) + 1;
        let plural = if count == 1 { "" } else { "s" };
        lines.push(format!("    Task Group \"{group}\" (failed to place {count} allocation{plural}):"));
        lines.extend(metric_lines(metric).into_iter().map(|line| format!("      {line}")));
    }
    output::lines(&lines)
}

/// How many nodes were filtered or exhausted, with one line for each reason.
pub fn metric_lines(metric: &AllocationMetric) -> Vec<String> {
    let mut lines = Vec::new();
    if metric.nodes_evaluated == 0 {
        lines.push("* No nodes were eligible for evaluation".to_owned());
    }
    for (class, nodes) in metric.class_filtered.iter().flatten() {
        lines.push(format!("* Class \"{class}\" filtered {nodes} nodes"));
    }
    for (constraint, nodes) in metric.constraint_filtered.iter().flatten() {
        lines.push(format!("* Constraint \"{constraint}\" filtered {nodes} nodes"));
        if constraint.starts_with("driver ") {
            lines.push("  `meshctl node status NODE` shows why the driver is unavailable".to_owned());
        }
    }
    if metric.nodes_exhausted > 0 {
        lines.push(format!("* Resources exhausted on {} nodes", metric.nodes_exhausted));
    }
    for limit in metric.quota_exhausted.iter().flatten() {
        lines.push(format!("* Quota limit hit \"{limit}\""));
    }
    for (class, nodes) in metric.class_exhausted.iter().flatten() {
        lines.push(format!("* Class \"{class}\" exhausted on {nodes} nodes"));
    }
    for (dimension, nodes) in metric.dimension_exhausted.iter().flatten() {
        lines.push(format!("* Dimension \"{dimension}\" exhausted on {nodes} nodes"));
    }
    lines
}

/// A row for each node: the parts of its score, or why it is infeasible.
pub fn score_table(nodes: &[NodeScore]) -> String {
    let is_used = |part: &&str| nodes.iter().any(|node| node.scores.contains_key(*part));
    let parts: Vec<&str> = ScorePart::ALL.map(ScorePart::as_str).into_iter().filter(is_used).collect();
    let reasons = |node: &NodeScore| [&node.constraints_filtered[..], &node.dimensions_exhausted].concat().join("; ");
    let reason_heading = nodes.iter().any(|node| !reasons(node).is_empty()).then_some("Rejected By");
    let heading = ["Node"].into_iter().chain(parts.iter().copied()).chain(["final"]).chain(reason_heading);
    let mut rows = vec![heading.map(str::to_owned).collect::<Vec<_>>()];
    for node in nodes {
        let scores = parts.iter().map(|part| node.scores.get(*part).copied()).chain([node.norm_score]);
        let scores = scores.map(|score| score.map_or_else(|| "-".to_owned(), |score| format!("{score:.3}")));
        rows.push([node.node_name.clone()].into_iter().chain(scores).chain([reasons(node)]).collect());
    }
    columns(&rows)
}
