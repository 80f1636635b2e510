//! What follows from the data in a group's volumes: the names of its caches, and the updates that it rules out.

use model::job::data::{ALL_CACHES, CACHE_KEY, DISK_CACHE, IMAGE_CACHE};
use model::validation::{Rule, invalid};
use model::{Job, JobKind, Operator, Task, TaskGroup, UpdateOrder, VolumeAccess};

pub(crate) fn caches(group: &TaskGroup) -> Rule {
    let mut known = vec![ALL_CACHES, IMAGE_CACHE, DISK_CACHE];
    known.extend(group.host_volumes().flat_map(|request| [request.name.as_str(), request.source.as_str()]));
    known.extend(group.tasks.iter().flat_map(Task::named_volumes));
    if let Some(unknown) = group.caches().find(|name| !known.contains(name)) {
        known.dedup();
        return invalid(format!(
            "meta {CACHE_KEY}: the group has no volume `{unknown}`; expected {}",
            known.join(", ")
        ));
    }
    if group.tasks.iter().any(|task| task.meta.contains_key(CACHE_KEY)) {
        return misplaced_caches();
    }
    Ok(())
}

pub(crate) fn misplaced_caches() -> Rule {
    invalid(format!("{CACHE_KEY} has no effect here; move it to the `meta` of the group"))
}

/// One line for each group whose new allocations are meant to run beside the old ones, and cannot.
pub fn overlap_warnings(job: &Job) -> Vec<String> {
    let mut warnings = Vec::new();
    for group in job.groups.iter().filter(|_| job.kind == JobKind::Service) {
        let setting = match group.update.filter(|policy| policy.deploys()) {
            Some(policy) if policy.canary > 0 => "`canary`",
            Some(policy) if policy.order == UpdateOrder::StartFirst => "`order = \"start-first\"`",
            _ => continue,
        };
        let name = &group.name;
        if group.has_one_writer() {
            let volume = group.written_data(0).into_iter().next().unwrap_or_else(|| DISK_CACHE.to_owned());
            warnings.push(format!(
                "{setting} has no effect on group `{name}`: an instance that writes to `{volume}` ends before its successor \
                 starts, and no promotion is awaited; if that is only a cache, list it in the group's meta `{CACHE_KEY}`"
            ));
        } else if let Some(obstacle) = obstacle(job, group) {
            warnings.push(format!(
                "updates of group `{name}` cannot finish: {setting} runs a new allocation beside the old one, but \
                 {obstacle}; remove that setting"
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
