//! Translates the `config` block of a `docker` or `podman` task to a container. Options that could affect the node
//! itself are refused unless the agent's configuration allows them.

use super::DockerOptions;
use crate::driver::{CPU_PERIOD_US, Launch, PrepareError, cpu_quota, limits, resources};
use crate::task::spec::{ContainerTask, CpuQuota, Directories, Limits, Sharing, VolumeBind};
use docker_client::{
    Auth, ContainerSpec, Device, Dns, LABEL_ALLOC, LABEL_KIND, LABEL_NODE, LABEL_TASK, ListedVolume, Logging, Mount,
    MountKind, Network, Pull, Ulimit, VolumeOptions, image_name,
};
use model::interpolation::interpolate;
use model::{ConfigValue, DnsConfig, LogConfig, Plugin, PluginConfig};
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(super) const MOUNT_POINTS: [&str; 3] = ["/alloc", "/local", "/secrets"];

/// Options that engines accept after a volume's target, whatever its source.
const VOLUME_OPTIONS: [&str; 7] = ["ro", "rw", "z", "Z", "consistent", "cached", "delegated"];
const PATH_OPTIONS: [&str; 6] = ["private", "rprivate", "shared", "rshared", "slave", "rslave"];
const NAMED_VOLUME_OPTIONS: [&str; 1] = ["nocopy"];

/// Nomad's limits for the log that the engine keeps for `docker logs` or `podman logs`, and for collectors.
const DEFAULT_LOG_OPTIONS: [(&str, &str); 2] = [("max-file", "2"), ("max-size", "2m")];

/// Reads a task's `config` with variables replaced.
pub(in crate::driver) struct ConfigReader<'a> {
    pub launch: &'a Launch<'a>,
    pub options: &'a DockerOptions,
    pub plugin: Plugin,
    /// Whether the runtime can enter an allocation's network namespace without a sandbox container.
    pub joins_namespaces: bool,
    /// Whether a container in the default network mode gets its network from the agent, and not from an engine.
    pub attaches_containers: bool,
    pub config: &'a PluginConfig,
    pub env: &'a BTreeMap<String, String>,
    pub values: &'a BTreeMap<String, String>,
}

pub(super) type Read<T> = Result<T, PrepareError>;

impl ConfigReader<'_> {
    pub fn task(&self) -> Read<ContainerTask> {
        let network = self.network()?;
        let mut files = self.files(&network)?;
        let own_names = matches!(network, Network::Sandbox(_) | Network::Namespace(_));
        let DnsConfig { servers, searches, options } = if own_names { DnsConfig::default() } else { self.dns() };
        let extra_hosts = if own_names { Vec::new() } else { self.texts("extra_hosts") };
        let capabilities = self.capabilities()?;
        let privileged = self.require_privileged("privileged", self.config.flag("privileged"))?;
        let mut container = ContainerSpec {
            socket: self.options.socket.clone(),
            name: format!("meshctl-{}-{}", engine_name(&self.launch.task.name), self.launch.alloc.id),
            image: image_name(&self.text("image").unwrap_or_default()),
            pull: self.pull()?,
            images: self.options.images.clone(),
            entrypoint: self.texts("entrypoint"),
            command: self.text("command").into_iter().chain(self.texts("args")).collect(),
            work_dir: self.text("work_dir"),
            hostname: self.hostname(&network)?,
            labels: self.labels(),
            dns: Dns { servers, searches, options },
            extra_hosts,
            mounts: self.mounts()?,
            volumes: self.texts("volumes").iter().map(|text| self.volume(text)).collect::<Read<_>>()?,
            volume_driver: self.volume_driver()?,
            devices: self.devices()?,
            capabilities,
            privileged,
            readonly_rootfs: self.config.flag("readonly_rootfs"),
            init: self.config.flag("init"),
            unchecked: self
                .block("healthchecks")
                .is_some_and(|block| block.get("disable") == Some(&ConfigValue::Bool(true))),
            tty: self.config.flag("tty"),
            interactive: self.config.flag("interactive"),
            security_opt: self.security_opt()?,
            sysctls: self.map("sysctl"),
            ulimits: self.ulimits()?,
            storage_opt: self.map("storage_opt"),
            group_add: self.texts("group_add"),
            shm_bytes: self.count("shm_size")?,
            ipc_mode: self.namespace("ipc_mode")?,
            pid_mode: self.namespace("pid_mode")?,
            uts_mode: self.namespace("uts_mode")?,
            userns_mode: self.namespace("userns_mode")?,
            cgroupns: self.cgroupns()?,
            runtime: self.runtime()?,
            oom_score_adj: self.oom_score_adj()?,
            logging: self.logging()?,
            endpoint: self.endpoint(&network)?,
            network,
            // User, environment and limits are added from the task itself.
            ..ContainerSpec::default()
        };
        protect_logs(&mut container, &self.dirs());
        // As with the engine's own files, a task may mount others in their place.
        files.retain(|target, _| container.mounts.iter().all(|mount| mount.target != *target));
        Ok(ContainerTask { container, files })
    }

    fn pull(&self) -> Read<Pull> {
        let timeout = match self.text("image_pull_timeout") {
            Some(text) => positive_duration(&text)
                .ok_or_else(|| self.invalid("image_pull_timeout", "expected a positive duration such as \"5m\""))?,
            None => self.options.pull_timeout,
        };
        let load = self.text("load").map(|file| self.below_task("load", &file)).transpose()?;
        Ok(Pull {
            force: self.config.flag("force_pull"),
            timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
            auth: self.auth(),
            auth_soft_fail: self.config.flag("auth_soft_fail"),
            load,
            done: false,
        })
    }

    /// The task's own credentials. A block of empty strings, as job variables leave it, counts as none.
    fn auth(&self) -> Option<Auth> {
        let auth = self.block("auth").map(|auth| Auth {
            username: self.field(auth, "username"),
            password: self.field(auth, "password"),
            email: self.field(auth, "email"),
            server: self.field(auth, "server_address"),
            ..Auth::default()
        });
        auth.filter(|auth| *auth != Auth::default())
    }

    fn logging(&self) -> Read<Option<Logging>> {
        let Some(block) = self.block("logging") else {
            let options = DEFAULT_LOG_OPTIONS.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
            let is_kept = !self.launch.task.logs.disabled;
            return Ok(is_kept.then(|| Logging { driver: "json-file".to_owned(), options }));
        };
        let named = ["type", "driver"].map(|key| self.field(block, key)).into_iter().find(|name| !name.is_empty());
        let driver = named.unwrap_or_else(|| "json-file".to_owned());
        let mut options = self.inner_map(block, "config");
        // Podman can write the log to any file of the node.
        self.require_privileged("logging", options.contains_key("path"))?;
        // Without a limit, engines let these logs grow indefinitely.
        if matches!(driver.as_str(), "json-file" | "k8s-file") && !options.contains_key("max-size") {
            let LogConfig { files_max, file_size_mb_max, .. } = self.launch.task.logs;
            options.insert("max-size".to_owned(), format!("{}m", file_size_mb_max.max(1)));
            options.entry("max-file".to_owned()).or_insert_with(|| files_max.max(1).to_string());
        }
        Ok(Some(Logging { driver, options }))
    }

    /// The container's labels. Ours are added last, so that a task cannot imitate another one's.
    fn labels(&self) -> BTreeMap<String, String> {
        let alloc = self.launch.alloc.id.to_string();
        let own = [
            (LABEL_NODE, self.launch.node.id.short()),
            (LABEL_ALLOC, alloc.clone()),
            (LABEL_TASK, self.launch.task.name.clone()),
            (LABEL_KIND, "task".to_owned()),
            // Label that log collectors for Nomad look for.
            ("com.hashicorp.nomad.alloc_id", alloc),
        ];
        let mut labels = self.map("labels");
        labels.extend(self.extra_labels());
        labels.extend(own.map(|(key, value)| (key.to_owned(), value)));
        labels
    }

    /// The labels that the node's `extra_labels` selects.
    fn extra_labels(&self) -> impl Iterator<Item = (String, String)> {
        let variable = |name: &str| self.env.get(name).cloned();
        let all = [
            ("job_name", variable("NOMAD_JOB_NAME")),
            ("job_id", variable("NOMAD_JOB_ID")),
            ("parent_job_id", variable("NOMAD_JOB_PARENT_ID")),
            ("task_group_name", variable("NOMAD_GROUP_NAME")),
            ("task_name", Some(self.launch.task.name.clone())),
            ("namespace", variable("NOMAD_NAMESPACE")),
            ("node_name", Some(self.launch.node.name.to_string())),
            ("node_id", Some(self.launch.node.id.to_string())),
        ];
        let selected = all.into_iter().filter(|(name, _)| selects(&self.options.extra_labels, name));
        selected.filter_map(|(name, value)| Some((format!("com.hashicorp.nomad.{name}"), value?)))
    }

    fn runtime(&self) -> Read<Option<String>> {
        match (
            self.text("runtime").filter(|name| name != model::job::driver::builtin::NAME),
            &self.options.allow_runtimes,
        ) {
            (Some(runtime), Some(allowed)) if !allowed.contains(&runtime) => {
                Err(self
                    .invalid("runtime", &format!("`{runtime}` is not in this node's `allow_runtimes`; add it there")))
            }
            (runtime, _) => Ok(runtime),
        }
    }

    fn dirs(&self) -> Directories {
        Directories::under(self.launch.root, &self.launch.task.name)
    }

    fn mounts(&self) -> Read<Vec<Mount>> {
        let dirs = self.dirs();
        let bind = |source: PathBuf, target: &str, read_only| Mount {
            kind: MountKind::Bind { source, propagation: None },
            target: target.to_owned(),
            read_only,
        };
        let mut mounts = vec![
            bind(dirs.alloc, MOUNT_POINTS[0], false),
            // Read-only, because the supervisor appends to these files as root and a container must not be able to
            // plant links.
            bind(dirs.logs, "/alloc/logs", true),
            bind(dirs.local, MOUNT_POINTS[1], false),
            bind(dirs.secrets, MOUNT_POINTS[2], false),
        ];
        let volumes = resources::volumes(self.launch, &|text| self.resolve(text))?;
        let mut requested: Vec<Mount> = volumes.into_iter().map(host_volume).collect();
        for block in self.blocks("mount").into_iter().chain(self.blocks("mounts")) {
            requested.push(self.mount(block)?);
        }
        // An image that knows nothing of Nomad may keep its data at `/local` or `/secrets`.
        for point in &MOUNT_POINTS[1..] {
            if requested.iter().any(|mount| Path::new(&mount.target) == Path::new(point)) {
                mounts.retain(|mount| mount.target != *point);
            }
        }
        mounts.extend(requested);
        Ok(mounts)
    }

    /// The destinations of the volumes that are filled, each with the task's directory from which that is done. Without
    /// one, it is from the image.
    pub fn filled_volumes(&self) -> Read<Vec<(PathBuf, Option<PathBuf>)>> {
        let volumes = resources::volumes(self.launch, &|text| self.resolve(text))?;
        let mut filled = Vec::new();
        for block in self.blocks("fill_volume") {
            let target = PathBuf::from(self.field(block, "target"));
            if !volumes.iter().any(|volume| volume.target == target && !volume.read_only) {
                let problem = format!("{} is not the destination of a writable `volume_mount`", target.display());
                return Err(self.invalid("fill_volume", &problem));
            }
            let source = Some(self.field(block, "source")).filter(|source| !source.is_empty());
            filled.push((target, source.map(|source| self.below_task("fill_volume", &source)).transpose()?));
        }
        Ok(filled)
    }

    /// Parses `source:target[:options]`. With a `volume_driver`, a source may be a named volume of the engine; without
    /// one it is a path, as in Nomad.
    fn volume(&self, text: &str) -> Read<ListedVolume> {
        let parts: Vec<_> = text.split(':').collect();
        let (source, target, options) = match parts[..] {
            [source, target] => (source, target, ""),
            [source, target, options] => (source, target, options),
            _ => {
                return Err(self.invalid(
                    "volumes",
                    &format!("invalid volume `{text}`: expected source:target or source:target:ro"),
                ));
            }
        };
        let is_name = !source.contains('/') && !source.starts_with('.');
        let named = is_name && self.text("volume_driver").is_some();
        let known = || VOLUME_OPTIONS.iter().chain(if named { &NAMED_VOLUME_OPTIONS[..] } else { &PATH_OPTIONS });
        if let Some(unknown) = options.split(',').find(|option| !options.is_empty() && !known().any(|it| it == option))
        {
            let known = known().copied().collect::<Vec<_>>().join(", ");
            return Err(
                self.invalid("volumes", &format!("invalid option `{unknown}` in `{text}`: expected one of {known}"))
            );
        }
        // Older releases treated such names as named volumes of the engine wherever the node allowed those.
        let fits = source.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
        let former = (is_name && fits && !named && self.options.volumes).then(|| source.to_owned());
        let source = if named { source.to_owned() } else { self.source("volumes", source)?.display().to_string() };
        Ok(ListedVolume { source, target: target.to_owned(), options: options.to_owned(), former })
    }

    fn mount(&self, block: &Block) -> Read<Mount> {
        let source = self.field(block, "source");
        let target = self.field(block, "target");
        // Podman joins them with other options into one string.
        if [&source, &target].iter().any(|path| path.contains([',', '"', '\n'])) {
            return Err(self.invalid("mount", "source and target must not contain a comma, a quote or a line break"));
        }
        let read_only = block.get("readonly") == Some(&ConfigValue::Bool(true));
        let inner = |name: &str| inner(block, name);
        let kind = match self.field(block, "type").as_str() {
            "bind" => MountKind::Bind {
                source: self.source("mount", &source)?,
                propagation: self.propagation(inner("bind_options"))?,
            },
            "" | "volume" => {
                let options = inner("volume_options").map(|inner| self.volume_options(inner)).unwrap_or_default();
                // Options of a volume driver may refer to a directory of the node.
                let has_driver = options.driver.is_some() || !options.driver_options.is_empty();
                self.require_volumes("mount", !source.is_empty() || has_driver)?;
                MountKind::Volume { name: source, options }
            }
            "tmpfs" => {
                let options = inner("tmpfs_options");
                let number = |name: &str| options.and_then(|inner| inner.get(name)).and_then(integer);
                let invalid = |_| self.invalid("mount", "`size` or `mode` in tmpfs_options is out of range");
                MountKind::Tmpfs {
                    bytes: number("size").map(u64::try_from).transpose().map_err(invalid)?,
                    mode: number("mode").map(u32::try_from).transpose().map_err(invalid)?,
                }
            }
            other => {
                return Err(self.invalid("mount", &format!("invalid type `{other}`: expected bind, volume or tmpfs")));
            }
        };
        Ok(Mount { kind, target, read_only })
    }

    fn propagation(&self, options: Option<&Block>) -> Read<Option<String>> {
        match options.map(|options| self.field(options, "propagation")).filter(|name| !name.is_empty()) {
            Some(name) if !PATH_OPTIONS.contains(&name.as_str()) => {
                Err(self
                    .invalid("mount", &format!("invalid propagation `{name}`: expected {}", PATH_OPTIONS.join(", "))))
            }
            name => Ok(name),
        }
    }

    fn volume_options(&self, block: &Block) -> VolumeOptions {
        let driver = inner(block, "driver_config");
        VolumeOptions {
            no_copy: block.get("no_copy") == Some(&ConfigValue::Bool(true)),
            labels: self.inner_map(block, "labels"),
            driver: driver.map(|driver| self.field(driver, "name")).filter(|name| !name.is_empty()),
            driver_options: driver.map(|driver| self.inner_map(driver, "options")).unwrap_or_default(),
        }
    }

    /// Resolves a source path: in the allocation's directory, or anywhere if the node allows it.
    fn source(&self, key: &'static str, source: &str) -> Read<PathBuf> {
        if source.starts_with('/') {
            self.require_volumes(key, true)?;
            return Ok(PathBuf::from(source));
        }
        if !source.split('/').any(|part| part == "..") {
            return self.below_task(key, source);
        }
        let is_task = |name: &str| {
            self.launch.alloc.task_group().is_some_and(|group| group.tasks.iter().any(|task| task.name == name))
        };
        // The rest of a task's directory, such as the supervisor's control directory, is not accessible.
        match in_allocation(&self.launch.task.name, source).as_deref() {
            Some(parts @ ["alloc", ..]) => Ok(self.launch.root.join(parts.join("/"))),
            Some(parts @ [task, "local" | "secrets", ..]) if is_task(task) => {
                Ok(self.launch.root.join(parts.join("/")))
            }
            _ => Err(self.invalid(key, &format!("{source} is not in ../alloc, nor in local or secrets of a task"))),
        }
    }

    fn below_task(&self, key: &'static str, path: &str) -> Read<PathBuf> {
        use std::path::Component::{CurDir, Normal};
        let path = Path::new(path);
        if !path.components().all(|part| matches!(part, Normal(_) | CurDir)) {
            return Err(self.invalid(key, &format!("{} escapes the task's directory", path.display())));
        }
        let dirs = self.dirs();
        // Other directories there, such as the supervisor's control directory, are not accessible.
        match path.components().find(|part| matches!(part, Normal(_))).map(|part| part.as_os_str().to_owned()) {
            Some(first) if first == "local" || first == "secrets" => {
                Ok(dirs.local.parent().unwrap_or(self.launch.root).join(path))
            }
            _ => Ok(dirs.local.join(path)),
        }
    }

    fn volume_driver(&self) -> Read<Option<String>> {
        let driver = self.text("volume_driver");
        self.require_volumes("volume_driver", driver.is_some())?;
        Ok(driver)
    }

    fn require_volumes(&self, key: &'static str, requested: bool) -> Read<()> {
        if requested && !self.options.volumes {
            Err(self.invalid(key, "host paths and named volumes are disabled on this node; set volumes.enabled of the driver in the agent's configuration, or use a path below the task's directory"))
        } else {
            Ok(())
        }
    }

    fn devices(&self) -> Read<Vec<Device>> {
        let device = |block: &Block| {
            let host = self.field(block, "host_path");
            if !self.options.allow_privileged && !self.options.allows_device(&host) {
                let problem = format!(
                    "device {host} is not allowed on this node; add it to allow_devices of the driver in the agent's configuration"
                );
                return Err(self.invalid("devices", &problem));
            }
            let or = |text: String, default: &str| if text.is_empty() { default.to_owned() } else { text };
            let container = or(self.field(block, "container_path"), &host);
            Ok(Device { host, container, permissions: or(self.field(block, "cgroup_permissions"), "rwm") })
        };
        let granted = resources::devices(self.launch).into_iter().map(|path| {
            let path = path.display().to_string();
            Device { host: path.clone(), container: path, permissions: "rwm".to_owned() }
        });
        self.blocks("devices").into_iter().map(device).chain(granted.map(Ok)).collect()
    }

    fn capabilities(&self) -> Read<Vec<String>> {
        let name = |text: String| text.to_ascii_uppercase().trim_start_matches("CAP_").to_owned();
        let defaults = self.options.default_capabilities();
        let mut set: BTreeSet<String> = defaults.iter().map(|name| (*name).to_owned()).collect();
        let dropped: BTreeSet<String> = self.texts("cap_drop").into_iter().map(name).collect();
        set.retain(|cap| !dropped.contains(cap) && !dropped.contains("ALL"));
        for cap in self.texts("cap_add").into_iter().map(name) {
            let known = defaults.contains(&cap.as_str()) || self.options.allows_capability(&cap);
            if !known && !self.options.allow_privileged {
                let problem = format!(
                    "capability {cap} is not allowed on this node; add it to allow_caps of the driver in the agent's configuration"
                );
                return Err(self.invalid("cap_add", &problem));
            }
            set.insert(cap);
        }
        Ok(set.into_iter().collect())
    }

    /// Security options. Those that may weaken protection count as privileges.
    fn security_opt(&self) -> Read<Vec<String>> {
        let options = self.texts("security_opt");
        let adds = |option: &String| {
            matches!(model::job::driver::builtin::security_option(option), ("no-new-privileges", "true") | ("mask", _))
        };
        self.require_privileged("security_opt", !options.iter().all(adds))?;
        Ok(options)
    }

    fn ulimits(&self) -> Read<Vec<Ulimit>> {
        let parse = |(name, text): (String, String)| {
            let (soft, hard) = text.split_once(':').unwrap_or((&text, &text));
            let soft = soft.parse();
            let hard = hard.parse();
            match (soft, hard) {
                (Ok(soft), Ok(hard)) => Ok(Ulimit { name, soft, hard }),
                _ => Err(self
                    .invalid("ulimit", &format!("invalid value `{text}` for {name}: expected a number or soft:hard"))),
            }
        };
        let limits = self.map("ulimit");
        // Real-time processes ignore CPU limits.
        self.require_privileged("ulimit", limits.keys().any(|name| name.to_ascii_lowercase().ends_with("rtprio")))?;
        limits.into_iter().map(parse).collect()
    }

    /// The task's OOM score. A negative one needs permission, because other processes are killed in its
    /// place.
    fn oom_score_adj(&self) -> Read<Option<i64>> {
        let score = self.config.integer("oom_score_adj");
        self.require_privileged("oom_score_adj", score.is_some_and(|score| score < 0))?;
        Ok(score)
    }

    /// A namespace mode. Sharing the node's or another container's namespace counts as a privilege.
    fn namespace(&self, key: &'static str) -> Read<Option<String>> {
        let mode = self.text(key);
        let shared = mode.as_deref().is_some_and(|mode| !matches!(mode, "" | "private" | "shareable" | "none"));
        self.require_privileged(key, shared)?;
        Ok(mode)
    }

    fn cgroupns(&self) -> Read<Option<String>> {
        match self.namespace("cgroupns")? {
            Some(mode) if mode != "host" && mode != "private" => {
                Err(self.invalid("cgroupns", &format!("invalid mode `{mode}`: expected host or private")))
            }
            mode => Ok(mode),
        }
    }

    pub fn limits(&self) -> Read<Limits> {
        let task = limits(self.launch);
        let hard = self.count("memory_hard_limit")?.map(|mb| mb << 20).filter(|bytes| *bytes > task.memory_bytes);
        let period = self.count("cpu_cfs_period")?.unwrap_or(CPU_PERIOD_US);
        // Podman only: a soft limit below the task's memory.
        let reserved = self.count("memory_reservation")?.filter(|bytes| *bytes < task.memory_bytes);
        // The kernel's smallest quota is one millisecond.
        let of_percent =
            |percent: u64| CpuQuota { us: (percent.saturating_mul(period) / 100).max(1_000), period_us: period };
        let stated_quota = self.count("cpu_limit_percent")?.map(of_percent);
        Ok(Limits {
            memory_bytes: reserved.unwrap_or(task.memory_bytes),
            cpu_quota: stated_quota.or(task.cpu_quota.map(|_| cpu_quota(self.launch.node, task.cpu_mhz, period))),
            cpuset: self.text("cpuset_cpus").or(task.cpuset),
            memory_max_bytes: hard.or(task.memory_max_bytes).or(reserved.map(|_| task.memory_bytes)),
            pids_max: self.pids_limit()?.unwrap_or(task.pids_max),
            ..task
        })
    }

    fn pids_limit(&self) -> Read<Option<u64>> {
        match (self.count("pids_limit")?, self.options.pids_max) {
            (Some(wanted), Some(max)) if wanted > max => {
                Err(self.invalid("pids_limit", &format!("exceeds the node's `pids_limit` of {max}; lower it")))
            }
            (wanted, max) => Ok(wanted.or(max)),
        }
    }

    fn require_privileged(&self, key: &'static str, requested: bool) -> Read<bool> {
        if requested && !self.options.allow_privileged {
            Err(self.invalid(key, "requires privileged mode, which is disabled on this node; set allow_privileged of the driver in the agent's configuration, or remove the option"))
        } else {
            Ok(requested)
        }
    }

    pub fn invalid(&self, key: &'static str, problem: &str) -> PrepareError {
        let task = self.launch.task.name.clone();
        let driver = self.plugin.as_str();
        PrepareError::Config { task, driver, key, problem: problem.to_owned() }
    }

    pub(super) fn resolve(&self, text: &str) -> String {
        interpolate(text, self.env, self.values)
    }

    pub(super) fn text(&self, key: &str) -> Option<String> {
        self.config.text(key).map(|text| self.resolve(text)).filter(|text| !text.is_empty())
    }

    pub fn texts(&self, key: &str) -> Vec<String> {
        self.config.texts(key).into_iter().map(|text| self.resolve(text)).collect()
    }

    fn map(&self, key: &str) -> BTreeMap<String, String> {
        self.config.map(key).into_iter().map(|(name, value)| (name.to_owned(), self.resolve(value))).collect_map()
    }

    fn count(&self, key: &'static str) -> Read<Option<u64>> {
        let value = self.config.integer(key).filter(|value| *value != 0);
        value.map(|value| u64::try_from(value).map_err(|_| self.invalid(key, "must not be negative"))).transpose()
    }

    fn block(&self, key: &str) -> Option<&Block> {
        match self.config.config.get(key) {
            Some(ConfigValue::Map(block)) => Some(block),
            _ => None,
        }
    }

    fn blocks(&self, key: &str) -> Vec<&Block> {
        let Some(ConfigValue::List(items)) = self.config.config.get(key) else {
            return self.block(key).into_iter().collect();
        };
        items.iter().filter_map(|item| if let ConfigValue::Map(block) = item { Some(block) } else { None }).collect()
    }

    fn inner_map(&self, block: &Block, key: &str) -> BTreeMap<String, String> {
        let pairs = inner(block, key).into_iter().flatten();
        pairs.filter_map(|(name, value)| Some((name.clone(), self.resolve(value.as_text()?)))).collect_map()
    }

    fn field(&self, block: &Block, key: &str) -> String {
        block.get(key).and_then(ConfigValue::as_text).map(|text| self.resolve(text)).unwrap_or_default()
    }
}

/// The components of a path that is relative to a task's directory, from the allocation's directory on. `None` if it
/// leaves that.
fn in_allocation<'a>(task: &'a str, path: &'a str) -> Option<Vec<&'a str>> {
    let mut parts = vec![task];
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()?),
            name => parts.push(name),
        }
    }
    Some(parts)
}

/// Makes the log directory read-only wherever the job mounts it, as it is at `/alloc/logs`.
fn protect_logs(container: &mut ContainerSpec, dirs: &Directories) {
    let mut shared_at = Vec::new();
    for mount in &mut container.mounts {
        if let MountKind::Bind { source, .. } = &mount.kind {
            mount.read_only |= source.starts_with(&dirs.logs);
            shared_at.extend((*source == dirs.alloc).then(|| mount.target.clone()));
        }
    }
    for volume in &mut container.volumes {
        if Path::new(&volume.source).starts_with(&dirs.logs) {
            let others = volume.options.split(',').filter(|option| !matches!(*option, "" | "ro" | "rw"));
            volume.options = others.chain(["ro"]).collect::<Vec<_>>().join(",");
        }
        shared_at.extend((Path::new(&volume.source) == dirs.alloc).then(|| volume.target.clone()));
    }
    for target in shared_at.into_iter().filter(|target| target != MOUNT_POINTS[0]) {
        let kind = MountKind::Bind { source: dirs.logs.clone(), propagation: None };
        let target = format!("{}/logs", target.trim_end_matches('/'));
        container.mounts.push(Mount { kind, target, read_only: true });
    }
}

/// A mount of a volume that the node offers, which needs no further permission.
fn host_volume(volume: VolumeBind) -> Mount {
    let propagation = match volume.sharing {
        Sharing::None => "rprivate",
        Sharing::FromNode => "rslave",
        Sharing::Both => "rshared",
    };
    let kind = MountKind::Bind { source: volume.source, propagation: Some(propagation.to_owned()) };
    Mount { kind, target: volume.target.display().to_string(), read_only: volume.read_only }
}

type Block = BTreeMap<String, ConfigValue>;

fn inner<'a>(block: &'a Block, name: &str) -> Option<&'a Block> {
    if let Some(ConfigValue::Map(inner)) = block.get(name) { Some(inner) } else { None }
}

/// A task's name with only the characters that engines allow in the name of a container. The others become their code
/// points, so that tasks named `a b` and `a_b` do not collide.
fn engine_name(task: &str) -> String {
    let allowed = |c: char| match c {
        c if c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-') => c.to_string(),
        c => format!("_{:x}_", u32::from(c)),
    };
    task.chars().map(allowed).collect()
}

fn integer(value: &ConfigValue) -> Option<i64> {
    if let ConfigValue::Integer(number) = value { Some(*number) } else { None }
}

fn positive_duration(text: &str) -> Option<Duration> {
    usertext::scalar::go_duration(text.trim()).ok().filter(|duration| !duration.is_zero())
}

/// Whether one of the patterns, which may have one `*`, matches the name.
fn selects(patterns: &[String], name: &str) -> bool {
    patterns.iter().any(|pattern| match pattern.split_once('*') {
        Some((start, end)) => name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern == name,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extra_labels_are_selected_by_name_or_pattern() {
        let patterns = ["job_name", "task*", "*_id"].map(str::to_owned);
        let selected =
            ["job_name", "task_group_name", "node_id", "node_name", "namespace"].map(|name| selects(&patterns, name));
        assert_eq!(selected, [true, true, true, false, false]);
    }

    #[test]
    fn a_container_is_named_after_its_task() {
        assert_eq!(engine_name("web-1.a_server"), "web-1.a_server");
        assert_eq!(engine_name("web-1.a server"), "web-1.a_20_server");
    }

    #[test]
    fn durations_are_read_as_job_files_write_them() {
        assert_eq!(positive_duration("1h30m"), Some(Duration::from_secs(5400)));
        assert_eq!(positive_duration("250ms"), Some(Duration::from_millis(250)));
        for text in ["", "5", "m", "5x", "-1s", "0s", "99999999999s"] {
            assert_eq!(positive_duration(text), None, "{text}");
        }
    }
}
