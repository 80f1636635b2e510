//! The `Driver` trait, the drivers `exec` and `raw_exec`, and what all drivers share to translate a task into a
//! [`TaskSpec`].

pub(crate) mod builtin;
pub(crate) mod docker;
pub(crate) mod env;
pub(crate) mod etc_files;
pub(crate) mod java;
pub(crate) mod qemu;
pub(crate) mod resources;

use crate::driver::env::{EnvInputs, full_task_env};
use crate::driver::etc_files::EtcFiles;
use crate::init::DEFAULT_CAPABILITIES;
use crate::privileges::missing_capability;
use crate::task::image::ContainerNetwork;
use crate::task::spec::{
    self, CpuQuota, Directories, Isolation, Limits, LogLimits, RootSpec, SpecError, TaskSpec, VolumeBind,
};
use caps::Capability;
use docker_client::{CredentialsError, EngineError};
use futures::future::BoxFuture;
use model::interpolation::{Values, interpolate};
use model::node::node_values;
use model::{AllocId, Allocation, DnsConfig, DriverStatus, ExecConfig, Node, Task, TaskDriver};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum number of processes and threads in a task; more indicates a fork bomb.
const PIDS_MAX: u64 = 4096;

/// Whether an allocation currently lives on this node. Call it only after finding something that
/// belongs to the allocation, because the allocation may have started meanwhile.
pub type IsLive<'a> = &'a (dyn Fn(AllocId) -> bool + Send + Sync);

/// A task driver. Drivers only decide; [`crate::Launcher`] acts, in the same way for all of them.
pub trait Driver: Send + Sync {
    /// The driver's name in job files.
    fn name(&self) -> &'static str;

    /// Checks whether tasks of this driver can run on the machine, and if not, what is missing.
    fn fingerprint(&self) -> DriverStatus;

    /// Node attributes that the driver adds, such as `driver.docker.version`.
    fn attributes(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    /// Determines everything that a supervisor needs. Has no side effects.
    fn prepare(&self, launch: &Launch<'_>) -> Result<TaskSpec, PrepareError>;

    /// Fetches what the task needs from elsewhere, such as its image, before it is started. May take long;
    /// dropping the future aborts it.
    fn fetch<'a>(
        &'a self,
        _spec: &'a TaskSpec,
        _progress: Arc<images::Progress>,
    ) -> BoxFuture<'a, Result<Fetched, FetchError>> {
        Box::pin(async { Ok(Fetched::default()) })
    }

    /// As [`Self::fetch`], for a container whose image may have been pushed to the cluster.
    fn fetch_from<'a>(
        &'a self,
        spec: &'a TaskSpec,
        origin: images::Origin,
        progress: Arc<images::Progress>,
    ) -> BoxFuture<'a, Result<Fetched, FetchError>> {
        match origin {
            // An engine has one set of names for all namespaces.
            images::Origin::Pushed { .. } => Box::pin(async { Err(FetchError::PushedImage) }),
            images::Origin::Registry | images::Origin::Unknown(_) => self.fetch(spec, progress),
        }
    }

    /// Disk space that allocations use outside of their directories, in bytes, as far as known.
    fn disk_usage<'a>(&'a self, _node: &'a str) -> BoxFuture<'a, BTreeMap<AllocId, u64>> {
        Box::pin(async { BTreeMap::new() })
    }

    /// Removes what is kept for one of [`Allocation::network_ids`]. Called after the allocation's last task has ended.
    fn release(&self, _network: AllocId) -> BoxFuture<'_, Result<(), EngineError>> {
        Box::pin(async { Ok(()) })
    }

    /// Removes what no living allocation owns on the node with this short id. Called at the start and
    /// periodically; returns log lines.
    fn collect_garbage<'a>(&'a self, _node: &'a str, _is_live: IsLive<'a>) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async { Vec::new() })
    }
}

/// The result of [`Driver::fetch`]. It has to be kept until the task has started.
#[derive(Debug, Default)]
pub struct Fetched {
    /// Messages for the task's history.
    pub events: Vec<String>,
    /// The image of a container of the built-in runtime.
    pub image: Option<images::Lease>,
}

impl Fetched {
    /// Fails if the image certainly lacks the task's user or group.
    pub fn check_user(&self, spec: &TaskSpec) -> Result<(), String> {
        self.image.as_ref().map_or(Ok(()), |lease| builtin::check_user(spec, lease))
    }

    /// Completes a task's description with what was fetched.
    pub fn apply_to(&self, spec: &mut TaskSpec) -> Result<(), SpecError> {
        if let Isolation::Container(task) = &mut spec.isolation {
            task.container.pull.done = task.container.pull.load.is_none();
        }
        self.image.as_ref().map_or(Ok(()), |lease| builtin::apply_image(spec, lease))
    }
}

/// A task to start, with what the node has prepared for it.
#[derive(Clone, Debug)]
pub struct Launch<'a> {
    pub node: &'a Node,
    pub alloc: &'a Allocation,
    pub task: &'a Task,
    /// Variables from the task's tokens and templates. They override its own.
    pub env: &'a Values,
    /// Values of its `secret` blocks, as `secret.NAME.KEY`.
    pub secrets: &'a Values,
    /// The allocation's directory on the node.
    pub root: &'a Path,
    /// The allocation's network namespace in modes `bridge` and `none`. `address` is set only in mode
    /// `bridge`.
    pub netns: Option<PathBuf>,
    pub address: Option<IpAddr>,
    /// The only name server for the task; `None` uses the node's `resolv.conf`.
    pub resolver: Option<IpAddr>,
    /// The network of a container that has asked for one by [`TaskSpec::container_ports`], once it exists.
    pub container_network: Option<&'a ContainerNetwork>,
    /// The DNS settings of the allocation's network. The job may override them.
    pub dns: Option<&'a DnsConfig>,
    /// Cores for tasks without reserved ones; `None` for all cores.
    pub shared_cores: Option<&'a BTreeSet<u16>>,
    /// Volumes and directories that the agent has mounted for the task.
    pub binds: &'a [VolumeBind],
    /// Capabilities that the node allows for this driver, replacing the default set.
    pub allow_caps: Option<&'a BTreeSet<String>>,
}

impl Launch<'_> {
    /// Values for `${…}` besides environment variables. All are replaced in one pass, because a secret may look like a
    /// reference.
    pub(crate) fn values(&self) -> Values {
        let mut values = node_values(self.node, &self.alloc.job.region);
        values.extend(self.secrets.clone());
        values
    }
}

#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    #[error("task `{task}` uses driver `{requested}`, not `{driver}`")]
    WrongDriver { task: String, requested: &'static str, driver: &'static str },
    #[error("driver raw_exec is disabled on this node; use exec, or enable it in the agent's configuration")]
    RawExecDisabled,
    #[error("task `{task}`: {driver} option {key}: {problem}")]
    Config { task: String, driver: &'static str, key: &'static str, problem: String },
    #[error(
        "task `{task}`: the built-in runtime does not support {option}; remove that option, or run the task on a node \
         with a {driver} engine"
    )]
    NeedsEngine { task: String, driver: &'static str, option: String },
    #[error("task `{task}` was interrupted, and must not run twice; check what it has done, and start it again")]
    Interrupted { task: String },
    #[error("task `{task}`: volume `{volume}` {problem}")]
    Volume { task: String, volume: String, problem: String },
    #[error(transparent)]
    Spec(#[from] SpecError),
}

#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("only the built-in runtime runs pushed images; set `runtime = \"built-in\"` in the task's config block")]
    PushedImage,
    #[error(
        "failed to get the node's registry credentials for image {image} (check `auth` in the agent's configuration)"
    )]
    Credentials {
        image: String,
        #[source]
        source: CredentialsError,
    },
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Image(#[from] images::FetchError),
    #[error("image {image}: failed to open the archive in `load`")]
    Archive {
        image: String,
        #[source]
        source: crate::task::mount_source::MountSourceError,
    },
}

/// The `exec` driver: isolated tasks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Exec;

/// The `raw_exec` driver: processes without isolation. Disabled by default, because such a task can do
/// whatever the agent can.
#[derive(Clone, Copy, Debug, Default)]
pub struct RawExec {
    pub enabled: bool,
}

/// The `raw_exec` driver of an agent that cannot create cgroups. The limits of its tasks are not enforced.
#[derive(Clone, Copy, Debug, Default)]
pub struct RawExecWithoutCgroup(pub RawExec);

impl Driver for Exec {
    fn name(&self) -> &'static str {
        "exec"
    }

    fn fingerprint(&self) -> DriverStatus {
        status(missing_for_exec(), "isolated tasks: namespaces, own root, cgroup")
    }

    fn prepare(&self, launch: &Launch<'_>) -> Result<TaskSpec, PrepareError> {
        let TaskDriver::Exec(config) = &launch.task.driver else { return Err(wrong_driver(self, launch)) };
        let paths = TaskPaths { alloc: "/alloc".into(), local: "/local".into(), secrets: "/secrets".into() };
        let granted = capabilities(launch, &config.cap_add, &config.cap_drop)?;
        let interpolator = Interpolator::of(launch, &paths);
        let root = granted.apply_to(root_spec(launch, &|text| interpolator.interpolate(text))?);
        Ok(exec_spec(launch, config, interpolator, Isolation::Exec(root))?)
    }
}

impl Driver for RawExec {
    fn name(&self) -> &'static str {
        "raw_exec"
    }

    fn fingerprint(&self) -> DriverStatus {
        if self.enabled {
            status(cgroups::unusable_reason(), "plain processes with a cgroup")
        } else {
            DriverStatus { detected: false, healthy: false, description: "disabled".to_owned() }
        }
    }

    fn prepare(&self, launch: &Launch<'_>) -> Result<TaskSpec, PrepareError> {
        let TaskDriver::RawExec(config) = &launch.task.driver else { return Err(wrong_driver(self, launch)) };
        if !self.enabled {
            return Err(PrepareError::RawExecDisabled);
        }
        if !config.cap_add.is_empty() || !config.cap_drop.is_empty() {
            let problem = "raw_exec tasks run with the agent's capabilities; use the exec driver".to_owned();
            let task = launch.task.name.clone();
            return Err(PrepareError::Config { task, driver: "raw_exec", key: "cap_add", problem });
        }
        let dirs = Directories::under(launch.root, &launch.task.name);
        let paths = TaskPaths { alloc: dirs.alloc, local: dirs.local, secrets: dirs.secrets };
        Ok(exec_spec(launch, config, Interpolator::of(launch, &paths), Isolation::Raw)?)
    }
}

impl Driver for RawExecWithoutCgroup {
    fn name(&self) -> &'static str {
        self.0.name()
    }

    fn fingerprint(&self) -> DriverStatus {
        if self.0.enabled { status(None, "plain processes without resource limits") } else { self.0.fingerprint() }
    }

    fn prepare(&self, launch: &Launch<'_>) -> Result<TaskSpec, PrepareError> {
        Ok(TaskSpec { without_cgroup: true, ..self.0.prepare(launch)? })
    }
}

/// Paths of the task's directories as it sees them.
pub(crate) struct TaskPaths {
    pub alloc: PathBuf,
    pub local: PathBuf,
    pub secrets: PathBuf,
}

/// A task's environment, and the other values for `${…}` in its description.
struct Interpolator {
    env: BTreeMap<String, String>,
    values: BTreeMap<String, String>,
}

impl Interpolator {
    fn of(launch: &Launch<'_>, paths: &TaskPaths) -> Self {
        Self { env: task_env_of(launch, paths), values: launch.values() }
    }

    fn interpolate(&self, text: &str) -> String {
        interpolate(text, &self.env, &self.values)
    }
}

pub(crate) fn wrong_driver(driver: &dyn Driver, launch: &Launch<'_>) -> PrepareError {
    let task = launch.task.name.clone();
    let requested = launch.task.driver.name();
    PrepareError::WrongDriver { task, requested, driver: driver.name() }
}

/// Describes the root file system of an isolated task. `resolve` replaces `${…}`.
pub(crate) fn root_spec(launch: &Launch<'_>, resolve: &dyn Fn(&str) -> String) -> Result<RootSpec, PrepareError> {
    let EtcFiles { hostname, hosts, resolv_conf } = EtcFiles::of(launch, resolve);
    let volumes = resources::volumes(launch, resolve)?;
    let devices = resources::devices(launch);
    Ok(RootSpec { resolv_conf, hosts: Some(hosts), volumes, devices, ..RootSpec::new(hostname) })
}

fn exec_spec(
    launch: &Launch<'_>,
    config: &ExecConfig,
    interpolator: Interpolator,
    isolation: Isolation,
) -> Result<TaskSpec, SpecError> {
    let argv =
        std::iter::once(&config.command).chain(&config.args).map(|word| interpolator.interpolate(word)).collect();
    let work_dir = config.work_dir.as_ref().map(|dir| interpolator.interpolate(dir));
    let mut spec = TaskSpec { work_dir, ..task_spec(launch, argv, interpolator.env, "SIGINT", isolation) };
    spec.apply_limits(config.ulimits.iter().map(|(name, text)| (name.as_str(), text.as_str())), config.pids_max)?;
    spec.check()?;
    Ok(spec)
}

/// Capabilities of an isolated task.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Capabilities {
    /// Capabilities if it runs as root; `None` for the default set.
    kept: Option<BTreeSet<String>>,
    /// Capabilities that it has as any user.
    added: BTreeSet<String>,
}

impl Capabilities {
    pub(crate) fn apply_to(self, root: RootSpec) -> RootSpec {
        RootSpec { capabilities: self.kept, added_capabilities: self.added, ..root }
    }
}

/// The default capabilities as far as the node allows them, without those that the job drops, plus
/// those that it adds.
pub(crate) fn capabilities(
    launch: &Launch<'_>,
    added: &[String],
    dropped: &[String],
) -> Result<Capabilities, PrepareError> {
    if added.is_empty() && dropped.is_empty() && launch.allow_caps.is_none() {
        return Ok(Capabilities::default());
    }
    let named = |text: &String| format!("CAP_{}", text.to_ascii_uppercase().trim_start_matches("CAP_"));
    let known = |cap: &String| cap.parse::<Capability>().is_ok();
    let defaults: BTreeSet<String> = DEFAULT_CAPABILITIES.iter().map(ToString::to_string).collect();
    let allowed = match launch.allow_caps {
        None => defaults.clone(),
        Some(names) if names.iter().any(|name| named(name) == "CAP_ALL") => {
            caps::all().iter().map(ToString::to_string).collect()
        }
        Some(names) => names.iter().map(named).collect(),
    };
    let driver = launch.task.driver.name();
    let invalid = |key, problem| PrepareError::Config { task: launch.task.name.clone(), driver, key, problem };
    let mut kept: BTreeSet<String> = defaults.intersection(&allowed).cloned().collect();
    for cap in dropped.iter().map(named) {
        match cap.as_str() {
            "CAP_ALL" => kept.clear(),
            _ if known(&cap) => drop(kept.remove(&cap)),
            _ => return Err(invalid("cap_drop", format!("unknown capability {cap}"))),
        }
    }
    let added: BTreeSet<String> = added.iter().map(named).collect();
    if let Some(cap) = added.iter().find(|cap| !known(cap)) {
        return Err(invalid("cap_add", format!("unknown capability {cap}")));
    }
    if let Some(cap) = added.difference(&allowed).next() {
        let problem = format!(
            "capability {cap} is not allowed on this node; remove it, or add it to `allow_caps` of plugin \"{driver}\" in the agent's configuration"
        );
        return Err(invalid("cap_add", problem));
    }
    kept.extend(added.iter().cloned());
    Ok(Capabilities { kept: Some(kept), added })
}

pub(crate) fn task_env_of(launch: &Launch<'_>, paths: &TaskPaths) -> BTreeMap<String, String> {
    let inputs = EnvInputs {
        node: launch.node,
        alloc: launch.alloc,
        task: launch.task,
        alloc_dir: &paths.alloc,
        task_dir: &paths.local,
        secrets_dir: &paths.secrets,
        address: launch.address,
    };
    full_task_env(&inputs, launch.env, &launch.values())
}

/// Builds the part of the description that all drivers have in common.
pub(crate) fn task_spec(
    launch: &Launch<'_>,
    argv: Vec<String>,
    env: BTreeMap<String, String>,
    kill_signal: &str,
    isolation: Isolation,
) -> TaskSpec {
    let Launch { node, alloc, task, .. } = launch;
    let values = launch.values();
    TaskSpec {
        format: spec::FORMAT,
        node: node.id.short(),
        alloc_id: alloc.id.to_string(),
        task: task.name.clone(),
        argv,
        user: task.user.as_ref().map(|user| interpolate(user, &env, &values)),
        env,
        limits: limits(launch),
        without_cgroup: false,
        cluster_dns: None,
        netns: launch.netns.clone(),
        container_ports: None,
        isolation,
        work_dir: None,
        rlimits: BTreeMap::new(),
        needs: Vec::new(),
        dirs: Directories::under(launch.root, &task.name),
        logs: log_limits(task),
        kill_signal: task.kill_signal.clone().unwrap_or_else(|| kill_signal.to_owned()),
        kill_timeout_ms: u64::try_from(task.kill_timeout.as_millis()).unwrap_or(u64::MAX),
        writer_locks: Vec::new(),
        image_volumes: None,
        secret_copy: None,
    }
}

pub(crate) fn limits(launch: &Launch<'_>) -> Limits {
    let bytes = |mb: u64| mb.saturating_mul(1 << 20);
    let resources = launch.task.resources;
    let max_mb =
        if resources.is_memory_unlimited() { launch.node.resources.memory_mb } else { resources.memory_max_mb };
    let memory_max = (max_mb > resources.memory_mb).then(|| bytes(max_mb));
    let cpu_mhz = launch.alloc.cpu_mhz_of(launch.task);
    Limits {
        cpu_mhz,
        cpu_quota: launch.task.driver.limits_cpu().then(|| cpu_quota(launch.node, cpu_mhz, CPU_PERIOD_US)),
        cpuset: resources::cpuset(launch),
        memory_bytes: bytes(resources.memory_mb),
        memory_max_bytes: memory_max,
        pids_max: PIDS_MAX,
        oom_kills_one_process: false,
    }
}

/// Default period of the kernel and of container engines.
pub(crate) const CPU_PERIOD_US: u64 = 100_000;

/// CPU time per period, in microseconds on all cores together, that corresponds to `mhz`.
pub(crate) fn cpu_quota(node: &Node, mhz: u64, period_us: u64) -> CpuQuota {
    let number =
        |key: &str| node.attributes.get(key).and_then(|text| text.parse::<u64>().ok()).filter(|value| *value > 0);
    let cores = number("cpu.numcores").unwrap_or(1);
    let total = number("cpu.totalcompute").unwrap_or(1000);
    // The kernel's minimum is one millisecond.
    CpuQuota { us: (mhz.saturating_mul(period_us).saturating_mul(cores) / total).max(1_000), period_us }
}

fn log_limits(task: &Task) -> LogLimits {
    let file_bytes_max = u64::from(task.logs.file_size_mb_max.max(1)) << 20;
    let files_max = if task.logs.disabled { 0 } else { task.logs.files_max.max(1) };
    LogLimits { files_max, file_bytes_max }
}

pub(crate) fn status(missing: Option<String>, description: &str) -> DriverStatus {
    let ready = missing.is_none();
    DriverStatus { detected: ready, healthy: ready, description: missing.unwrap_or_else(|| description.to_owned()) }
}

/// Why this process cannot run isolated tasks, or `None` if it can.
pub fn missing_for_exec() -> Option<String> {
    let namespaces = ["pid", "mnt", "ipc", "uts", "net", "cgroup"];
    let absent = namespaces.into_iter().find(|name| !Path::new("/proc/self/ns").join(name).exists());
    if let Some(name) = absent {
        return Some(format!("the kernel has no {name} namespaces"));
    }
    missing_capability(&[Capability::CAP_SYS_ADMIN, Capability::CAP_SETUID, Capability::CAP_SETGID])
        .or_else(cgroups::unusable_reason)
}
