//! Job specifications: job > group > task, with Nomad's defaults.

pub mod analysis;
pub mod autoscaling;
pub mod csi;
pub mod data;
pub mod deployment;
pub mod driver;
pub mod files;
pub mod launch;
pub mod multiregion;
pub mod placement;
pub mod policy;
pub mod scaling;
mod service_mesh;
mod serving;
pub mod source;
pub mod version;
pub mod workload;

use crate::ids::JobId;
use crate::job::analysis::AnalysisPolicy;
use crate::job::csi::CsiService;
use crate::job::driver::TaskDriver;
use crate::job::files::{Artifact, Template, VolumeKind, VolumeMount, VolumeRequest};
use crate::job::launch::{Parameterized, Periodic};
use crate::job::multiregion::Multiregion;
use crate::job::placement::{Affinity, Constraint, Dependency, DeviceRequest, DisruptionBudget, Spread};
use crate::job::policy::{DisconnectPolicy, MigratePolicy, ReschedulePolicy, RestartPolicy, UpdatePolicy};
use crate::job::scaling::{Scaling, TaskScaling};
use crate::job::source::JobSource;
use crate::job::workload::{TaskSecret, VaultAccess, WorkloadIdentity};
use crate::service::{Service, balancing};
use crate::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

/// The region's name for jobs and clients that configure none.
pub const REGION_DEFAULT: &str = "global";

pub const DEFAULT_DISK_MB: u64 = 300;
pub const DEFAULT_PRIORITY: u8 = 50;
pub const DEFAULT_KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// A registered job. Two jobs have the same specification if they only differ in `version`, `stopped`,
/// `stable` and the times.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    pub id: JobId,
    pub name: String,
    pub region: String,
    pub kind: JobKind,
    /// 1 to 100; jobs with higher priority are placed first.
    pub priority: u8,
    /// Datacenter names or globs (`*`, `eu-*`); never empty.
    pub datacenters: Vec<String>,
    pub node_pool: String,
    pub constraints: Vec<Constraint>,
    pub affinities: Vec<Affinity>,
    pub spreads: Vec<Spread>,
    pub meta: BTreeMap<String, String>,
    /// Never empty; names are unique.
    pub groups: Vec<TaskGroup>,
    /// The job is a template that is launched on a schedule. It is never placed itself.
    pub periodic: Option<Periodic>,
    /// The job is a template that users dispatch. It is never placed itself.
    pub parameterized: Option<Parameterized>,
    /// The job runs in several regions.
    pub multiregion: Option<Box<Multiregion>>,
    /// The periodic or parameterized job that this one was made from.
    pub parent: Option<JobId>,
    /// The payload of a dispatch; at most `PAYLOAD_BYTES_MAX`.
    pub payload: Vec<u8>,
    /// Idempotency token: a repeated dispatch with the same token creates no second job. Empty: none.
    pub dispatch_token: String,
    /// How often the whole job was restarted without a change of its specification.
    pub restarts: u32,
    /// Jobs that must be healthy before this one is placed.
    pub depends_on: Vec<Dependency>,
    /// If any part of a plan no longer fits when it is applied, nothing of it is applied.
    pub all_at_once: bool,
    /// How many allocations may be unavailable because of updates, restarts, drains, preemption and rebalancing. `None`:
    /// each of those applies its own limit.
    pub disruption: Option<DisruptionBudget>,
    /// Whether references are also resolved in `meta` and in the keys of a service's `meta`, and a service's `address`
    /// may use its task's variables and be a host name. See `adapt_job` in `cluster-state`.
    pub interpolates_fully: bool,
    /// Increases with every registration that changes the specification. Assigned by the catalog.
    pub version: u64,
    /// All allocations of a stopped job are stopped.
    pub stopped: bool,
    /// This version was deployed successfully, so a failed deployment may revert to it.
    pub stable: bool,
    pub submitted_at: Timestamp,
    /// Set only in a registration. The catalog stores the source apart from the job, because agents and plans do not
    /// need it.
    pub source: Option<Arc<JobSource>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobKind {
    /// Runs until it is stopped. Allocations that end are replaced.
    Service,
    /// Runs until it succeeds.
    Batch,
    /// One allocation of every group on every eligible node.
    System,
    /// Runs once to completion on every eligible node.
    Sysbatch,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskGroup {
    pub name: String,
    pub count: u32,
    pub constraints: Vec<Constraint>,
    pub affinities: Vec<Affinity>,
    pub spreads: Vec<Spread>,
    pub restart: RestartPolicy,
    pub reschedule: ReschedulePolicy,
    pub disconnect: DisconnectPolicy,
    pub network: Option<Network>,
    pub services: Vec<Service>,
    /// Never empty; names are unique.
    pub tasks: Vec<Task>,
    pub meta: BTreeMap<String, String>,
    /// Volume names are unique.
    pub volumes: Vec<VolumeRequest>,
    /// Disk space reserved for the allocation's directory, in MiB.
    pub disk_mb: u64,
    /// Whether the job sets `disk_mb` although it equals the default. `None` for all other sizes, and for jobs
    /// registered below feature level 9. See [`TaskGroup::sets_disk_size`].
    pub disk_explicit: Option<bool>,
    /// A replacement on the same node takes over the shared data directory.
    pub disk_sticky: bool,
    /// A replacement on another node copies the shared data directory.
    pub disk_migrate: bool,
    /// Time between deregistering the services and sending the kill signal.
    pub shutdown_delay: Duration,
    /// The allocation is stopped after this time (batch and sysbatch jobs).
    pub max_run_duration: Option<Duration>,
    /// How a new version replaces an older one. `None`: one allocation at a time, each as soon as the previous
    /// one is healthy, without a deployment.
    pub update: Option<UpdatePolicy>,
    pub migrate: MigratePolicy,
    pub scaling: Option<Scaling>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Task {
    pub name: String,
    pub driver: TaskDriver,
    /// Name or numeric id of the user that the task runs as. `None`: the driver's default (`exec`: nobody,
    /// `raw_exec`: the agent's user).
    pub user: Option<String>,
    pub env: BTreeMap<String, String>,
    pub constraints: Vec<Constraint>,
    pub affinities: Vec<Affinity>,
    pub resources: Resources,
    pub devices: Vec<DeviceRequest>,
    /// `None`: the group's policy.
    pub restart: Option<RestartPolicy>,
    /// `None`: the task runs for as long as the allocation.
    pub lifecycle: Option<Lifecycle>,
    /// When this task ends, all others are stopped.
    pub leader: bool,
    /// Time between deregistering the services and sending the kill signal.
    pub shutdown_delay: Duration,
    pub artifacts: Vec<Artifact>,
    pub templates: Vec<Template>,
    pub identities: Vec<WorkloadIdentity>,
    pub vault: Option<VaultAccess>,
    pub volume_mounts: Vec<VolumeMount>,
    /// Set if the task is a CSI plugin, which mounts volumes for other tasks.
    pub csi: Option<CsiService>,
    /// The file below `local/` that the payload of a dispatch is written to.
    pub payload_file: Option<String>,
    pub pre_stop: Option<Box<PreStop>>,
    /// Time for `pre_stop` and the kill signal together, after which the task gets SIGKILL.
    pub kill_timeout: Duration,
    /// A signal name such as `SIGTERM`. `None`: SIGINT, as in Nomad's exec drivers.
    pub kill_signal: Option<String>,
    pub services: Vec<Service>,
    pub logs: LogConfig,
    pub meta: BTreeMap<String, String>,
    /// Names are unique.
    pub actions: Vec<Action>,
    /// Names are unique.
    pub secrets: Vec<TaskSecret>,
    pub scaling: Vec<TaskScaling>,
}

/// A command that runs in a task before its kill signal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreStop {
    pub command: String,
    pub args: Vec<String>,
}

/// A command that operators may run in a task by its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Action {
    pub name: String,
    pub command: String,
    pub args: Vec<String>,
}

/// When a task runs that does not run for the allocation's whole life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lifecycle {
    pub hook: LifecycleHook,
    /// The task keeps running beside the main tasks instead of ending before them.
    pub sidecar: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LifecycleHook {
    Prestart,
    Poststart,
    Poststop,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resources {
    /// MHz, at least 1; 0 if `cores` is set.
    pub cpu_mhz: u64,
    /// Reserved memory in MiB, at least 10.
    pub memory_mb: u64,
    /// Memory limit in MiB while the node has free memory; 0: `memory_mb`; [`Resources::MEMORY_UNLIMITED`]: all that
    /// the node has.
    pub memory_max_mb: u64,
    /// Number of cores reserved for the task; 0: it shares cores according to `cpu_mhz`.
    pub cores: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// Discard everything that the task prints.
    pub disabled: bool,
    pub files_max: u32,
    pub file_size_mb_max: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Network {
    pub mode: NetworkMode,
    /// Labels are unique.
    pub ports: Vec<PortRequest>,
    /// The hostname inside the allocation's namespace.
    pub hostname: Option<String>,
    /// Replaces the node's resolver in `/etc/resolv.conf`.
    pub dns: Option<DnsConfig>,
    /// Set exactly in mode [`NetworkMode::Cni`].
    pub cni: Option<CniNetwork>,
}

/// A network that the node's CNI plugins make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CniNetwork {
    pub name: String,
    /// Passed to the plugins in addition to the allocation's own arguments.
    pub args: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct DnsConfig {
    pub servers: Vec<String>,
    pub searches: Vec<String>,
    pub options: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkMode {
    /// The node's network namespace, with the node's ports.
    Host,
    /// A network namespace with a veth pair and an overlay address of its own.
    Bridge,
    /// A network namespace with only loopback.
    None,
    /// A network namespace that the node's CNI plugins connect to a network of theirs.
    Cni,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortRequest {
    pub label: String,
    /// The requested node port. `None`: the scheduler chooses one from the node's dynamic range.
    pub static_port: Option<u16>,
    /// The port inside the allocation's namespace. `None`: the same as the node port.
    pub to: Option<u16>,
    /// The [`crate::HostNetwork`] that the port belongs to. `None`: the node's own address.
    pub host_network: Option<String>,
}

impl Job {
    /// The static ports at the nodes' own addresses that are forwarded to the allocations, so that no socket holds them.
    pub fn mapped_static_ports(&self) -> impl Iterator<Item = u16> {
        self.groups.iter().flat_map(|group| &group.network).flat_map(|network| {
            let mapped = network.ports.iter().filter(|port| network.mode.has_address() || port.to.is_some());
            mapped.filter(|port| port.host_network.is_none()).filter_map(|port| port.static_port)
        })
    }

    /// A service job with default values and no groups; the id is also its name.
    pub fn named(id: &str) -> Self {
        Self {
            id: JobId::in_default(id),
            name: id.to_owned(),
            region: REGION_DEFAULT.to_owned(),
            kind: JobKind::Service,
            priority: DEFAULT_PRIORITY,
            datacenters: vec!["*".to_owned()],
            node_pool: "default".to_owned(),
            constraints: Vec::new(),
            affinities: Vec::new(),
            spreads: Vec::new(),
            meta: BTreeMap::new(),
            groups: Vec::new(),
            periodic: None,
            parameterized: None,
            multiregion: None,
            parent: None,
            payload: Vec::new(),
            dispatch_token: String::new(),
            restarts: 0,
            all_at_once: false,
            depends_on: Vec::new(),
            disruption: None,
            interpolates_fully: false,
            version: 0,
            stopped: false,
            stable: false,
            submitted_at: Timestamp::NEVER,
            source: None,
        }
    }

    /// Whether other jobs are made from this one, instead of allocations.
    pub fn is_template(&self) -> bool {
        self.periodic.is_some() || self.parameterized.is_some()
    }

    /// The schedule on which the job launches child jobs. A job that is also parameterized has none, because the
    /// schedule applies to the jobs that are dispatched from it.
    pub fn schedule(&self) -> Option<&Periodic> {
        self.periodic.as_ref().filter(|_| self.parameterized.is_none())
    }

    pub fn group(&self, name: &str) -> Option<&TaskGroup> {
        self.groups.iter().find(|group| group.name == name)
    }

    /// Whether both jobs are equal in everything but version, marks, submission time and source.
    pub fn same_specification(&self, other: &Job) -> bool {
        let normal = |job: &Job| Job {
            version: 0,
            stopped: false,
            stable: false,
            submitted_at: Timestamp::NEVER,
            source: None,
            ..job.clone()
        };
        normal(self) == normal(other)
    }

    /// Whether new versions of the group are rolled out by a deployment.
    pub fn deploys(&self) -> bool {
        !self.kind.is_batch() && self.groups.iter().any(|group| group.update.is_some_and(|policy| policy.deploys()))
    }
}

impl TaskGroup {
    /// The port on the virtual address: the service's meta `vip_port`, else the port label's `to`, else its static port.
    pub fn vip_port(&self, service: &Service, meta: &BTreeMap<String, String>) -> Option<u16> {
        let label = service.port_label.as_ref()?;
        let own = match self.ports().iter().find(|port| port.label == *label) {
            Some(request) => request.to.or(request.static_port),
            None => Some(self.unreserved_port(label)?),
        };
        // Interpolated values were never validated, so an invalid one is treated as absent.
        crate::service::validation::requested_vip_port(meta).unwrap_or_default().or(own)
    }

    /// A group with one instance, no tasks, and the defaults of a service job; but without an update policy.
    pub fn named(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            count: 1,
            constraints: Vec::new(),
            affinities: Vec::new(),
            spreads: Vec::new(),
            restart: RestartPolicy::SERVICE,
            reschedule: ReschedulePolicy::SERVICE,
            disconnect: DisconnectPolicy::default(),
            network: None,
            services: Vec::new(),
            tasks: Vec::new(),
            meta: BTreeMap::new(),
            volumes: Vec::new(),
            disk_mb: DEFAULT_DISK_MB,
            disk_explicit: None,
            disk_sticky: false,
            disk_migrate: false,
            shutdown_delay: Duration::ZERO,
            max_run_duration: None,
            update: None,
            migrate: MigratePolicy::default(),
            scaling: None,
        }
    }

    /// Whether the job is known to set the size of the group's disk.
    pub fn sets_disk_size(&self) -> bool {
        self.disk_mb != DEFAULT_DISK_MB || self.disk_explicit == Some(true)
    }

    /// Whether new processor and memory limits are applied to running allocations.
    pub fn resizes(&self) -> bool {
        self.update.is_some_and(|policy| policy.resize)
    }

    /// The policy for analysing the traffic of the group's canaries, if it has one.
    pub fn analysis(&self) -> Option<AnalysisPolicy> {
        self.update.and_then(|policy| policy.analysis)
    }

    /// The restart policy that applies to a task of the group.
    pub fn restart_of(&self, task: &Task) -> RestartPolicy {
        task.restart.unwrap_or(self.restart)
    }

    /// What one allocation of the group uses on a node.
    pub fn resources(&self) -> Resources {
        let none = Resources { cpu_mhz: 0, memory_mb: 0, memory_max_mb: 0, cores: 0 };
        self.tasks.iter().map(|task| task.resources).fold(none, |sum, task| Resources {
            cpu_mhz: sum.cpu_mhz.saturating_add(task.cpu_mhz),
            memory_mb: sum.memory_mb.saturating_add(task.memory_mb),
            memory_max_mb: sum.memory_max_mb.saturating_add(task.memory_max_mb.max(task.memory_mb)),
            cores: sum.cores.saturating_add(task.cores),
        })
    }

    /// The group's services and its tasks' services.
    pub fn all_services(&self) -> impl Iterator<Item = &Service> {
        self.services.iter().chain(self.tasks.iter().flat_map(|task| &task.services))
    }

    /// Adds the ports that services refer to by number.
    pub fn add_numeric_ports(&mut self) {
        let Some(mut network) = self.network.take() else { return };
        let mut known: BTreeSet<String> = network.ports.iter().map(|port| port.label.clone()).collect();
        for service in self.all_services() {
            let checks = service.checks.iter().filter_map(|check| check.port_label.as_ref());
            for label in service.port_label.iter().chain(checks) {
                if known.insert(label.clone()) {
                    network.add_numeric_port(label);
                }
            }
        }
        self.network = Some(network);
    }

    /// The port that a service or a check names by number where tasks use the node's network. It is not reserved: any
    /// program of the node may listen there.
    pub fn unreserved_port(&self, label: &str) -> Option<u16> {
        let number = label.parse::<NonZeroU16>().ok()?.get();
        let is_declared = || self.ports().iter().any(|port| port.label == label);
        (self.network_mode() == NetworkMode::Host && !is_declared()).then_some(number)
    }

    /// Numbers checks that have the name of an earlier one. Results are kept by the names of service and check, and a
    /// group may have several services of one name, each on a port of its own.
    pub fn deduplicate_check_names(&mut self) {
        let mut last_numbers: BTreeMap<String, u32> = BTreeMap::new();
        for service in self.services.iter_mut().chain(self.tasks.iter_mut().flat_map(|task| &mut task.services)) {
            for check in &mut service.checks {
                let id = check.id(&service.name);
                let name = check.name.clone();
                while last_numbers.contains_key(&check.id(&service.name)) {
                    let number = last_numbers.entry(id.clone()).or_insert(1);
                    *number += 1;
                    check.name = format!("{name} {number}");
                }
                last_numbers.insert(check.id(&service.name), 1);
            }
        }
    }

    pub fn host_volumes(&self) -> impl Iterator<Item = &VolumeRequest> {
        self.volumes.iter().filter(|volume| volume.kind == VolumeKind::Host)
    }

    pub fn csi_volumes(&self) -> impl Iterator<Item = &VolumeRequest> {
        self.volumes.iter().filter(|volume| volume.kind == VolumeKind::Csi)
    }

    pub fn network_mode(&self) -> NetworkMode {
        self.network.as_ref().map_or(NetworkMode::Host, |network| network.mode)
    }

    pub fn ports(&self) -> &[PortRequest] {
        self.network.as_ref().map_or(&[], |network| &network.ports)
    }

    /// Whether a task may listen on another port than the node's, because the port is mapped.
    pub fn maps_port(&self, label: &str) -> bool {
        match self.network_mode() {
            NetworkMode::Bridge | NetworkMode::Cni => true,
            NetworkMode::Host => self.tasks.iter().any(|task| task.driver.publishes(label)),
            NetworkMode::None => false,
        }
    }

    /// Whether the sockets of the group's tasks are not redirected to backends. Each of their packets is balanced
    /// instead.
    pub fn socket_lb_disabled(&self) -> bool {
        // The catalog does not validate this, so a stored job may contain anything.
        balancing::socket_lb_disabled(&self.meta).unwrap_or(false)
    }
}

impl Network {
    /// Adds a port that a service refers to by number. Only where each allocation has an address of its own.
    /// The network must not have a port with this label yet.
    fn add_numeric_port(&mut self, label: &str) {
        if self.mode.has_address()
            && let Ok(to) = label.parse::<NonZeroU16>()
        {
            let port =
                PortRequest { label: label.to_owned(), static_port: None, to: Some(to.get()), host_network: None };
            self.ports.push(port);
        }
    }

    pub fn of(mode: NetworkMode, ports: Vec<PortRequest>) -> Self {
        Self { mode, ports, hostname: None, dns: None, cni: None }
    }

    /// The mode as job files write it.
    pub fn mode_name(&self) -> String {
        self.cni.as_ref().map_or_else(|| self.mode.as_str().to_owned(), |network| format!("cni/{}", network.name))
    }
}

impl Task {
    pub fn named(name: &str, driver: TaskDriver) -> Self {
        Self {
            name: name.to_owned(),
            driver,
            user: None,
            env: BTreeMap::new(),
            constraints: Vec::new(),
            affinities: Vec::new(),
            resources: Resources::default(),
            devices: Vec::new(),
            restart: None,
            lifecycle: None,
            leader: false,
            shutdown_delay: Duration::ZERO,
            artifacts: Vec::new(),
            templates: Vec::new(),
            identities: Vec::new(),
            vault: None,
            volume_mounts: Vec::new(),
            csi: None,
            payload_file: None,
            pre_stop: None,
            kill_timeout: DEFAULT_KILL_TIMEOUT,
            kill_signal: None,
            services: Vec::new(),
            logs: LogConfig::default(),
            meta: BTreeMap::new(),
            actions: Vec::new(),
            secrets: Vec::new(),
            scaling: Vec::new(),
        }
    }

    /// The identity with this name that the job describes.
    pub fn identity(&self, name: &str) -> Option<&WorkloadIdentity> {
        self.identities.iter().find(|identity| identity.name == name)
    }

    /// Whether the task has identities or access to Vault.
    pub fn has_tokens(&self) -> bool {
        self.vault.is_some() || !self.identities.is_empty()
    }

    /// Whether its group's services need the task. They work before a poststart sidecar has begun, and so also without it.
    pub fn backs_group_services(&self) -> bool {
        self.lifecycle.is_none_or(|lifecycle| lifecycle.sidecar && lifecycle.hook == LifecycleHook::Prestart)
    }

    /// Whether the task runs for as long as its allocation: main tasks and sidecars.
    pub fn is_long_running(&self) -> bool {
        self.lifecycle.is_none_or(|lifecycle| lifecycle.sidecar && lifecycle.hook != LifecycleHook::Poststop)
    }
}

impl Resources {
    pub const MEMORY_UNLIMITED: u64 = u64::MAX;

    pub fn is_memory_unlimited(&self) -> bool {
        self.memory_max_mb == Self::MEMORY_UNLIMITED
    }

    /// A clause that names the limit at which a process of the task was killed for lack of memory.
    pub fn memory_limit_text(&self) -> String {
        if self.is_memory_unlimited() {
            "its node ran out of memory".to_owned()
        } else {
            format!("its limit is {} MiB", self.memory_ceiling_mb())
        }
    }

    /// The task's memory limit in MiB; without one, what is reserved for it.
    pub fn memory_ceiling_mb(self) -> u64 {
        if self.is_memory_unlimited() { self.memory_mb } else { self.memory_max_mb.max(self.memory_mb) }
    }

    /// `memory_max_mb` as users write it: -1 for no limit.
    pub fn memory_max_signed(&self) -> i64 {
        i64::try_from(self.memory_max_mb).unwrap_or(-1)
    }
}

impl NetworkMode {
    pub fn as_str(self) -> &'static str {
        match self {
            NetworkMode::Host => "host",
            NetworkMode::Bridge => "bridge",
            NetworkMode::None => "none",
            NetworkMode::Cni => "cni",
        }
    }

    /// Whether each allocation has an address of its own.
    pub fn has_address(self) -> bool {
        matches!(self, NetworkMode::Bridge | NetworkMode::Cni)
    }
}

impl LifecycleHook {
    pub const ALL: [LifecycleHook; 3] = [LifecycleHook::Prestart, LifecycleHook::Poststart, LifecycleHook::Poststop];

    pub fn as_str(self) -> &'static str {
        match self {
            LifecycleHook::Prestart => "prestart",
            LifecycleHook::Poststart => "poststart",
            LifecycleHook::Poststop => "poststop",
        }
    }
}

impl JobKind {
    pub const ALL: [JobKind; 4] = [JobKind::Service, JobKind::Batch, JobKind::System, JobKind::Sysbatch];

    /// Whether tasks of this kind of job are expected to end by themselves.
    pub fn is_batch(self) -> bool {
        matches!(self, JobKind::Batch | JobKind::Sysbatch)
    }

    /// Whether every eligible node gets one allocation of each group.
    pub fn is_system(self) -> bool {
        matches!(self, JobKind::System | JobKind::Sysbatch)
    }

    pub fn as_str(self) -> &'static str {
        match self {
            JobKind::Service => "service",
            JobKind::Batch => "batch",
            JobKind::System => "system",
            JobKind::Sysbatch => "sysbatch",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == text)
    }
}

impl Default for Resources {
    fn default() -> Self {
        Self { cpu_mhz: 100, memory_mb: 300, memory_max_mb: 0, cores: 0 }
    }
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { disabled: false, files_max: 10, file_size_mb_max: 10 }
    }
}
