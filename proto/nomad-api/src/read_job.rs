//! Reads a job from JSON: fills in defaults, and reports every problem with its path.

use super::config::{self, ConfigProblem};
use super::connect;
use super::job::*;
use super::older;
use model::{
    AddressMode, CheckKind, CheckRestartOverrides, CheckTls, ConfigValue, ExecConfig, Job as ModelJob, JobId, JobKind,
    NetworkMode, OnUpdate, Plugin, PluginConfig, PortRequest, REGION_DEFAULT, ServiceNaming, Task as ModelTask,
    TaskDriver, TaskGroup as ModelGroup, namespace, validation,
};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;
use thiserror::Error;

/// Why a job was refused as a whole.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub struct JobRefusal {
    pub problems: Vec<JobProblem>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobProblem {
    /// Nomad supports the field, but this version does not.
    NotBuilt {
        path: String,
    },
    Missing {
        path: String,
    },
    Invalid {
        path: String,
        reason: String,
    },
}

impl fmt::Display for JobRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the job is refused:")?;
        self.problems.iter().try_for_each(|problem| write!(f, "\n* {problem}"))
    }
}

impl fmt::Display for JobProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            JobProblem::NotBuilt { path } => write!(f, "{path} is not built yet; leave it out"),
            JobProblem::Missing { path } => write!(f, "{path} is required"),
            JobProblem::Invalid { path, reason } => write!(f, "{path}: {reason}"),
        }
    }
}

impl TryFrom<Job> for ModelJob {
    type Error = JobRefusal;

    fn try_from(job: Job) -> Result<Self, JobRefusal> {
        let mut reader = Reader::default();
        let job = reader.job(job);
        if reader.problems.is_empty() { Ok(job) } else { Err(JobRefusal { problems: reader.problems }) }
    }
}

const JOB_NOT_BUILT: [&str; 1] = ["Multiregion"];
const GROUP_NOT_BUILT: [&str; 2] = ["Consul", "PreventRescheduleOnLost"];
const TASK_NOT_BUILT: [&str; 4] = ["Consul", "Kind", "ScalingPolicies", "Schedule"];
/// `DiskMB` has no effect, as in Nomad: the disk is the group's.
const RESOURCES_NOT_BUILT: [&str; 3] = ["NUMA", "Networks", "SecretsMB"];
const NETWORK_NOT_BUILT: [&str; 2] = ["CIDR", "IP"];
const SERVICE_NOT_BUILT: [&str; 5] = ["Cluster", "EnableTagOverride", "Identity", "Kind", "Id"];

/// The value that Nomad's clients and servers fill in for a block that the user left out, or that says the same. It
/// counts as absent.
fn client_default(name: &str) -> Value {
    match name {
        "Consul" => json!({ "Cluster": "default", "Namespace": "default", "Partition": "default" }),
        "Cluster" => json!("default"),
        _ => Value::Null,
    }
}

/// Whether the value is a service's identity for Consul. Nomad's servers add those, and they have no effect here.
fn is_for_consul(name: &str, value: &Value) -> bool {
    name == "Identity" && value["Name"].as_str().is_some_and(|name| name.starts_with("consul-service_"))
}

/// Whether the value is Envoy's settings for its metrics alone, in whose place nodes have their own.
fn is_for_metrics(name: &str, value: &Value) -> bool {
    let is_known = |config: &Others| config.keys().all(|key| key == "envoy_prometheus_bind_addr");
    name == "Config" && value.as_object().is_some_and(is_known)
}

/// Gives all tasks the secrets of their group and job, unless they have others of these names.
fn share_secrets(of_job: Vec<Secret>, groups: &mut [TaskGroup]) {
    let add = |inner: &mut Option<Vec<Secret>>, outer: &[Secret]| {
        let own = inner.get_or_insert_default();
        let new = outer.iter().filter(|secret| !own.iter().any(|known| known.name == secret.name)).cloned();
        own.extend(new.collect::<Vec<_>>());
    };
    for group in groups {
        add(&mut group.secrets, &of_job);
        let shared = group.secrets.take().unwrap_or_default();
        group.tasks.iter_mut().flatten().for_each(|task| add(&mut task.secrets, &shared));
    }
}

/// The JSON name of the job file key `name`.
fn field_name(name: &str) -> String {
    let known = match name {
        "affinity" => "Affinities",
        "spread" => "Spreads",
        "artifact" => "Artifacts",
        "template" => "Templates",
        "volume" => "Volumes",
        "volume_mount" => "VolumeMounts",
        "action" => "Actions",
        "secret" => "Secrets",
        "parameterized" => "ParameterizedJob",
        "restart" => "RestartPolicy",
        "reschedule" => "ReschedulePolicy",
        "network" => "Networks",
        _ => "",
    };
    if !known.is_empty() {
        return known.to_owned();
    }
    let word = |word: &str| word[..1].to_ascii_uppercase() + &word[1..];
    name.split('_').filter(|part| !part.is_empty()).map(word).collect()
}

/// Whether a value means the same as leaving it out.
pub(super) fn says_nothing(value: &Value, default: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Array(items) => items.is_empty(),
        // In a block with known defaults, `0` and `false` are values like any other.
        Value::Object(fields) => fields.iter().all(|(name, field)| match default.get(name) {
            Some(default) => field.is_null() || field == "" || field == default,
            None => says_nothing(field, &Value::Null),
        }),
        Value::Number(number) => number.as_f64() == Some(0.0) || value == default,
        Value::String(text) => text.is_empty() || value == default,
        Value::Bool(true) => value == default,
    }
}

#[derive(Default)]
pub(super) struct Reader {
    pub(super) problems: Vec<JobProblem>,
    /// Ports that services of the current group name, by path. Which ones it has is known once all of it is read.
    named_ports: Vec<(String, String)>,
    /// The regular expressions of constraints and affinities so far.
    pub(super) patterns: std::collections::BTreeSet<String>,
}

impl Reader {
    /// Reports blocks or keys that were read but are not supported.
    pub(super) fn unbuilt(&mut self, path: &str, names: Vec<&'static str>) {
        let problem = |name| JobProblem::NotBuilt { path: format!("{path}.{}", field_name(name)) };
        self.problems.extend(names.into_iter().map(problem));
    }

    pub(super) fn not_built_at(&mut self, path: String) {
        self.problems.push(JobProblem::NotBuilt { path });
    }

    pub(super) fn missing(&mut self, path: String) {
        self.problems.push(JobProblem::Missing { path });
    }

    pub(super) fn invalid(&mut self, path: &str, reason: impl Into<String>) {
        self.problems.push(JobProblem::Invalid { path: path.to_owned(), reason: reason.into() });
    }

    pub(super) fn rule(&mut self, path: &str, outcome: Result<(), String>) {
        if let Err(reason) = outcome {
            self.invalid(path, reason);
        }
    }

    pub(super) fn not_built(&mut self, path: &str, names: &[&str], others: &Others) {
        for name in names {
            let mut given = others.iter().filter(|(given, _)| given.eq_ignore_ascii_case(name));
            let has_effect = |value| !is_for_consul(name, value) && !is_for_metrics(name, value);
            if given.any(|(_, value)| !says_nothing(value, &client_default(name)) && has_effect(value)) {
                self.problems.push(JobProblem::NotBuilt { path: format!("{path}.{name}") });
            }
        }
    }

    pub(super) fn text(&mut self, value: Option<String>, path: &str) -> String {
        match value {
            Some(text) if !text.is_empty() => text,
            _ => {
                self.problems.push(JobProblem::Missing { path: path.to_owned() });
                String::new()
            }
        }
    }

    /// An integer within `min..=max`, or the default if it is absent.
    pub(super) fn number<T: TryFrom<i64>>(
        &mut self,
        value: Option<i64>,
        default: T,
        min: i64,
        max: i64,
        path: &str,
    ) -> T {
        let Some(value) = value else { return default };
        match T::try_from(value) {
            Ok(number) if (min..=max).contains(&value) => number,
            _ => {
                self.invalid(path, format!("{value} is not within {min} to {max}"));
                default
            }
        }
    }

    pub(super) fn duration(&mut self, value: Option<i64>, default: Duration, path: &str) -> Duration {
        let Some(value) = value else { return default };
        u64::try_from(value).map(Duration::from_nanos).unwrap_or_else(|_| {
            self.invalid(path, "a duration cannot be negative");
            default
        })
    }

    fn job(&mut self, job: Job) -> ModelJob {
        self.not_built("Job", &JOB_NOT_BUILT, &job.others);
        let id = self.text(job.id, "Job.ID");
        self.rule("Job.ID", validation::name(if id.is_empty() { "-" } else { &id }));
        let kind = self.kind(job.kind.as_deref());
        let reschedule = self.reschedule(job.reschedule, model::ReschedulePolicy::default_of(kind), "Job.Reschedule");
        let policies = Policies { kind, update: job.update, migrate: job.migrate, reschedule };
        let namespace = job.namespace.unwrap_or_default();
        if !namespace.is_empty() {
            self.rule("Job.Namespace", namespace::check_name(&namespace));
        }
        let job_id = JobId::new(&namespace, &id);
        let name = job.name.filter(|name| !name.is_empty()).unwrap_or_else(|| id.clone());
        let meta = job.meta.unwrap_or_default();
        let naming = ServiceNaming::of_job(&job_id, &name, &meta);
        let mut groups: Vec<TaskGroup> = job.task_groups.unwrap_or_default();
        share_secrets(job.secrets.unwrap_or_default(), &mut groups);
        if groups.is_empty() {
            self.problems.push(JobProblem::Missing { path: "Job.TaskGroups".to_owned() });
        }
        let read = |(at, group)| self.group(group, &naming, &policies, &format!("Job.TaskGroups[{at}]"));
        let groups: Vec<ModelGroup> = groups.into_iter().enumerate().map(read).collect();
        self.unique("Job.TaskGroups", groups.iter().map(|group| group.name.as_str()));
        self.rule("Job.TaskGroups", validation::alloc_total(&groups));
        let read = ModelJob {
            id: job_id,
            name,
            region: job.region.filter(|region| !region.is_empty()).unwrap_or_else(|| REGION_DEFAULT.to_owned()),
            kind,
            priority: self.number(
                job.priority.filter(|priority| *priority != 0),
                validation::DEFAULT_PRIORITY,
                1,
                i64::from(validation::PRIORITY_MAX),
                "Job.Priority",
            ),
            datacenters: job.datacenters.filter(|list| !list.is_empty()).unwrap_or_else(|| vec!["*".to_owned()]),
            node_pool: job.node_pool.unwrap_or_default(),
            constraints: self.constraints(job.constraints, "Job.Constraints"),
            affinities: self.affinities(job.affinities, "Job.Affinities"),
            spreads: self.spreads(job.spreads, "Job.Spreads"),
            meta,
            groups,
            periodic: job.periodic.and_then(|periodic| self.periodic(periodic)),
            parameterized: job.parameterized_job.and_then(|parameterized| self.parameterized(parameterized)),
            all_at_once: job.all_at_once.unwrap_or(false),
            depends_on: self.dependencies(job.depends_on),
            disruption: self.disruption(job.disruption),
            stopped: job.stop.unwrap_or(false),
            ..ModelJob::named(&id)
        };
        self.rule("Job", validation::job(&read));
        self.unbuilt("Job", validation::unbuilt_in_job(&read));
        read
    }

    pub(super) fn unique<'a>(&mut self, path: &str, names: impl Iterator<Item = &'a str>) {
        if let Some(name) = validation::duplicate(names) {
            self.invalid(path, format!("the name {name:?} is used twice"));
        }
    }

    fn kind(&mut self, text: Option<&str>) -> JobKind {
        let text = text.filter(|text| !text.is_empty()).unwrap_or("service");
        JobKind::parse(text).unwrap_or_else(|| {
            let known = "use \"service\", \"batch\", \"system\" or \"sysbatch\"";
            self.invalid("Job.Type", format!("{text:?} is not a job type; {known}"));
            JobKind::Service
        })
    }

    fn group(&mut self, mut group: TaskGroup, job: &ServiceNaming, of_job: &Policies, path: &str) -> ModelGroup {
        connect::remove_sidecars(&mut group);
        for (at, reason) in older::share_ports(&mut group) {
            self.invalid(&format!("{path}.{at}"), reason);
        }
        self.not_built(path, &GROUP_NOT_BUILT, &group.others);
        let name = self.text(group.name.take(), &format!("{path}.Name"));
        self.rule(&format!("{path}.Name"), validation::group_name(if name.is_empty() { "-" } else { &name }));
        let network = self.network(group.networks.take().unwrap_or_default(), path);
        let default_restart = model::RestartPolicy::default_of(of_job.kind);
        let restart = self.restart(group.restart_policy, default_restart, &format!("{path}.RestartPolicy"));
        let meta = group.meta.unwrap_or_default();
        let scope = Scope { naming: job.in_group(&name, &meta), restart };
        if group.tasks.as_ref().is_none_or(Vec::is_empty) {
            self.problems.push(JobProblem::Missing { path: format!("{path}.Tasks") });
        }
        let read = |(at, task)| self.task(task, &scope, &format!("{path}.Tasks[{at}]"));
        let tasks: Vec<ModelTask> = group.tasks.unwrap_or_default().into_iter().enumerate().map(read).collect();
        self.unique(&format!("{path}.Tasks"), tasks.iter().map(|task| task.name.as_str()));
        let disk = group.ephemeral_disk.unwrap_or_default();
        let reschedule =
            self.reschedule(group.reschedule_policy, of_job.reschedule, &format!("{path}.ReschedulePolicy"));
        self.rule(&format!("{path}.ReschedulePolicy"), validation::reschedule(&reschedule, of_job.kind));
        let (count, scaling) = self.count(group.count, group.scaling, path);
        let disk_mb = self.disk(&disk, path);
        let legacy = (group.max_client_disconnect, group.stop_after_client_disconnect);
        let mut read = ModelGroup {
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
            max_run_duration: self.run_duration(group.max_run_duration, of_job.kind, path),
            services: self.services(group.services, &scope, None, path),
            tasks,
            meta,
            disk_sticky: disk.sticky.unwrap_or(false),
            disk_migrate: disk.migrate.unwrap_or(false),
            disk_mb,
            disk_explicit: (disk_mb == validation::DEFAULT_DISK_MB && disk.has_explicit_size()).then_some(true),
            update: self.update(group.update, of_job, &format!("{path}.Update")),
            migrate: self.migrate(group.migrate, of_job, &format!("{path}.Migrate")),
            network,
            ..ModelGroup::named(&name)
        };
        model::job::legacy::promote_to_bridge(&mut read);
        read.add_numeric_ports();
        read.deduplicate_check_names();
        self.check_named_ports(read.ports());
        self.rule(path, validation::tasks(&read));
        self.unbuilt(path, validation::unbuilt_in_group(&read));
        read
    }

    /// The group's count. If it is not given, it starts as the minimum of `Scaling`, and later registrations keep
    /// the current count.
    fn count(&mut self, count: Option<i64>, given: Option<ScalingPolicy>, path: &str) -> (u32, Option<model::Scaling>) {
        let most = i64::from(validation::ALLOCS_PER_JOB_MAX);
        let least = given.as_ref().and_then(|scaling| scaling.min);
        let number = self.number(count.or(least), 1, 0, most, &format!("{path}.Count"));
        let Some(given) = given else { return (number, None) };
        let path = format!("{path}.Scaling");
        if !matches!(given.kind.as_deref(), None | Some("" | "horizontal")) {
            self.problems.push(JobProblem::NotBuilt { path: format!("{path}.Type other than \"horizontal\"") });
        }
        if given.max.is_none() {
            self.problems.push(JobProblem::Missing { path: format!("{path}.Max") });
        }
        let scaling = model::Scaling {
            min: self.number(given.min, number, 0, most, &format!("{path}.Min")),
            max: self.number(given.max, u32::MAX, 0, most, &format!("{path}.Max")),
            enabled: given.enabled.unwrap_or(true),
            policy: Value::Object(given.policy.unwrap_or_default()).to_string(),
            keeps_count: count.is_none(),
        };
        self.rule(&path, validation::scaling(&scaling, number));
        (number, Some(scaling))
    }

    fn run_duration(&mut self, value: Option<i64>, kind: JobKind, path: &str) -> Option<Duration> {
        let value = value.filter(|nanos| *nanos != 0)?;
        let path = format!("{path}.MaxRunDuration");
        self.rule(&path, validation::max_run_duration(kind));
        Some(self.duration(Some(value), Duration::ZERO, &path))
    }

    fn disk(&mut self, disk: &EphemeralDisk, path: &str) -> u64 {
        self.number(disk.size_mb, validation::DEFAULT_DISK_MB, 10, i64::MAX, &format!("{path}.EphemeralDisk.SizeMB"))
    }

    fn network(&mut self, networks: Vec<NetworkResource>, path: &str) -> Option<model::Network> {
        if networks.len() > 1 {
            self.invalid(&format!("{path}.Networks"), "a group may have one network");
        }
        let network = networks.into_iter().next()?;
        let path = format!("{path}.Networks[0]");
        self.not_built(&path, &NETWORK_NOT_BUILT, &network.others);
        let mode = match network.mode.as_deref() {
            None | Some("" | "host") => NetworkMode::Host,
            Some("bridge") => NetworkMode::Bridge,
            Some("none") => NetworkMode::None,
            Some(other) if other.starts_with("cni/") => NetworkMode::Cni,
            Some(other) => {
                self.problems.push(JobProblem::NotBuilt { path: format!("{path}.Mode {other:?}") });
                NetworkMode::Host
            }
        };
        let dynamic = network.dynamic_ports.unwrap_or_default().into_iter().map(|port| (port, false));
        let reserved = network.reserved_ports.unwrap_or_default().into_iter().map(|port| (port, true));
        let read = |(port, reserved)| self.port(port, reserved, &path);
        let ports: Vec<PortRequest> = reserved.chain(dynamic).map(read).collect();
        self.unique(&path, ports.iter().map(|port| port.label.as_str()));
        let dns = network.dns.map(|dns| model::DnsConfig {
            servers: dns.servers.unwrap_or_default(),
            searches: dns.searches.unwrap_or_default(),
            options: dns.options.unwrap_or_default(),
        });
        let hostname = network.hostname.filter(|name| !name.is_empty());
        let args = network.cni.and_then(|cni| cni.args).unwrap_or_default();
        if mode != NetworkMode::Cni && !args.is_empty() {
            self.invalid(&format!("{path}.CNI"), "is for Mode \"cni/NAME\"");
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
            self.rule(&path, validation::port_label(&label));
        }
        self.not_built(&path, &["IgnoreCollision"], &port.others);
        let host_network = port.host_network.filter(|name| !matches!(&**name, "" | "default"));
        host_network.iter().for_each(|name| self.rule(&format!("{path}.HostNetwork"), validation::host_network(name)));
        let value = port.value.filter(|value| reserved && *value != 0);
        if reserved && value.is_none() {
            self.problems.push(JobProblem::Missing { path: format!("{path}.Value") });
        }
        let static_port = value.map(|value| self.number(Some(value), 1, 1, 65_535, &format!("{path}.Value")));
        // -1 asks for the same number as the node's port, as leaving it out does.
        let to = port.to.filter(|to| *to != 0 && *to != -1);
        let to = to.map(|to| self.number(Some(to), 1, 1, 65_535, &format!("{path}.To")));
        PortRequest { label, static_port, to, host_network }
    }

    fn task(&mut self, task: Task, scope: &Scope, path: &str) -> ModelTask {
        self.not_built(path, &TASK_NOT_BUILT, &task.others);
        let name = self.text(task.name.clone(), &format!("{path}.Name"));
        if !name.is_empty() {
            self.rule(&format!("{path}.Name"), validation::task_name(&name));
        }
        // Nomad's own client copies the group's policy into every task.
        let restart = self.restart(task.restart_policy.clone(), scope.restart, &format!("{path}.RestartPolicy"));
        let signal = task.kill_signal.as_deref().filter(|signal| !signal.is_empty());
        let kill_signal = signal.and_then(|signal| match validation::signal(signal) {
            Ok(name) => Some(name.to_owned()),
            Err(reason) => {
                self.invalid(&format!("{path}.KillSignal"), format!("{signal:?} {reason}"));
                None
            }
        });
        let kill_timeout = task.kill_timeout.filter(|nanos| *nanos != 0);
        let driver = self.driver(&task, path);
        let csi = task.csi_plugin_config.map(|config| self.csi_service(config, &driver, path));
        let meta = task.meta.unwrap_or_default();
        let of_task = Scope { naming: scope.naming.in_task(&name, &meta), ..*scope };
        let resources = task.resources.unwrap_or_default();
        let devices = resources.devices.clone();
        let read = ModelTask {
            user: task.user.filter(|user| !user.is_empty()),
            env: task.env.unwrap_or_default(),
            constraints: self.constraints(task.constraints, &format!("{path}.Constraints")),
            affinities: self.affinities(task.affinities, &format!("{path}.Affinities")),
            resources: self.resources(resources, path),
            devices: self.devices(devices, &format!("{path}.Resources.Devices")),
            restart: (restart != scope.restart).then_some(restart),
            lifecycle: task.lifecycle.and_then(|lifecycle| self.lifecycle(lifecycle, path)),
            leader: task.leader.unwrap_or(false),
            shutdown_delay: self.duration(task.shutdown_delay, Duration::ZERO, &format!("{path}.ShutdownDelay")),
            artifacts: self.artifacts(task.artifacts, &format!("{path}.Artifacts")),
            templates: self.templates(task.templates, &format!("{path}.Templates")),
            identities: self.identities(task.identity, task.identities, path),
            vault: task.vault.map(|vault| self.vault(vault, path)),
            volume_mounts: self.volume_mounts(task.volume_mounts, &format!("{path}.VolumeMounts")),
            payload_file: self.payload_file(task.dispatch_payload, path),
            kill_timeout: self.duration(kill_timeout, validation::DEFAULT_KILL_TIMEOUT, &format!("{path}.KillTimeout")),
            kill_signal,
            services: self.services(task.services, &of_task, Some(&name), path),
            logs: self.logs(task.log_config, path),
            meta,
            csi,
            actions: self.actions(task.actions, path),
            secrets: self.secrets(task.secrets, path),
            ..ModelTask::named(&name, driver)
        };
        self.unbuilt(path, validation::unbuilt_in_task(&read));
        read
    }

    fn lifecycle(&mut self, lifecycle: Lifecycle, path: &str) -> Option<model::Lifecycle> {
        let hook = lifecycle.hook.filter(|hook| !hook.is_empty())?;
        let sidecar = lifecycle.sidecar.unwrap_or(false);
        let hook = model::LifecycleHook::parse(&hook).or_else(|| {
            let reason = format!("{hook:?} is not a hook; use \"prestart\", \"poststart\" or \"poststop\"");
            self.invalid(&format!("{path}.Lifecycle.Hook"), reason);
            None
        })?;
        Some(model::Lifecycle { hook, sidecar })
    }

    fn secrets(&mut self, secrets: Option<Vec<Secret>>, path: &str) -> Vec<model::TaskSecret> {
        let read = |(at, secret): (usize, Secret)| {
            let path = format!("{path}.Secrets[{at}]");
            let known = model::SecretProvider::ALL;
            let provider = known.iter().find(|(_, name)| secret.provider.as_deref() == Some(*name));
            if provider.is_none() {
                self.not_built_at(format!("{path}.Provider other than \"vault\" and \"nomad\""));
            }
            // Which engine it is, nodes find out.
            let others = secret.config.unwrap_or_default();
            let others = others.iter().filter(|(key, value)| *key != "engine" && !says_nothing(value, &Value::Null));
            others.for_each(|(key, _)| self.not_built_at(format!("{path}.Config.{key}")));
            model::TaskSecret {
                name: secret.name.unwrap_or_default(),
                provider: provider.map_or(model::SecretProvider::Vault, |(provider, _)| *provider),
                path: secret.path.unwrap_or_default(),
            }
        };
        secrets.into_iter().flatten().enumerate().map(read).collect()
    }

    fn actions(&mut self, actions: Option<Vec<Action>>, path: &str) -> Vec<model::Action> {
        let read = |(at, action): (usize, Action)| {
            let path = format!("{path}.Actions[{at}]");
            let name = action.name.unwrap_or_default();
            self.rule(&path, validation::action_name(&name));
            let command = self.text(action.command, &format!("{path}.Command"));
            model::Action { name, command, args: action.args.unwrap_or_default() }
        };
        actions.into_iter().flatten().enumerate().map(read).collect()
    }

    fn payload_file(&mut self, payload: Option<DispatchPayload>, path: &str) -> Option<String> {
        let file = payload?.file.filter(|file| !file.is_empty())?;
        self.rule(&format!("{path}.DispatchPayload.File"), validation::task_path(&file));
        Some(file)
    }

    fn driver(&mut self, task: &Task, path: &str) -> TaskDriver {
        let config = task.config.clone().unwrap_or_default();
        let driver = task.driver.as_deref().unwrap_or_default();
        match (driver, Plugin::parse(driver)) {
            ("exec", _) => TaskDriver::Exec(self.exec_config(&config, path)),
            ("raw_exec", _) => TaskDriver::RawExec(self.exec_config(&config, path)),
            (_, Some(plugin)) => TaskDriver::Plugin(self.plugin_config(plugin, &config, path)),
            ("", _) => {
                self.missing(format!("{path}.Driver"));
                TaskDriver::Exec(ExecConfig::default())
            }
            (other, None) => {
                self.problems.push(JobProblem::NotBuilt { path: format!("{path}.Driver {other:?}") });
                TaskDriver::Exec(ExecConfig::default())
            }
        }
    }

    fn plugin_config(&mut self, plugin: Plugin, config: &Others, path: &str) -> PluginConfig {
        let mut problems = Vec::new();
        let read = config::plugin(plugin, config, &mut problems);
        if problems.is_empty() {
            self.rule(&format!("{path}.Config"), validation::plugin(&read));
        }
        let at = |key| format!("{path}.Config.{key}");
        self.problems.extend(problems.into_iter().map(|problem| match problem {
            ConfigProblem::Missing(key) => JobProblem::Missing { path: at(key) },
            ConfigProblem::Invalid(key, reason) => JobProblem::Invalid { path: at(key), reason: reason.to_owned() },
        }));
        read
    }

    fn exec_config(&mut self, config: &Others, path: &str) -> ExecConfig {
        const KEYS: [&str; 8] =
            ["command", "args", "work_dir", "cap_add", "cap_drop", "cpu_hard_limit", "ulimit", "pids_limit"];
        let path = format!("{path}.Config");
        let text = |key: &str| config.get(key).and_then(Value::as_str).filter(|text| !text.is_empty());
        if text("command").is_none() {
            self.missing(format!("{path}.command"));
        }
        let default = |name: &str| if matches!(name, "ipc_mode" | "pid_mode") { "private".into() } else { Value::Null };
        let others = config
            .iter()
            .filter(|(name, value)| !KEYS.contains(&name.as_str()) && !says_nothing(value, &default(name)));
        self.problems.extend(others.map(|(name, _)| JobProblem::NotBuilt { path: format!("{path}.{name}") }));
        let read = ExecConfig {
            command: text("command").unwrap_or_default().to_owned(),
            args: self.texts(config.get("args"), &format!("{path}.args")),
            work_dir: text("work_dir").map(str::to_owned),
            cap_add: self.texts(config.get("cap_add"), &format!("{path}.cap_add")),
            cap_drop: self.texts(config.get("cap_drop"), &format!("{path}.cap_drop")),
            cpu_hard_limit: match config.get("cpu_hard_limit") {
                None | Some(Value::Null) => false,
                Some(value) => config::flag(value).unwrap_or_else(|| {
                    self.invalid(&format!("{path}.cpu_hard_limit"), "must be true or false");
                    false
                }),
            },
            ulimits: self.ulimits(config.get("ulimit"), &format!("{path}.ulimit")),
            pids_max: match config.get("pids_limit") {
                None | Some(Value::Null) => 0,
                Some(value) => config::whole(value).and_then(|most| most.try_into().ok()).unwrap_or_else(|| {
                    self.invalid(&format!("{path}.pids_limit"), "must be a whole number");
                    0
                }),
            },
        };
        self.rule(&path, validation::exec(&read));
        read
    }

    fn ulimits(&mut self, value: Option<&Value>, path: &str) -> BTreeMap<String, String> {
        let Some(value) = value.filter(|value| !value.is_null()) else { return BTreeMap::new() };
        let Some(ConfigValue::Map(fields)) = config::text_map(value) else {
            self.invalid(path, "must be a map of strings");
            return BTreeMap::new();
        };
        fields.into_iter().filter_map(|(name, value)| Some((name, value.as_text()?.to_owned()))).collect()
    }

    fn texts(&mut self, value: Option<&Value>, path: &str) -> Vec<String> {
        let Some(value) = value.filter(|value| !value.is_null()) else { return Vec::new() };
        let texts = value.as_array().and_then(|items| items.iter().map(config::plain).collect());
        texts.unwrap_or_else(|| {
            self.invalid(path, "must be a list of strings");
            Vec::new()
        })
    }

    fn resources(&mut self, resources: Resources, path: &str) -> model::Resources {
        let default = model::Resources::default();
        let path = format!("{path}.Resources");
        self.not_built(&path, &RESOURCES_NOT_BUILT, &resources.others);
        let cores = self.number(resources.cores, 0, 0, 1024, &format!("{path}.Cores"));
        let cpu_mhz = match resources.cpu {
            None | Some(0) if cores > 0 => 0,
            Some(_) if cores > 0 => {
                self.invalid(&format!("{path}.CPU"), "excludes Cores: a core of its own is all a task gets of it");
                0
            }
            cpu => self.number(cpu, default.cpu_mhz, 1, i64::MAX, &format!("{path}.CPU")),
        };
        model::Resources {
            cpu_mhz,
            memory_mb: self.number(resources.memory_mb, default.memory_mb, 10, i64::MAX, &format!("{path}.MemoryMB")),
            memory_max_mb: match resources.memory_max_mb {
                Some(-1) => model::Resources::MEMORY_UNLIMITED,
                most => self.number(most, 0, 0, i64::MAX, &format!("{path}.MemoryMaxMB")),
            },
            cores,
        }
    }

    fn logs(&mut self, logs: Option<LogConfig>, path: &str) -> model::LogConfig {
        let default = model::LogConfig::default();
        let logs = logs.unwrap_or_default();
        let path = format!("{path}.LogConfig");
        let max = i64::from(u32::MAX);
        let size = &format!("{path}.MaxFileSizeMB");
        model::LogConfig {
            disabled: logs.disabled.unwrap_or(false),
            files_max: self.number(logs.max_files, default.files_max, 1, max, &format!("{path}.MaxFiles")),
            file_size_mb_max: self.number(logs.max_file_size_mb, default.file_size_mb_max, 1, max, size),
        }
    }

    fn services(
        &mut self,
        services: Option<Vec<Service>>,
        scope: &Scope,
        task: Option<&str>,
        path: &str,
    ) -> Vec<model::Service> {
        let read = |(at, service)| self.service(service, scope, task, &format!("{path}.Services[{at}]"));
        services.unwrap_or_default().into_iter().enumerate().map(read).collect()
    }

    fn service(&mut self, service: Service, scope: &Scope, task: Option<&str>, path: &str) -> model::Service {
        self.not_built(path, &SERVICE_NOT_BUILT, &service.others);
        if !matches!(service.provider.as_deref(), None | Some("" | "nomad" | "consul")) {
            self.invalid(&format!("{path}.Provider"), "use \"nomad\" or \"consul\"; both mean this catalog");
        }
        let bound = service.task_name.as_deref().filter(|name| !name.is_empty());
        if bound.is_some() && bound != task {
            self.problems.push(JobProblem::NotBuilt { path: format!("{path}.TaskName") });
        }
        let name = scope.naming.name(service.name.as_deref().filter(|name| !name.is_empty()));
        self.rule(&format!("{path}.Name"), validation::service_name(&name));
        let (tags, meta) = (service.tags.unwrap_or_default(), service.meta.unwrap_or_default());
        self.rule(&format!("{path}.Meta"), validation::service_meta(&meta));
        let connect = self.connect(service.connect, path);
        let port_label = self.label(service.port_label, format!("{path}.PortLabel"));
        let has_port = port_label.is_some();
        let of_service = CheckScope {
            service: &name,
            has_port,
            restart: self.check_restart(service.check_restart, &format!("{path}.CheckRestart")),
            on_update: self.on_update(service.on_update, OnUpdate::RequireHealthy, path),
        };
        let read = |(at, check)| self.check(check, &of_service, &format!("{path}.Checks[{at}]"));
        let checks: Vec<_> = service.checks.unwrap_or_default().into_iter().enumerate().map(read).collect();
        let (address_mode, address) = self.registered_at(service.address, service.address_mode, path);
        let read = model::Service {
            tags,
            checks,
            meta,
            canary_tags: service.canary_tags.filter(|tags| !tags.is_empty()),
            canary_meta: service.canary_meta.unwrap_or_default(),
            weights: self.weights(service.weights, path),
            address_mode,
            address,
            tagged_addresses: service.tagged_addresses.unwrap_or_default(),
            connect,
            ..model::Service::named(&name, port_label.as_deref())
        };
        self.rule(path, validation::service_tags_and_meta(&read));
        self.unbuilt(path, validation::unbuilt_in_service(&read));
        read
    }

    pub(super) fn label(&mut self, label: Option<String>, path: String) -> Option<String> {
        let label = label.filter(|label| !label.is_empty())?;
        self.named_ports.push((path, label.clone()));
        Some(label)
    }

    /// Reports ports that services name, but that the group does not have.
    fn check_named_ports(&mut self, ports: &[PortRequest]) {
        for (path, label) in std::mem::take(&mut self.named_ports) {
            if !ports.iter().any(|port| port.label == label) {
                self.invalid(&path, format!("{label:?} is not a port of the group's network"));
            }
        }
    }

    fn weights(&mut self, weights: Option<Weights>, path: &str) -> model::Weights {
        let Some(weights) = weights else { return model::Weights::default() };
        let mut weight = |value, name| {
            self.number(value, 1, 0, i64::from(validation::WEIGHT_MAX), &format!("{path}.Weights.{name}"))
        };
        model::Weights { passing: weight(weights.passing, "Passing"), warning: weight(weights.warning, "Warning") }
    }

    fn on_update(&mut self, text: Option<String>, inherited: OnUpdate, path: &str) -> OnUpdate {
        self.choice(text, inherited, OnUpdate::parse, &format!("{path}.OnUpdate"))
    }

    /// The address mode of a service, and the address that it names itself.
    fn registered_at(
        &mut self,
        address: Option<String>,
        mode: Option<String>,
        path: &str,
    ) -> (AddressMode, Option<String>) {
        let mode = self.address_mode(mode, path);
        let Some(address) = address.filter(|address| !address.is_empty()) else { return (mode, None) };
        validation::service_address(&address, mode).unwrap_or_else(|reason| {
            self.invalid(&format!("{path}.Address"), reason);
            (mode, None)
        })
    }

    fn address_mode(&mut self, text: Option<String>, path: &str) -> AddressMode {
        self.choice(text, AddressMode::Auto, AddressMode::parse, &format!("{path}.AddressMode"))
    }

    fn check_restart(&mut self, restart: Option<CheckRestart>, path: &str) -> CheckRestartOverrides {
        let restart = restart.unwrap_or_default();
        let grace = |nanos| self.duration(Some(nanos), Duration::ZERO, &format!("{path}.Grace"));
        CheckRestartOverrides {
            grace: restart.grace.map(grace),
            limit: self.number(restart.limit, 0, 0, i64::from(u32::MAX), &format!("{path}.Limit")),
            ignore_warnings: restart.ignore_warnings.unwrap_or(false),
        }
    }

    fn check(&mut self, check: ServiceCheck, service: &CheckScope<'_>, path: &str) -> model::Check {
        let kind = self.check_kind(&check, path);
        let port_label = self.label(check.port_label, format!("{path}.PortLabel"));
        let dials = !matches!(kind, CheckKind::Script { .. } | CheckKind::Ttl);
        if dials && port_label.is_none() && !service.has_port {
            self.missing(format!("{path}.PortLabel"));
        }
        let name = check.name.filter(|name| !name.is_empty());
        let name = name.unwrap_or_else(|| format!("service: {:?} check", service.service));
        let interval = self.check_time(check.interval, &format!("{path}.Interval"));
        let timeout = match kind {
            CheckKind::Ttl => interval,
            _ => self.check_time(check.timeout, &format!("{path}.Timeout")),
        };
        let most = i64::from(u16::MAX);
        let read = model::Check {
            port_label,
            initial: check
                .initial_status
                .filter(|status| !status.is_empty())
                .and_then(|status| self.initial(&status, path)),
            successes_before_passing: self.number(
                check.success_before_passing,
                0,
                0,
                most,
                &format!("{path}.SuccessBeforePassing"),
            ),
            failures_before_critical: self.number(
                check.failures_before_critical,
                0,
                0,
                most,
                &format!("{path}.FailuresBeforeCritical"),
            ),
            on_update: self.on_update(check.on_update, service.on_update, path),
            restart: self.check_restart(check.check_restart, &format!("{path}.CheckRestart")).apply_to(service.restart),
            task: check.task_name.filter(|task| !task.is_empty()),
            failures_before_warning: self.number(
                check.failures_before_warning,
                0,
                0,
                most,
                &format!("{path}.FailuresBeforeWarning"),
            ),
            address_mode: self.address_mode(check.address_mode, path),
            expose: check.expose.unwrap_or(false),
            ..model::Check::named(&name, kind, interval, timeout)
        };
        self.rule(path, validation::thresholds(&read));
        self.unbuilt(path, validation::unbuilt_in_check(&read));
        read
    }

    fn initial(&mut self, status: &str, path: &str) -> Option<model::Health> {
        let health = match status {
            "passing" => model::Health::Passing,
            "warning" => model::Health::Warning,
            "critical" | "pending" => return None,
            other => {
                self.invalid(&format!("{path}.InitialStatus"), format!("{other:?} is not a status; use \"passing\""));
                return None;
            }
        };
        Some(health)
    }

    fn check_kind(&mut self, check: &ServiceCheck, path: &str) -> CheckKind {
        match check.kind.as_deref().unwrap_or_default() {
            "tcp" => CheckKind::Tcp,
            "http" => self.http_check(check, path),
            "grpc" => CheckKind::Grpc {
                service: check.grpc_service.clone().unwrap_or_default(),
                tls: check.grpc_use_tls.unwrap_or(false).then(|| check_tls(check)),
            },
            "script" => CheckKind::Script {
                command: self.text(check.command.clone(), &format!("{path}.Command")),
                args: check.args.clone().unwrap_or_default(),
            },
            "ttl" => CheckKind::Ttl,
            "" => {
                self.missing(format!("{path}.Type"));
                CheckKind::Tcp
            }
            other => {
                self.problems.push(JobProblem::NotBuilt { path: format!("{path}.Type {other:?}") });
                CheckKind::Tcp
            }
        }
    }

    fn http_check(&mut self, check: &ServiceCheck, path: &str) -> CheckKind {
        let https = match check.protocol.as_deref() {
            None | Some("" | "http") => false,
            Some("https") => true,
            Some(other) => {
                self.invalid(&format!("{path}.Protocol"), format!("{other:?} must be \"http\" or \"https\""));
                false
            }
        };
        CheckKind::Http {
            method: or_default(check.method.clone(), "GET"),
            path: self.text(check.path.clone(), &format!("{path}.Path")),
            headers: check.header.clone().unwrap_or_default(),
            body: check.body.clone().unwrap_or_default(),
            tls: https.then(|| check_tls(check)),
        }
    }

    fn check_time(&mut self, value: Option<i64>, path: &str) -> Duration {
        let time = self.duration(Some(value.unwrap_or(0)), Duration::ZERO, path);
        if time < validation::CHECK_TIME_MIN {
            self.invalid(path, "must be at least one second (1000000000)");
        }
        time
    }
}

/// Policies that a group inherits from its job.
pub(super) struct Policies {
    pub(super) kind: JobKind,
    pub(super) update: Option<UpdateStrategy>,
    pub(super) migrate: Option<MigrateStrategy>,
    reschedule: model::ReschedulePolicy,
}

/// Settings that a check inherits from its service.
struct CheckScope<'a> {
    service: &'a str,
    has_port: bool,
    restart: CheckRestartOverrides,
    on_update: OnUpdate,
}

/// What reading a task or service requires of its group.
struct Scope {
    naming: ServiceNaming,
    restart: model::RestartPolicy,
}

fn check_tls(check: &ServiceCheck) -> CheckTls {
    CheckTls {
        server_name: check.tls_server_name.clone().unwrap_or_default(),
        skip_verify: check.tls_skip_verify.unwrap_or(false),
    }
}

pub(super) fn or_default(value: Option<String>, default: &str) -> String {
    value.filter(|text| !text.is_empty()).unwrap_or_else(|| default.to_owned())
}
