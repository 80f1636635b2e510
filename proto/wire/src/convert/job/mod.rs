//! Conversions of jobs, groups and tasks.

pub(crate) mod driver;
pub(crate) mod files;
pub(crate) mod multiregion;
pub(crate) mod placement;
pub(crate) mod policy;
pub(crate) mod scaling;
pub(crate) mod tag;
pub(crate) mod workload;

use super::{Result, ToPb, enum_pairs, enumeration, list, message, optional};
use crate::pb;
use model::{
    Action, CniNetwork, DisruptionBudget, DnsConfig, Job, JobId, JobKind, JobSource, Lifecycle, LifecycleHook,
    LogConfig, MigratePolicy, Network, NetworkMode, Parameterized, PayloadRule, Periodic, PortRequest, PreStop,
    ReschedulePolicy, Resources, SecretProvider, Task, TaskGroup, TaskSecret,
};

message! {
    Job = pb::Job {
        name, region, kind, priority, datacenters, node_pool, constraints, meta, affinities, spreads, periodic,
        parameterized, multiregion, parent, payload, dispatch_token, restarts, all_at_once, interpolates_fully,
        depends_on, version, stopped, stable, submitted_at, source,
    }
    to_pb(job) {
        id: job.id.name().to_owned(),
        namespace: job.id.namespace().to_owned(),
        groups: to_groups(job),
        max_unavailable: job.disruption.map(|budget| budget.max_unavailable),
    }
    to_model(stored) {
        id: JobId::new(&stored.namespace, stored.id),
        groups: groups(stored.groups, enumeration::<pb::JobKind, _>(stored.kind, "kind")?)?,
        disruption: stored.max_unavailable.map(|max_unavailable| DisruptionBudget { max_unavailable }),
    }
}

/// Leaves out `reschedule` where it is the default for the kind of job.
fn to_groups(job: &Job) -> Vec<pb::TaskGroup> {
    let default = ReschedulePolicy::default_of(job.kind);
    let groups = job.groups.iter().map(|group| pb::TaskGroup {
        reschedule: (group.reschedule != default).then(|| group.reschedule.to_pb()),
        ..group.to_pb()
    });
    groups.collect()
}

fn groups(mut groups: Vec<pb::TaskGroup>, kind: JobKind) -> Result<Vec<TaskGroup>> {
    for group in &mut groups {
        group.reschedule.get_or_insert_with(|| ReschedulePolicy::default_of(kind).to_pb());
    }
    list(groups, "groups")
}

message! { JobSource = pb::JobSource { text, format, variable_files, variables } }

message! { Periodic = pb::Periodic { enabled, crons, prohibit_overlap, time_zone } }

message! { Parameterized = pb::Parameterized { payload, meta_required, meta_optional } }

message! {
    TaskGroup = pb::TaskGroup {
        name, count, constraints, restart, network, services, tasks, meta, disk_mb, disk_explicit, update, scaling,
        affinities, spreads, reschedule, disconnect with omit_default, volumes, disk_sticky, disk_migrate,
        shutdown_delay with omit_default, max_run_duration,
    }
    to_pb(group) {
        migrate: (!is_short(&group.migrate)).then(|| group.migrate.to_pb()),
        migrate_max_parallel: (is_short(&group.migrate) && group.migrate != MigratePolicy::default())
            .then_some(group.migrate.max_parallel),
    }
    to_model(stored) {
        migrate: optional(stored.migrate, "migrate")?
            .or(stored.migrate_max_parallel.map(short_migrate_policy))
            .unwrap_or_default(),
    }
}

/// Whether `migrate_max_parallel` alone can store the policy.
fn is_short(policy: &MigratePolicy) -> bool {
    *policy == short_migrate_policy(policy.max_parallel)
}

fn short_migrate_policy(max_parallel: u32) -> MigratePolicy {
    MigratePolicy { max_parallel, ..MigratePolicy::default() }
}

message! {
    Task = pb::Task {
        name, driver, user, env, constraints, resources, kill_timeout, kill_signal, services, logs, meta, affinities,
        devices, restart, lifecycle, leader, shutdown_delay with omit_default, artifacts, templates, volume_mounts,
        payload_file, csi, identities, vault, actions, pre_stop, secrets, scaling,
    }
}

message! { PreStop = pb::PreStop { command, args } }

message! { TaskSecret = pb::TaskSecret { name, provider, path } }

message! { Action = pb::Action { name, command, args } }

message! { Resources = pb::Resources { cpu_mhz, memory_mb, memory_max_mb, cores } }

message! { LogConfig = pb::LogConfig { files_max, file_size_mb_max, disabled } }

message! { Network = pb::Network { mode, ports, hostname, dns, cni } }

message! { DnsConfig = pb::DnsConfig { servers, searches, options } }

message! { CniNetwork = pb::CniNetwork { name, args } }

message! { PortRequest = pb::PortRequest { label, static_port, to, host_network } }

message! { Lifecycle = pb::Lifecycle { hook, sidecar } }

enum_pairs!(SecretProvider, pb::SecretProvider, Vault, Variables);
enum_pairs!(JobKind, pb::JobKind, Service, Batch, System, Sysbatch);
enum_pairs!(PayloadRule, pb::PayloadRule, Optional, Required, Forbidden);
enum_pairs!(LifecycleHook, pb::LifecycleHook, Prestart, Poststart, Poststop);
enum_pairs!(NetworkMode, pb::NetworkMode, Host, Bridge, None, Cni);
