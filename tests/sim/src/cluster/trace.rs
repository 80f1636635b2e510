//! Prints the history of one job, to explain a violation.

use super::{START, World};
use catalog::{Change, Row};
use cluster_state::Command;
use model::Allocation;

impl World {
    pub(super) fn trace(&self, job: &str, command: &Command, change: &Change) {
        let line = match change {
            Change::Allocation(Row { after: Some(alloc), .. }) if alloc.job_id().name() == job => describe(alloc),
            Change::Allocation(Row { before: Some(alloc), after: None }) if alloc.job_id().name() == job => {
                format!("collected: {}", describe(alloc))
            }
            Change::Evaluation(Row { after: Some(eval), .. }) if eval.job_id.name() == job => {
                format!("evaluation {:?} is {:?}, planned at {}", eval.trigger, eval.status, eval.snapshot_index.0)
            }
            Change::Node(Row { after: Some(node), .. }) => {
                let fault = self.network.machine(node.id).fault;
                format!("{} is {:?}, drains: {}, fault: {fault:?}", node.name, node.status, node.drain.is_some())
            }
            _ => return,
        };
        let command = format!("{command:?}");
        let kind = command.split([' ', '(']).next().unwrap_or_default();
        println!("{:7.2} {:5} {kind}: {line}", self.now.since(START).as_secs_f64(), self.catalog.index().0);
    }
}

fn describe(alloc: &Allocation) -> String {
    let flags = [(alloc.is_healthy(), " healthy"), (alloc.has_served, " served"), (alloc.is_canary(), " canary")];
    let flags: String = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).collect();
    format!(
        "{} #{} v{} on {}: {} {}{flags} {}",
        alloc.name(),
        alloc.created_at_index.0,
        alloc.job.version,
        alloc.node_name,
        alloc.desired.as_str(),
        alloc.client.as_str(),
        alloc.desired_description
    )
}
