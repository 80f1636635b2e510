//! Converts a JSON job to `model::Job`: fills in defaults, and reports every problem with its path.

mod autoscaling;
mod files;
mod placement;
mod policy;
mod service;
mod task;
mod workload;

use super::connect;
use crate::job::*;
use crate::reader::{Conversion, JobProblem, Reader, or_default};
use job_validation::SharedValues;
use model::job::{DEFAULT_DISK_MB, DEFAULT_PRIORITY};
use model::{
    Job as ModelJob, JobId, JobKind, NetworkMode, PortRequest, REGION_DEFAULT, Task as ModelTask,
    TaskGroup as ModelGroup, namespace, validation,
};
use serde_json::Value;
use std::fmt;
use std::time::Duration;
use thiserror::Error;

/// All problems of an invalid job.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub struct JobValidationError {
    pub problems: Vec<JobProblem>,
}

impl fmt::Display for JobValidationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("invalid job:")?;
        self.problems.iter().try_for_each(|problem| write!(f, "\n* {problem}"))
    }
}

impl TryFrom<Job> for ModelJob {
    type Error = JobValidationError;

    fn try_from(job: Job) -> Result<Self, JobValidationError> {
        let Conversion { value, problems, .. } = job.convert();
        if problems.is_empty() { Ok(value) } else { Err(JobValidationError { problems }) }
    }
}

impl Job {
    /// The paths of the problems begin with `Job`.
    pub fn convert(self) -> Conversion<ModelJob> {
        Reader::convert(|reader| reader.job(self))
    }

    /// What references to the job's names and `Meta` resolve to.
    pub fn shared_values(&self) -> SharedValues {
        // Problems are reported when the job is converted.
        let mut reader = Reader::default();
        let id = JobId::new(self.namespace.as_deref().unwrap_or_default(), self.id.as_deref().unwrap_or_default());
        let mut meta = self.meta.clone().unwrap_or_default();
        if let Some(block) = reader.multiregion(self.multiregion.clone()) {
            meta = block.known_meta(&meta, self.region.as_deref());
        }
        let parameterized = self.parameterized_job.clone().map(|config| reader.parameterized(config));
        SharedValues::of_job(&id, &or_default(self.name.clone(), id.name()), &meta, parameterized.as_ref())
    }
}

impl Constraint {
    /// Converts constraints outside a job.
    pub fn convert_all(constraints: Vec<Self>, path: &str) -> Conversion<Vec<model::Constraint>> {
        Reader::convert(|reader| reader.constraints(Some(constraints), path))
    }
}

const UNSUPPORTED_GROUP_FIELDS: [&str; 2] = ["Consul", "PreventRescheduleOnLost"];

impl Reader {
    fn job(&mut self, job: Job) -> ModelJob {
        let shared = job.shared_values();
        let id = self.text(job.id, "Job.ID");
        self.rule("Job.ID", job_validation::job_id(if id.is_empty() { "-" } else { &id }));
        let kind =
            self.choice(job.kind.as_deref(), &JobKind::ALL, JobKind::as_str, "Job.Type").unwrap_or(JobKind::Service);
        let reschedule = self.reschedule(job.reschedule, model::ReschedulePolicy::default_of(kind), "Job.Reschedule");
        let secrets = self.secrets(job.secrets, &[], "Job");
        let policies = Policies { kind, update: job.update, migrate: job.migrate, reschedule, secrets };
        let namespace = job.namespace.unwrap_or_default();
        if !namespace.is_empty() {
            self.rule("Job.Namespace", namespace::check_name(&namespace));
        }
        let groups: Vec<TaskGroup> = job.task_groups.unwrap_or_default();
        if groups.is_empty() {
            self.missing("Job.TaskGroups".to_owned());
        }
        let convert = |(at, group)| self.group(group, &shared, &policies, &format!("Job.TaskGroups[{at}]"));
        let groups: Vec<ModelGroup> = groups.into_iter().enumerate().map(convert).collect();
        self.unique(groups.iter().map(|group| group.name.as_str()), |at| format!("Job.TaskGroups[{at}]"));
        self.rule("Job.TaskGroups", job_validation::alloc_total(&groups));
        let converted = ModelJob {
            id: JobId::new(&namespace, &id),
            name: or_default(job.name, &id),
            region: job.region.filter(|region| !region.is_empty()).unwrap_or_else(|| REGION_DEFAULT.to_owned()),
            kind,
            priority: self.number(
                job.priority.filter(|priority| *priority != 0),
                DEFAULT_PRIORITY,
                1,
                i64::from(job_validation::PRIORITY_MAX),
                "Job.Priority",
            ),
            datacenters: job.datacenters.filter(|list| !list.is_empty()).unwrap_or_else(|| vec!["*".to_owned()]),
            node_pool: job.node_pool.unwrap_or_default(),
            constraints: self.constraints(job.constraints, "Job.Constraints"),
            affinities: self.affinities(job.affinities, "Job.Affinities"),
            spreads: self.spreads(job.spreads, "Job.Spreads"),
            meta: job.meta.unwrap_or_default(),
            groups,
            periodic: job.periodic.and_then(|periodic| self.periodic(periodic)),
            parameterized: job.parameterized_job.map(|config| self.parameterized(config)),
            multiregion: self.multiregion(job.multiregion),
            all_at_once: job.all_at_once.unwrap_or(false),
            depends_on: self.dependencies(job.depends_on),
            disruption: self.disruption(job.disruption),
            stopped: job.stop.unwrap_or(false),
            ..ModelJob::named(&id)
        };
        self.rule("Job", job_validation::job(&converted));

        converted
    }

    fn group(&mut self, mut group: TaskGroup, job: &SharedValues, inherited: &Policies, path: &str) -> ModelGroup {
        connect::remove_sidecars(&mut group);
        let meta = group.meta.take().unwrap_or_default();
        let shared = job.in_group(group.name.as_deref().unwrap_or_default(), &meta);
        self.move_ports_to_group(&mut group, &shared, path);
        self.reject_unsupported(path, &UNSUPPORTED_GROUP_FIELDS, &group.others);
        let name = self.text(group.name.take(), &format!("{path}.Name"));
        self.rule(&format!("{path}.Name"), validation::group_name(if name.is_empty() { "-" } else { &name }));
        let network = self.network(group.networks.take().unwrap_or_default(), path);
        let default_restart = model::RestartPolicy::default_of(inherited.kind);
        let restart = self.restart(group.restart_policy, default_restart, &format!("{path}.RestartPolicy"));
        self.rule(&format!("{path}.RestartPolicy"), job_validation::restart(&restart));
        let secrets = self.secrets(group.secrets, &inherited.secrets, path);
        let scope = Scope { shared, restart, secrets: &secrets };
        let is_gateway = |service: &Service| service.connect.as_ref().is_some_and(|connect| connect.gateway.is_some());
        if group.tasks.as_ref().is_none_or(Vec::is_empty) && !group.services.iter().flatten().any(is_gateway) {
            self.missing(format!("{path}.Tasks"));
        }
        let convert = |(at, task)| self.task(task, &scope, &format!("{path}.Tasks[{at}]"));
        let tasks: Vec<ModelTask> = group.tasks.unwrap_or_default().into_iter().enumerate().map(convert).collect();
        self.unique(tasks.iter().map(|task| task.name.as_str()), |at| format!("{path}.Tasks[{at}]"));
        let disk = group.ephemeral_disk.unwrap_or_default();
        let reschedule =
            self.reschedule(group.reschedule_policy, inherited.reschedule, &format!("{path}.ReschedulePolicy"));
        self.rule(&format!("{path}.ReschedulePolicy"), job_validation::reschedule(&reschedule, inherited.kind));
        let (count, scaling) = self.count(group.count, group.scaling, path);
        let disk_mb = self.disk(&disk, path);
        let legacy = (group.max_client_disconnect, group.stop_after_client_disconnect);
        let mut converted = ModelGroup {
            count,
            scaling,
            constraints: self.constraints(group.constraints, &format!("{path}.Constraints")),
            affinities: self.affinities(group.affinities, &format!("{path}.Affinities")),
            spreads: self.spreads(group.spreads, &format!("{path}.Spreads")),
            restart,
            reschedule,
            disconnect: self.disconnect(group.disconnect, legacy, &format!("{path}.Disconnect")),
            volumes: self.volumes(group.volumes, &format!("{path}.Volumes")),
            shutdown_delay: self.duration(group.shutdown_delay, Duration::ZERO, &format!("{path}.ShutdownDelay")),
            max_run_duration: self.run_duration(group.max_run_duration, inherited.kind, path),
            services: self.services(group.services, &scope, None, path),
            tasks,
            meta,
            disk_sticky: disk.sticky.unwrap_or(false),
            disk_migrate: disk.migrate.unwrap_or(false),
            disk_mb,
            disk_explicit: (disk_mb == DEFAULT_DISK_MB && disk.has_explicit_size()).then_some(true),
            update: self.update(group.update, inherited, &format!("{path}.Update")),
            migrate: self.migrate(group.migrate, inherited, &format!("{path}.Migrate")),
            network,
            ..ModelGroup::named(&name)
        };
        if let Some(service) = job_validation::legacy::promote_to_bridge(&mut converted) {
            let message = format!(
                "service `{service}` is registered at the allocation's own address, because no container \
                 publishes its port"
            );
            self.warn(path, message, "write `network { mode = \"bridge\" }` in the group");
        }
        converted.add_gateway_task();
        converted.add_numeric_ports();
        converted.deduplicate_check_names();
        self.check_named_ports(&converted);
        self.rule(path, job_validation::tasks(&converted));

        converted
    }

    /// The group's count. If it is not given, it starts as the minimum of `Scaling`, and later registrations keep
    /// the current count.
    fn count(
        &mut self,
        count: Option<i64>,
        policy: Option<ScalingPolicy>,
        path: &str,
    ) -> (u32, Option<model::Scaling>) {
        let max = i64::from(job_validation::ALLOCS_PER_JOB_MAX);
        let min = policy.as_ref().and_then(|scaling| scaling.min);
        let number = self.number(count.or(min), 1, 0, max, &format!("{path}.Count"));
        let Some(policy) = policy else { return (number, None) };
        let path = format!("{path}.Scaling");
        if !matches!(policy.kind.as_deref(), None | Some("" | "horizontal")) {
            self.unsupported(format!("{path}.Type other than \"horizontal\""));
        }
        if policy.max.is_none() {
            self.missing(format!("{path}.Max"));
        }
        let scaling = model::Scaling {
            min: self.number(policy.min, number, 0, max, &format!("{path}.Min")),
            max: self.number(policy.max, u32::MAX, 0, max, &format!("{path}.Max")),
            enabled: policy.enabled.unwrap_or(true),
            policy: Value::Object(policy.policy.unwrap_or_default()).to_string(),
            keeps_count: count.is_none(),
            auto: policy.auto.map(|auto| Box::new(self.autoscaling(auto, &format!("{path}.Auto")))),
        };
        let number = if count.is_none() { scaling.initial_count() } else { number };
        self.rule(&path, job_validation::scaling(&scaling, number));
        (number, Some(scaling))
    }

    fn task_scaling(&mut self, policy: ScalingPolicy, path: &str) -> Option<model::TaskScaling> {
        let has_type = |resource: &model::ScaledResource| policy.kind.as_deref() == Some(resource.policy_type());
        let Some(resource) = model::ScaledResource::ALL.into_iter().find(has_type) else {
            self.invalid(&format!("{path}.Type"), "expected \"vertical_cpu\" or \"vertical_mem\"");
            return None;
        };
        if policy.auto.is_some() {
            self.invalid(&format!("{path}.Auto"), "only a group can scale itself");
        }
        let mut bound = |value, field| self.number(value, 0, 0, i64::from(u32::MAX), &format!("{path}.{field}"));
        let scaling = model::TaskScaling {
            resource,
            min: bound(policy.min, "Min"),
            max: policy.max.filter(|max| *max != -1).map(|max| bound(Some(max), "Max")),
            enabled: policy.enabled.unwrap_or(true),
            policy: Value::Object(policy.policy.unwrap_or_default()).to_string(),
        };
        self.rule(path, job_validation::task_scaling(&scaling));
        Some(scaling)
    }

    fn run_duration(&mut self, value: Option<i64>, kind: JobKind, path: &str) -> Option<Duration> {
        let value = value.filter(|nanos| *nanos != 0)?;
        let path = format!("{path}.MaxRunDuration");
        self.rule(&path, job_validation::max_run_duration(kind));
        Some(self.duration(Some(value), Duration::ZERO, &path))
    }

    fn disk(&mut self, disk: &EphemeralDisk, path: &str) -> u64 {
        self.number(disk.size_mb, DEFAULT_DISK_MB, 10, i64::MAX, &format!("{path}.EphemeralDisk.SizeMB"))
    }

    fn network(&mut self, networks: Vec<NetworkResource>, path: &str) -> Option<model::Network> {
        if networks.len() > 1 {
            self.invalid(&format!("{path}.Networks[1]"), "a group can have at most one network");
        }
        let network = networks.into_iter().next()?;
        let path = format!("{path}.Networks[0]");
        let mode = match network.mode.as_deref() {
            None | Some("" | "host") => NetworkMode::Host,
            Some("bridge") => NetworkMode::Bridge,
            Some("none") => NetworkMode::None,
            Some(other) if other.starts_with("cni/") => NetworkMode::Cni,
            Some(other) => {
                let reason = format!("invalid value {other:?}: expected \"bridge\", \"host\" or \"cni/NAME\"");
                self.invalid(&format!("{path}.Mode"), reason);
                NetworkMode::Host
            }
        };
        let dynamic = network.dynamic_ports.unwrap_or_default().into_iter().map(|port| (port, false));
        let reserved = network.reserved_ports.unwrap_or_default().into_iter().map(|port| (port, true));
        let convert = |(port, reserved)| self.port(port, reserved, &path);
        let ports: Vec<PortRequest> = reserved.chain(dynamic).map(convert).collect();
        self.unique(ports.iter().map(|port| port.label.as_str()), |at| format!("{path} port {:?}", ports[at].label));
        let dns = network.dns.map(|dns| model::DnsConfig {
            servers: dns.servers.unwrap_or_default(),
            searches: dns.searches.unwrap_or_default(),
            options: dns.options.unwrap_or_default(),
        });
        let hostname = network.hostname.filter(|name| !name.is_empty());
        let args = network.cni.and_then(|cni| cni.args).unwrap_or_default();
        if mode != NetworkMode::Cni && !args.is_empty() {
            self.invalid(&format!("{path}.CNI"), "requires network mode \"cni/NAME\"");
        }
        let name = network.mode.as_deref().and_then(|mode| mode.strip_prefix("cni/")).map(str::to_owned);
        let cni = name.map(|name| model::CniNetwork { name, args });
        let dns = dns.filter(|dns| *dns != model::DnsConfig::default());
        Some(model::Network { mode, ports, hostname, dns, cni })
    }

    fn port(&mut self, port: Port, reserved: bool, path: &str) -> PortRequest {
        let label = self.text(port.label, &format!("{path} port label"));
        let path = format!("{path} port {label:?}");
        if !label.is_empty() {
            self.rule(&path, job_validation::port_label(&label));
        }
        self.reject_unsupported(&path, &["IgnoreCollision"], &port.others);
        let host_network = port.host_network.filter(|name| !matches!(&**name, "" | "default"));
        host_network
            .iter()
            .for_each(|name| self.rule(&format!("{path}.HostNetwork"), job_validation::host_network(name)));
        let value = port.value.filter(|value| reserved && *value != 0);
        if reserved && value.is_none() {
            self.missing(format!("{path}.Value"));
        }
        let static_port = value.map(|value| self.number(Some(value), 1, 1, 65_535, &format!("{path}.Value")));
        // -1 asks for the same number as the node's port, as leaving it out does.
        let to = port.to.filter(|to| *to != 0 && *to != -1);
        let to = to.map(|to| self.number(Some(to), 1, 1, 65_535, &format!("{path}.To")));
        PortRequest { label, static_port, to, host_network }
    }
}

/// Policies that a group inherits from its job.
struct Policies {
    kind: JobKind,
    update: Option<UpdateStrategy>,
    migrate: Option<MigrateStrategy>,
    reschedule: model::ReschedulePolicy,
    secrets: Vec<model::TaskSecret>,
}

/// Settings that a task or service inherits from its group.
struct Scope<'a> {
    shared: SharedValues,
    restart: model::RestartPolicy,
    secrets: &'a [model::TaskSecret],
}
