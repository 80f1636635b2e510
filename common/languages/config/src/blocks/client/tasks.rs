//! The keys of `client {}` that say how the node runs tasks, and what it keeps of them.

use super::containers::{ContainerConfig, containers};
use crate::blocks::bounded::{duration_within, size_limit};
use document::{Reader, Section};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq)]
pub struct TaskConfig {
    pub drivers: DriverFilter,
    pub containers: ContainerConfig,
    /// Refuses `alloc exec` and actions.
    pub disable_remote_exec: bool,
    /// Upper limit for the time between a task's kill signal and SIGKILL (Nomad's `max_kill_timeout`).
    pub kill_timeout_max: Duration,
    pub disk_limits: DiskLimits,
    /// Whether containers' writable layers count towards the disk limit. Nomad does not count them, and there are jobs
    /// that rely on it.
    pub container_disk_limits: bool,
    /// Directories of the node that `file://` artifacts may be read from.
    pub artifact_dirs: Vec<PathBuf>,
    pub artifact_limits: ArtifactLimits,
    /// The `wait` of templates that have none: its minimum and maximum.
    pub template_wait: Option<(Duration, Duration)>,
    pub dynamic_volumes: DynamicVolumes,
    /// Where the networks of mode `cni/NAME` and their plugins are.
    pub cni: CniDirectories,
    pub gc: GcLimits,
    pub pressure: PressureLimits,
}

impl Default for TaskConfig {
    fn default() -> Self {
        Self {
            drivers: DriverFilter::default(),
            containers: ContainerConfig::default(),
            disable_remote_exec: false,
            kill_timeout_max: Duration::from_secs(30),
            disk_limits: DiskLimits::Explicit,
            container_disk_limits: false,
            artifact_dirs: Vec::new(),
            artifact_limits: ArtifactLimits::default(),
            template_wait: None,
            dynamic_volumes: DynamicVolumes::default(),
            cni: CniDirectories::default(),
            gc: GcLimits::default(),
            pressure: PressureLimits::default(),
        }
    }
}

/// The limits for one artifact. `None` is the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ArtifactLimits {
    pub download_bytes: Option<u64>,
    pub unpacked_bytes: Option<u64>,
    pub files: Option<usize>,
    pub http_timeout: Option<Duration>,
    pub git_timeout: Option<Duration>,
    pub s3_timeout: Option<Duration>,
    pub gcs_timeout: Option<Duration>,
    /// The sources at which a job without credentials of its own may use the node's.
    pub lends_git_keys: bool,
    pub lends_aws_role: bool,
    pub lends_google_account: bool,
}

/// Which task drivers a node offers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DriverFilter {
    /// Empty: all.
    pub allow: BTreeSet<String>,
    pub deny: BTreeSet<String>,
}

impl DriverFilter {
    pub fn allows(&self, driver: &str) -> bool {
        (self.allow.is_empty() || self.allow.contains(driver)) && !self.deny.contains(driver)
    }
}

/// Which sizes of `ephemeral_disk` a node enforces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskLimits {
    Off,
    /// Those that jobs set. The default size only counts for placement, as every size does in Nomad.
    Explicit,
    All,
}

/// Where dynamic host volumes and their plugins are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DynamicVolumes {
    /// `None`: `host_volumes` in the data directory.
    pub volumes_dir: Option<PathBuf>,
    /// `None`: `host_volume_plugins` in the data directory.
    pub plugin_dir: Option<PathBuf>,
    /// Only directories below these may be registered as volumes.
    pub register_dirs: Vec<PathBuf>,
}

/// Where CNI configuration files and plugins are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CniDirectories {
    /// Contains one configuration file per network.
    pub networks: PathBuf,
    /// Searched for the plugins' executables.
    pub plugins: Vec<PathBuf>,
}

impl Default for CniDirectories {
    fn default() -> Self {
        Self { networks: "/opt/cni/config".into(), plugins: vec!["/opt/cni/bin".into()] }
    }
}

/// Limits beyond which directories of ended allocations are removed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GcLimits {
    /// Time between two garbage collections.
    pub interval: Duration,
    /// Percent of the file system's space in use, by any program.
    pub disk_usage_max: f64,
    /// Percent of the file system's inodes in use.
    pub inode_usage_max: f64,
    /// Number of ended allocations to keep at most.
    pub allocs_max: usize,
}

impl Default for GcLimits {
    /// Nomad's defaults.
    fn default() -> Self {
        Self { interval: Duration::from_secs(60), disk_usage_max: 80.0, inode_usage_max: 70.0, allocs_max: 50 }
    }
}

/// When the node reports that it is short of a resource. `None` is a default that suits the machine; 0 means never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PressureLimits {
    pub min_free_disk_mb: Option<u64>,
    pub min_free_inodes: Option<u64>,
    pub min_free_memory_mb: Option<u64>,
    pub min_free_pids: Option<u64>,
    /// The share of the last five minutes in which tasks waited for a processor.
    pub max_cpu_wait_percent: Option<u64>,
}

pub(super) fn tasks(client: &mut Section, reader: &mut Reader<'_>) -> TaskConfig {
    let default = TaskConfig::default();
    let (artifact_dirs, artifact_limits) = artifact(client, reader);
    TaskConfig {
        drivers: drivers(client, reader),
        containers: containers(client, reader),
        disable_remote_exec: reader.flag(client, "disable_remote_exec").unwrap_or(default.disable_remote_exec),
        kill_timeout_max: reader.duration(client, "max_kill_timeout").unwrap_or(default.kill_timeout_max),
        disk_limits: match reader.flag(client, "disk_limits") {
            Some(true) => DiskLimits::All,
            Some(false) => DiskLimits::Off,
            None => default.disk_limits,
        },
        container_disk_limits: reader.flag(client, "container_disk_limits").unwrap_or(default.container_disk_limits),
        artifact_dirs,
        artifact_limits,
        template_wait: template_wait(client, reader),
        dynamic_volumes: DynamicVolumes {
            volumes_dir: reader.path(client, "host_volumes_dir"),
            plugin_dir: reader.path(client, "host_volume_plugin_dir"),
            register_dirs: reader.paths(client, "host_volume_register_dirs"),
        },
        cni: CniDirectories {
            plugins: cni_path(client, reader).unwrap_or(default.cni.plugins),
            networks: reader.path(client, "cni_config_dir").unwrap_or(default.cni.networks),
        },
        gc: gc_limits(client, reader, default.gc),
        pressure: pressure_limits(client, reader),
    }
}

fn gc_limits(client: &mut Section, reader: &mut Reader<'_>, default: GcLimits) -> GcLimits {
    GcLimits {
        interval: reader.duration(client, "gc_interval").unwrap_or(default.interval),
        disk_usage_max: reader.number(client, "gc_disk_usage_threshold", 0.0, 100.0).unwrap_or(default.disk_usage_max),
        inode_usage_max: reader
            .number(client, "gc_inode_usage_threshold", 0.0, 100.0)
            .unwrap_or(default.inode_usage_max),
        allocs_max: reader.number(client, "gc_max_allocs", 0, 1_000_000).unwrap_or(default.allocs_max),
    }
}

fn pressure_limits(client: &mut Section, reader: &mut Reader<'_>) -> PressureLimits {
    const MAX: u64 = 1 << 32;
    let Some(mut section) = reader.section(client, "pressure") else { return PressureLimits::default() };
    let limits = PressureLimits {
        min_free_disk_mb: reader.number(&mut section, "min_free_disk_mb", 0, MAX),
        min_free_inodes: reader.number(&mut section, "min_free_inodes", 0, MAX),
        min_free_memory_mb: reader.number(&mut section, "min_free_memory_mb", 0, MAX),
        min_free_pids: reader.number(&mut section, "min_free_pids", 0, MAX),
        max_cpu_wait_percent: reader.number(&mut section, "max_cpu_wait_percent", 0, 100),
    };
    reader.finish(section, &[]);
    limits
}

fn drivers(client: &mut Section, reader: &mut Reader<'_>) -> DriverFilter {
    let Some(mut section) = reader.section(client, "drivers") else { return DriverFilter::default() };
    let [allow, deny] = ["allow", "deny"].map(|key| reader.strings(&mut section, key).into_iter().flatten().collect());
    reader.finish(section, &[]);
    DriverFilter { allow, deny }
}

/// Directories separated by colons.
fn cni_path(section: &mut Section, reader: &mut Reader<'_>) -> Option<Vec<PathBuf>> {
    let hint = Some("for example \"/opt/cni/bin:/usr/lib/cni\"".to_owned());
    reader.parsed(section, "cni_path", "a list of absolute paths", hint, |text| {
        let all: Vec<PathBuf> = text.split(':').map(PathBuf::from).collect();
        all.iter().all(|path| path.is_absolute()).then_some(all)
    })
}

/// The directories for `file://` sources, and the limits. As in Nomad, 0 is no limit.
fn artifact(client: &mut Section, reader: &mut Reader<'_>) -> (Vec<PathBuf>, ArtifactLimits) {
    let Some(mut section) = reader.section(client, "artifact") else { return Default::default() };
    let dirs = reader.paths(&mut section, "file_dirs");
    let [http_timeout, git_timeout, s3_timeout, gcs_timeout] =
        ["http_read_timeout", "git_timeout", "s3_timeout", "gcs_timeout"].map(|key| {
            reader.duration(&mut section, key).map(|time| if time.is_zero() { Duration::MAX } else { time })
        });
    let files = reader.number(&mut section, "decompression_file_count_limit", 0, usize::MAX);
    let source =
        |text: &str| ["git", "s3", "gcs"].into_iter().find(|known| *known == text).ok_or("expected git, s3 or gcs");
    let lent = reader.parsed_list(&mut section, "node_credentials", source).unwrap_or_default();
    let limits = ArtifactLimits {
        download_bytes: size_limit(reader, &mut section, "http_max_size"),
        unpacked_bytes: size_limit(reader, &mut section, "decompression_size_limit"),
        files: files.map(|files| if files == 0 { usize::MAX } else { files }),
        http_timeout,
        git_timeout,
        s3_timeout,
        gcs_timeout,
        lends_git_keys: lent.contains(&"git"),
        lends_aws_role: lent.contains(&"s3"),
        lends_google_account: lent.contains(&"gcs"),
    };
    reader.finish(section, &[]);
    (dirs, limits)
}

/// Parses `template { wait { min = "5s", max = "4m" } }`. As in Nomad, `max` defaults to four times `min`.
fn template_wait(client: &mut Section, reader: &mut Reader<'_>) -> Option<(Duration, Duration)> {
    let mut template = reader.section(client, "template")?;
    let wait = reader.section(&mut template, "wait");
    reader.finish(template, &[]);
    let mut wait = wait?;
    let max_at = wait.position_of("max");
    let min = duration_within(reader, &mut wait, "min", "0s", "24h").unwrap_or_default();
    let max = duration_within(reader, &mut wait, "max", "0s", "96h").filter(|max| !max.is_zero()).unwrap_or(4 * min);
    if max < min {
        reader.problem(max_at, "`max` is shorter than `min`", Some("raise it, or remove it".to_owned()));
    }
    reader.finish(wait, &[]);
    Some((min, max))
}
