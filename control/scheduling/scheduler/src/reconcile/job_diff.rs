//! What a new job version means for an allocation of an older one: it is updated in place or replaced.

use model::{Job, Resources, Task, TaskGroup};
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupChange {
    /// Only counts, services, checks, constraints, policies or the priority differ. The allocation
    /// adopts the new version while it runs.
    InPlace,
    /// Only CPU and memory differ. The allocation can be resized while it runs if its node has capacity.
    Resized,
    /// Something that the processes were started with differs, so the allocation is replaced.
    Destructive,
}

/// How an allocation of `group` gets from `old` to `new`. If either lacks the group, the allocation
/// is replaced.
pub fn group_change(old: &Job, new: &Job, group: &str) -> GroupChange {
    let Some((before, after)) = old.group(group).zip(new.group(group)) else { return GroupChange::Destructive };
    if started_with(old, before) != started_with(new, after) {
        return GroupChange::Destructive;
    }
    if task_resources(before) == task_resources(after) {
        return GroupChange::InPlace;
    }
    if after.resizes() { GroupChange::Resized } else { GroupChange::Destructive }
}

/// Whether the new version could keep this task running. Another task of its group may still force
/// a replacement.
pub fn keeps_task(old: &Job, new: &Job, group: &str, name: &str) -> bool {
    let Some((before, after)) = old.group(group).zip(new.group(group)) else { return false };
    let Some((was, is)) = task_of(before, name).zip(task_of(after, name)) else { return false };
    let is_same = task_started_with(old, before, was) == task_started_with(new, after, is);
    is_same && (was.resources == is.resources || after.resizes())
}

fn task_of<'a>(group: &'a TaskGroup, name: &str) -> Option<&'a Task> {
    group.tasks.iter().find(|task| task.name == name)
}

/// CPU and memory of each task, by name.
fn task_resources(group: &TaskGroup) -> BTreeMap<&str, Resources> {
    group.tasks.iter().map(|task| (task.name.as_str(), task.resources)).collect()
}

/// The parts of a group that its processes see only when they start. Tasks are compared by name,
/// because their order does not matter.
fn started_with<'a>(job: &'a Job, group: &'a TaskGroup) -> impl PartialEq + use<'a> {
    let tasks: BTreeMap<&str, _> =
        group.tasks.iter().map(|task| (task.name.as_str(), task_started_with(job, group, task))).collect();
    let disk = (group.disk_mb, group.disk_sticky, group.disk_migrate);
    // Tasks find these addresses in their environment.
    let upstreams = group.connect_services().flat_map(|(_, connect, _)| &connect.upstreams);
    let upstreams: Vec<_> = upstreams.map(|upstream| (&upstream.destination, upstream.local_bind_addr())).collect();
    // It applies from the first packet, and no connection may outlive it.
    let egress = group.egress_policy(job.id.namespace());
    // A running container may be in its engine's own network, where such settings would have no effect.
    let is_attached = group.needs_attached_containers();
    let attachment = (is_attached, is_attached && group.all_services().any(|service| service.has_every_port()));
    (job.restarts, &group.network, egress, attachment, disk, &group.volumes, tasks, upstreams)
}

fn task_started_with<'a>(job: &'a Job, group: &'a TaskGroup, task: &'a Task) -> impl PartialEq + use<'a> {
    let process = (&task.driver, &task.user, &task.env, task.resources.cores, &task.devices, task.logs.disabled);
    let files = (&task.artifacts, &task.templates, &task.volume_mounts, &task.payload_file);
    let tokens = (&task.identities, &task.vault, &task.secrets, group.native_identity(task));
    (process, files, tokens, task.lifecycle, task.leader, combined_meta(job, group, task))
}

fn combined_meta<'a>(job: &'a Job, group: &'a TaskGroup, task: &'a Task) -> BTreeMap<&'a str, &'a str> {
    let all = job.meta.iter().chain(&group.meta).chain(&task.meta);
    all.map(|(key, value)| (key.as_str(), value.as_str())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{ExecConfig, TaskDriver};

    #[test]
    fn a_task_is_kept_unless_its_processes_would_differ() {
        let task = |name: &str, command: &str| {
            Task::named(name, TaskDriver::Exec(ExecConfig { command: command.to_owned(), ..ExecConfig::default() }))
        };
        let job =
            |tasks: Vec<Task>| Job { groups: vec![TaskGroup { tasks, ..TaskGroup::named("g") }], ..Job::named("a") };
        let old = job(vec![task("web", "a"), task("log", "b")]);
        let mut new = job(vec![task("web", "c"), task("log", "b"), task("new", "d")]);
        new.groups[0].tasks[1].kill_timeout *= 2;
        let kept = |name: &str| keeps_task(&old, &new, "g", name);
        assert_eq!(["web", "log", "new"].map(kept), [false, true, false]);
    }
}
