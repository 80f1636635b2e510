//! Conversions of jobs, groups and tasks.

pub(crate) mod driver;
pub(crate) mod files;
pub(crate) mod multiregion;
pub(crate) mod placement;
pub(crate) mod policy;
pub(crate) mod scaling;
pub(crate) mod tag;
pub(crate) mod workload;

use super::{
    FieldContext, Result, ToModel, ToPb, all, enum_pairs, enumeration, list, number, optional, present, required, span,
};
use super::{port, span_or_zero, to_span, to_span_unless_zero};
use crate::pb;
use model::{
    Action, CniNetwork, DisconnectPolicy, DisruptionBudget, DnsConfig, Job, JobId, JobKind, JobSource, Lifecycle,
    LifecycleHook, LogConfig, MigratePolicy, Network, NetworkMode, Parameterized, PayloadRule, Periodic, PortRequest,
    PreStop, ReschedulePolicy, Resources, SecretProvider, Task, TaskGroup, TaskSecret, Timestamp,
};
use std::sync::Arc;

impl ToPb<pb::Job> for Job {
    fn to_pb(&self) -> pb::Job {
        let default = ReschedulePolicy::default_of(self.kind);
        let group = |group: &TaskGroup| pb::TaskGroup {
            reschedule: (group.reschedule != default).then(|| group.reschedule.to_pb()),
            ..group.to_pb()
        };
        pb::Job {
            id: self.id.name().to_owned(),
            name: self.name.clone(),
            namespace: self.id.namespace().to_owned(),
            region: self.region.clone(),
            kind: self.kind.to_pb().into(),
            priority: u32::from(self.priority),
            datacenters: self.datacenters.clone(),
            node_pool: self.node_pool.clone(),
            constraints: all(&self.constraints),
            meta: self.meta.clone(),
            groups: self.groups.iter().map(group).collect(),
            affinities: all(&self.affinities),
            spreads: all(&self.spreads),
            periodic: self.periodic.as_ref().map(ToPb::to_pb),
            parameterized: self.parameterized.as_ref().map(ToPb::to_pb),
            multiregion: self.multiregion.as_deref().map(ToPb::to_pb),
            parent: self.parent.as_ref().map(|parent| parent.to_text()),
            payload: self.payload.clone(),
            dispatch_token: self.dispatch_token.clone(),
            restarts: self.restarts,
            all_at_once: self.all_at_once,
            interpolates_fully: self.interpolates_fully,
            depends_on: all(&self.depends_on),
            max_unavailable: self.disruption.map(|budget| budget.max_unavailable),
            version: self.version,
            stopped: self.stopped,
            submitted_at: self.submitted_at.0,
            stable: self.stable,
            source: self.source.as_ref().map(|source| source.to_pb()),
        }
    }
}

impl ToModel<Job> for pb::Job {
    fn to_model(mut self) -> Result<Job> {
        let kind = enumeration::<pb::JobKind, _>(self.kind, "kind")?;
        for group in &mut self.groups {
            group.reschedule.get_or_insert_with(|| ReschedulePolicy::default_of(kind).to_pb());
        }
        Ok(Job {
            id: JobId::new(&self.namespace, self.id),
            name: self.name,
            region: self.region,
            kind,
            priority: number(self.priority, "priority")?,
            datacenters: self.datacenters,
            node_pool: self.node_pool,
            constraints: list(self.constraints, "constraints")?,
            meta: self.meta,
            groups: list(self.groups, "groups")?,
            affinities: list(self.affinities, "affinities")?,
            spreads: list(self.spreads, "spreads")?,
            periodic: optional(self.periodic, "periodic")?,
            parameterized: optional(self.parameterized, "parameterized")?,
            multiregion: optional(self.multiregion, "multiregion")?.map(Box::new),
            parent: self.parent.map(JobId::from_text),
            payload: self.payload,
            dispatch_token: self.dispatch_token,
            restarts: self.restarts,
            all_at_once: self.all_at_once,
            interpolates_fully: self.interpolates_fully,
            depends_on: list(self.depends_on, "depends_on")?,
            disruption: self.max_unavailable.map(|max_unavailable| DisruptionBudget { max_unavailable }),
            version: self.version,
            stopped: self.stopped,
            stable: self.stable,
            submitted_at: Timestamp(self.submitted_at),
            source: optional(self.source, "source")?.map(Arc::new),
        })
    }
}

impl ToPb<pb::JobSource> for JobSource {
    fn to_pb(&self) -> pb::JobSource {
        let Self { text, format, variable_files, variables } = self.clone();
        pb::JobSource { text, format, variable_files, variables }
    }
}

impl ToModel<JobSource> for pb::JobSource {
    fn to_model(self) -> Result<JobSource> {
        let Self { text, format, variable_files, variables } = self;
        Ok(JobSource { text, format, variable_files, variables })
    }
}

impl ToPb<pb::Periodic> for Periodic {
    fn to_pb(&self) -> pb::Periodic {
        pb::Periodic {
            enabled: self.enabled,
            crons: self.crons.clone(),
            prohibit_overlap: self.prohibit_overlap,
            time_zone: self.time_zone.clone(),
        }
    }
}

impl ToModel<Periodic> for pb::Periodic {
    fn to_model(self) -> Result<Periodic> {
        Ok(Periodic {
            enabled: self.enabled,
            crons: self.crons,
            prohibit_overlap: self.prohibit_overlap,
            time_zone: self.time_zone,
        })
    }
}

impl ToPb<pb::Parameterized> for Parameterized {
    fn to_pb(&self) -> pb::Parameterized {
        pb::Parameterized {
            payload: self.payload.to_pb().into(),
            meta_required: self.meta_required.iter().cloned().collect(),
            meta_optional: self.meta_optional.iter().cloned().collect(),
        }
    }
}

impl ToModel<Parameterized> for pb::Parameterized {
    fn to_model(self) -> Result<Parameterized> {
        Ok(Parameterized {
            payload: enumeration::<pb::PayloadRule, _>(self.payload, "payload")?,
            meta_required: self.meta_required.into_iter().collect(),
            meta_optional: self.meta_optional.into_iter().collect(),
        })
    }
}

/// The job's conversion removes `reschedule` if it is the default for the kind of job.
impl ToPb<pb::TaskGroup> for TaskGroup {
    fn to_pb(&self) -> pb::TaskGroup {
        let default = MigratePolicy::default();
        let is_customized = MigratePolicy { max_parallel: default.max_parallel, ..self.migrate } != default;
        pb::TaskGroup {
            name: self.name.clone(),
            count: self.count,
            constraints: all(&self.constraints),
            restart: Some(self.restart.to_pb()),
            network: self.network.as_ref().map(ToPb::to_pb),
            services: all(&self.services),
            tasks: all(&self.tasks),
            meta: self.meta.clone(),
            disk_mb: self.disk_mb,
            disk_explicit: self.disk_explicit,
            update: self.update.as_ref().map(ToPb::to_pb),
            migrate_max_parallel: Some(self.migrate.max_parallel).filter(|_| !is_customized && self.migrate != default),
            migrate: is_customized.then(|| self.migrate.to_pb()),
            scaling: self.scaling.as_ref().map(ToPb::to_pb),
            affinities: all(&self.affinities),
            spreads: all(&self.spreads),
            reschedule: None,
            disconnect: (self.disconnect != DisconnectPolicy::default()).then(|| self.disconnect.to_pb()),
            volumes: all(&self.volumes),
            disk_sticky: self.disk_sticky,
            disk_migrate: self.disk_migrate,
            shutdown_delay: to_span_unless_zero(self.shutdown_delay),
            max_run_duration: self.max_run_duration.map(to_span),
        }
    }
}

impl ToModel<TaskGroup> for pb::TaskGroup {
    fn to_model(self) -> Result<TaskGroup> {
        let most = |max_parallel| MigratePolicy { max_parallel, ..MigratePolicy::default() };
        let migrate = optional(self.migrate, "migrate")?.or(self.migrate_max_parallel.map(most));
        Ok(TaskGroup {
            name: self.name,
            count: self.count,
            constraints: list(self.constraints, "constraints")?,
            restart: required(self.restart, "restart")?,
            network: optional(self.network, "network")?,
            services: list(self.services, "services")?,
            tasks: list(self.tasks, "tasks")?,
            meta: self.meta,
            disk_mb: self.disk_mb,
            disk_explicit: self.disk_explicit,
            update: optional(self.update, "update")?,
            migrate: migrate.unwrap_or_default(),
            scaling: optional(self.scaling, "scaling")?,
            affinities: list(self.affinities, "affinities")?,
            spreads: list(self.spreads, "spreads")?,
            reschedule: required(self.reschedule, "reschedule")?,
            disconnect: optional(self.disconnect, "disconnect")?.unwrap_or_default(),
            volumes: list(self.volumes, "volumes")?,
            disk_sticky: self.disk_sticky,
            disk_migrate: self.disk_migrate,
            shutdown_delay: span_or_zero(self.shutdown_delay, "shutdown_delay")?,
            max_run_duration: self.max_run_duration.map(|time| span(Some(time), "max_run_duration")).transpose()?,
        })
    }
}

impl ToPb<pb::Task> for Task {
    fn to_pb(&self) -> pb::Task {
        pb::Task {
            name: self.name.clone(),
            driver: Some(self.driver.to_pb()),
            user: self.user.clone(),
            env: self.env.clone(),
            constraints: all(&self.constraints),
            resources: Some(self.resources.to_pb()),
            kill_timeout: Some(to_span(self.kill_timeout)),
            kill_signal: self.kill_signal.clone(),
            services: all(&self.services),
            logs: Some(self.logs.to_pb()),
            meta: self.meta.clone(),
            affinities: all(&self.affinities),
            devices: all(&self.devices),
            restart: self.restart.as_ref().map(ToPb::to_pb),
            lifecycle: self.lifecycle.as_ref().map(ToPb::to_pb),
            leader: self.leader,
            shutdown_delay: to_span_unless_zero(self.shutdown_delay),
            artifacts: all(&self.artifacts),
            templates: all(&self.templates),
            volume_mounts: all(&self.volume_mounts),
            payload_file: self.payload_file.clone(),
            csi: self.csi.as_ref().map(ToPb::to_pb),
            identities: all(&self.identities),
            vault: self.vault.as_ref().map(ToPb::to_pb),
            actions: all(&self.actions),
            pre_stop: self.pre_stop.as_deref().cloned().map(|PreStop { command, args }| pb::PreStop { command, args }),
            secrets: all(&self.secrets),
            scaling: all(&self.scaling),
        }
    }
}

impl ToModel<Task> for pb::Task {
    fn to_model(self) -> Result<Task> {
        Ok(Task {
            name: self.name,
            driver: present(self.driver, "driver")?.to_model().at("driver")?,
            user: self.user,
            env: self.env,
            constraints: list(self.constraints, "constraints")?,
            resources: required(self.resources, "resources")?,
            kill_timeout: span(self.kill_timeout, "kill_timeout")?,
            kill_signal: self.kill_signal,
            services: list(self.services, "services")?,
            logs: required(self.logs, "logs")?,
            meta: self.meta,
            affinities: list(self.affinities, "affinities")?,
            devices: list(self.devices, "devices")?,
            restart: optional(self.restart, "restart")?,
            lifecycle: optional(self.lifecycle, "lifecycle")?,
            leader: self.leader,
            shutdown_delay: span_or_zero(self.shutdown_delay, "shutdown_delay")?,
            artifacts: list(self.artifacts, "artifacts")?,
            templates: list(self.templates, "templates")?,
            volume_mounts: list(self.volume_mounts, "volume_mounts")?,
            payload_file: self.payload_file,
            csi: optional(self.csi, "csi")?,
            identities: list(self.identities, "identities")?,
            vault: optional(self.vault, "vault")?,
            actions: list(self.actions, "actions")?,
            pre_stop: self.pre_stop.map(|pb::PreStop { command, args }| Box::new(PreStop { command, args })),
            secrets: list(self.secrets, "secrets")?,
            scaling: list(self.scaling, "scaling")?,
        })
    }
}

impl ToPb<pb::TaskSecret> for TaskSecret {
    fn to_pb(&self) -> pb::TaskSecret {
        pb::TaskSecret { name: self.name.clone(), provider: self.provider.to_pb().into(), path: self.path.clone() }
    }
}

impl ToModel<TaskSecret> for pb::TaskSecret {
    fn to_model(self) -> Result<TaskSecret> {
        let provider = enumeration::<pb::SecretProvider, _>(self.provider, "provider")?;
        Ok(TaskSecret { name: self.name, provider, path: self.path })
    }
}

impl ToPb<pb::Action> for Action {
    fn to_pb(&self) -> pb::Action {
        pb::Action { name: self.name.clone(), command: self.command.clone(), args: self.args.clone() }
    }
}

impl ToModel<Action> for pb::Action {
    fn to_model(self) -> Result<Action> {
        Ok(Action { name: self.name, command: self.command, args: self.args })
    }
}

impl ToPb<pb::Resources> for Resources {
    fn to_pb(&self) -> pb::Resources {
        pb::Resources {
            cpu_mhz: self.cpu_mhz,
            memory_mb: self.memory_mb,
            memory_max_mb: self.memory_max_mb,
            cores: self.cores,
        }
    }
}

impl ToModel<Resources> for pb::Resources {
    fn to_model(self) -> Result<Resources> {
        Ok(Resources {
            cpu_mhz: self.cpu_mhz,
            memory_mb: self.memory_mb,
            memory_max_mb: self.memory_max_mb,
            cores: self.cores,
        })
    }
}

impl ToPb<pb::LogConfig> for LogConfig {
    fn to_pb(&self) -> pb::LogConfig {
        pb::LogConfig { files_max: self.files_max, file_size_mb_max: self.file_size_mb_max, disabled: self.disabled }
    }
}

impl ToModel<LogConfig> for pb::LogConfig {
    fn to_model(self) -> Result<LogConfig> {
        Ok(LogConfig { files_max: self.files_max, file_size_mb_max: self.file_size_mb_max, disabled: self.disabled })
    }
}

impl ToPb<pb::Network> for Network {
    fn to_pb(&self) -> pb::Network {
        let dns = |dns: &DnsConfig| pb::DnsConfig {
            servers: dns.servers.clone(),
            searches: dns.searches.clone(),
            options: dns.options.clone(),
        };
        pb::Network {
            mode: self.mode.to_pb().into(),
            ports: all(&self.ports),
            hostname: self.hostname.clone(),
            dns: self.dns.as_ref().map(dns),
            cni: self.cni.clone().map(|CniNetwork { name, args }| pb::CniNetwork { name, args }),
        }
    }
}

impl ToModel<Network> for pb::Network {
    fn to_model(self) -> Result<Network> {
        let dns = |dns: pb::DnsConfig| DnsConfig { servers: dns.servers, searches: dns.searches, options: dns.options };
        Ok(Network {
            mode: enumeration::<pb::NetworkMode, _>(self.mode, "mode")?,
            ports: list(self.ports, "ports")?,
            hostname: self.hostname,
            dns: self.dns.map(dns),
            cni: self.cni.map(|pb::CniNetwork { name, args }| CniNetwork { name, args }),
        })
    }
}

impl ToPb<pb::PortRequest> for PortRequest {
    fn to_pb(&self) -> pb::PortRequest {
        pb::PortRequest {
            label: self.label.clone(),
            static_port: self.static_port.map(u32::from),
            to: self.to.map(u32::from),
            host_network: self.host_network.clone(),
        }
    }
}

impl ToModel<PortRequest> for pb::PortRequest {
    fn to_model(self) -> Result<PortRequest> {
        Ok(PortRequest {
            label: self.label,
            static_port: self.static_port.map(|value| port(value, "static_port")).transpose()?,
            to: self.to.map(|value| port(value, "to")).transpose()?,
            host_network: self.host_network,
        })
    }
}

impl ToPb<pb::Lifecycle> for Lifecycle {
    fn to_pb(&self) -> pb::Lifecycle {
        pb::Lifecycle { hook: self.hook.to_pb().into(), sidecar: self.sidecar }
    }
}

impl ToModel<Lifecycle> for pb::Lifecycle {
    fn to_model(self) -> Result<Lifecycle> {
        Ok(Lifecycle { hook: enumeration::<pb::LifecycleHook, _>(self.hook, "hook")?, sidecar: self.sidecar })
    }
}

enum_pairs!(SecretProvider, pb::SecretProvider, Vault, Variables);
enum_pairs!(JobKind, pb::JobKind, Service, Batch, System, Sysbatch);
enum_pairs!(PayloadRule, pb::PayloadRule, Optional, Required, Forbidden);
enum_pairs!(LifecycleHook, pb::LifecycleHook, Prestart, Poststart, Poststop);
enum_pairs!(NetworkMode, pb::NetworkMode, Host, Bridge, None, Cni);
