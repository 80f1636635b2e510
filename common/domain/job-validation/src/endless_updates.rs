//! Updates that wait for ever, because the new allocation cannot run beside the one that it is to replace.

use model::{Job, JobKind, Operator, TaskGroup, UpdateOrder, VolumeAccess};

/// One line for each such group.
pub fn endless_update_warnings(job: &Job) -> Vec<String> {
    let mut warnings = Vec::new();
    for group in job.groups.iter().filter(|_| job.kind == JobKind::Service) {
        let setting = match group.update.filter(|policy| policy.deploys()) {
            Some(policy) if policy.canary > 0 => "`canary`",
            Some(policy) if policy.order == UpdateOrder::StartFirst => "`order = \"start-first\"`",
            _ => continue,
        };
        if let Some(obstacle) = obstacle(job, group) {
            warnings.push(format!(
                "updates of group `{}` cannot finish: {setting} runs a new allocation beside the old one, but \
                 {obstacle}; remove that setting",
                group.name
            ));
        }
    }
    warnings
}

fn obstacle(job: &Job, group: &TaskGroup) -> Option<String> {
    if let Some(volume) = group.volumes.iter().find(|volume| volume.access == VolumeAccess::SingleWriter) {
        return Some(format!("volume `{}` allows a single writer", volume.name));
    }
    let sticky = &group.volumes.iter().find(|volume| volume.sticky)?.name;
    let mut ports = group.network.iter().flat_map(|network| &network.ports);
    if let Some(port) = ports.find_map(|port| port.static_port) {
        return Some(format!("both need port {port} on the node of volume `{sticky}`"));
    }
    let mut constraints = job.constraints.iter().chain(&group.constraints);
    let is_distinct = constraints.any(|one| one.operator == Operator::DistinctHosts && one.value != "false");
    if is_distinct {
        return Some(format!("`distinct_hosts` keeps it off the node of volume `{sticky}`"));
    }
    None
}
