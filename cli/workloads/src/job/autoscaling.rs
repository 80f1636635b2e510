//! The sections of `job status` about groups that scale themselves.

use anyhow::Result;
use cli_base::client::{Endpoint, encode};
use cli_base::output::{table, time};
use nomad_api::replies::JobAutoscaling;

/// For each group. `job scaling-events` lists all that are kept.
const DECISIONS_MAX: usize = 5;

pub(super) fn describe(endpoint: &Endpoint, id: &str) -> Result<String> {
    let JobAutoscaling { groups } = endpoint.get(&format!("/v1/mesh/job/{}/autoscaling", encode(id)))?;
    let mut states = Vec::new();
    let mut decisions = Vec::new();
    for group in &groups {
        let status = if group.dry_run { format!("dry run: {}", group.status) } else { group.status.clone() };
        states.push(cells![group.name, group.count, group.min, group.max, status]);
        for decision in group.decisions.iter().take(DECISIONS_MAX) {
            decisions.push(cells![time(decision.time), group.name, decision.message]);
        }
    }
    let mut text = format!("Autoscaling\n{}", table(["Task Group", "Count", "Min", "Max", "Status"], states));
    if !decisions.is_empty() {
        text += &format!("\n\nScaling Decisions\n{}", table(["Time", "Task Group", "Decision"], decisions));
    }
    Ok(text)
}
