//! Which differences between two versions of a job can take a running instance out of service, or off its route.
//!
//! The functions name every field, so that the compiler asks for a decision about each new one. The catalog depends on
//! the result: moving an existing field to the other side needs a new feature level.

use super::{Job, Task, TaskGroup};

impl Job {
    /// Whether an allocation of `group` that goes from `old` to this version has to pass the scheduler's gate, even if
    /// its tasks keep running.
    pub fn gates_update_from(&self, old: &Job, group: &str) -> bool {
        let Some((before, after)) = old.group(group).zip(self.group(group)) else { return false };
        self.gates(after) && (of_job(old) != of_job(self) || of_group(before) != of_group(after))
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
