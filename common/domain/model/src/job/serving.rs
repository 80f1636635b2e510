//! How a job's instances are kept serving, and which differences between two of its versions can take one out of service.
//!
//! The comparisons name every field, so that the compiler asks for a decision about each new one. The catalog depends on
//! the result: moving an existing field to the other side needs a new feature level.

use super::{Job, Task, TaskGroup};
use crate::{DisconnectPolicy, JobKind, UpdateOrder, VolumeKind};

impl Job {
    /// Whether voluntary stops and restarts in the group have to pass the scheduler's gate. A job does without that by
    /// `max_parallel = 0`.
    pub fn gates(&self, group: &TaskGroup) -> bool {
        !self.kind.is_batch() && (self.disruption.is_some() || group.update.is_none_or(|policy| policy.deploys()))
    }

    /// Whether the job's author has said how many of the group's instances may be unavailable.
    pub fn states_limit(&self, group: &TaskGroup) -> bool {
        !self.kind.is_batch() && (self.disruption.is_some() || group.update.is_some_and(|policy| policy.sets_limit()))
    }

    /// Whether the group's only instance is to serve until its successor does, although the job does not ask for that. That
    /// needs room for both, and nothing that both could write to.
    pub fn starts_first_by_default(&self, group: &TaskGroup) -> bool {
        group.count == 1
            && self.gates(group)
            && !self.states_limit(group)
            && group.all_services().next().is_some()
            && self.may_run_twice(group)
            && !(group.disk_sticky || group.disk_migrate)
            && !group.tasks.iter().any(Task::may_write_to_node)
    }

    /// Whether an instance may run on two nodes at once for a while.
    pub fn may_run_twice(&self, group: &TaskGroup) -> bool {
        self.kind == JobKind::Service
            && group.disconnect == DisconnectPolicy::default()
            && group.written_data(0).is_empty()
            && group.volumes.iter().all(|volume| volume.kind == VolumeKind::Host || !volume.writes())
    }

    /// Whether an allocation of `group` that goes from `old` to this version has to pass the scheduler's gate, even if
    /// its tasks keep running.
    pub fn gates_update_from(&self, old: &Job, group: &str) -> bool {
        let Some((before, after)) = old.group(group).zip(self.group(group)) else { return false };
        self.gates(after) && (of_job(old) != of_job(self) || of_group(before) != of_group(after))
    }
}

impl TaskGroup {
    /// Whether the job asks that each instance serves until its successor does.
    pub fn starts_first(&self) -> bool {
        self.update.is_some_and(|policy| policy.order == UpdateOrder::StartFirst)
    }

    /// Whether its services have other ports or checks than those of `old`, so that a running instance may fail them.
    pub fn changes_checks_of(&self, old: &Self) -> bool {
        let own = self.all_services().map(|service| (&service.port_label, service.address_mode, &service.checks));
        own.ne(old.all_services().map(|service| (&service.port_label, service.address_mode, &service.checks)))
    }
}

fn of_job(job: &Job) -> impl PartialEq + use<'_> {
    let Job {
        id,
        region,
        kind,
        meta,
        periodic,
        parameterized,
        parent,
        payload,
        dispatch_token,
        restarts,
        interpolates_fully,
        // Each group is compared on its own.
        groups: _,
        // These only concern placement and the pace of changes.
        priority: _,
        datacenters: _,
        node_pool: _,
        constraints: _,
        affinities: _,
        spreads: _,
        multiregion: _,
        depends_on: _,
        all_at_once: _,
        disruption: _,
        // These only describe the job.
        name: _,
        version: _,
        stopped: _,
        stable: _,
        submitted_at: _,
        source: _,
    } = job;
    (id, region, kind, meta, periodic, parameterized, parent, payload, dispatch_token, restarts, interpolates_fully)
}

fn of_group(group: &TaskGroup) -> impl PartialEq + use<'_> {
    let TaskGroup {
        name,
        network,
        services,
        tasks,
        meta,
        volumes,
        disk_mb,
        disk_explicit,
        disk_sticky,
        disk_migrate,
        max_run_duration,
        // These only concern placement and the pace of changes.
        count: _,
        constraints: _,
        affinities: _,
        spreads: _,
        update: _,
        migrate: _,
        scaling: _,
        // These only apply to an allocation that fails or stops.
        restart: _,
        reschedule: _,
        disconnect: _,
        shutdown_delay: _,
    } = group;
    let tasks: Vec<_> = tasks.iter().map(of_task).collect();
    (name, network, services, tasks, meta, volumes, disk_mb, disk_explicit, disk_sticky, disk_migrate, max_run_duration)
}

fn of_task(task: &Task) -> impl PartialEq + use<'_> {
    let Task {
        name,
        driver,
        user,
        env,
        resources,
        devices,
        lifecycle,
        leader,
        meta,
        artifacts,
        templates,
        volume_mounts,
        payload_file,
        identities,
        vault,
        secrets,
        csi,
        services,
        // These only concern placement.
        constraints: _,
        affinities: _,
        // These only apply to a task that fails or stops.
        restart: _,
        shutdown_delay: _,
        pre_stop: _,
        kill_timeout: _,
        kill_signal: _,
        // These only concern operators and their tools.
        logs: _,
        actions: _,
        scaling: _,
    } = task;
    let process = (name, driver, user, env, resources, devices, lifecycle, leader, meta);
    (process, artifacts, templates, volume_mounts, payload_file, identities, vault, secrets, csi, services)
}
