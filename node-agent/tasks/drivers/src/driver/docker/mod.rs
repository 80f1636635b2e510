//! The drivers `docker` and `podman`, which differ mainly in the socket: fingerprinting, image pulls and garbage
//! collection. `config` translates a task's `config` block to a container.

pub(super) mod config;
mod network;

use crate::driver::{
    Driver, FetchError, Fetched, IsLive, Launch, PrepareError, TaskPaths, status, task_env_of, task_spec, wrong_driver,
};
use crate::supervisor::container::blocking;
use crate::task::spec::{Isolation, TaskSpec};
use cgroups::PODMAN_PREFIX;
use config::{ConfigReader, MOUNT_POINTS};
use docker_client::{
    Auth, ContainerSpec, Engine, EngineError, LABEL_ALLOC, RegistryCredentials, clear_locks, collect_images,
    sandbox_name,
};
use futures::future::BoxFuture;
use model::{AllocId, DriverStatus, Plugin, TaskDriver};
use ordered::CollectMap;
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const DISK_USAGE_TIMEOUT: Duration = Duration::from_secs(20);

/// How long the lock files of images and sandboxes are kept.
const LOCK_RETENTION: Duration = Duration::from_secs(3600);

/// The node's configuration of a container engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DockerOptions {
    /// The engine's Unix socket.
    pub socket: PathBuf,
    /// Directory for locks and records of images.
    pub images: PathBuf,
    /// Allow containers with full privileges on the node, its devices and its namespaces.
    pub allow_privileged: bool,
    /// Device files that containers may have, and directories of such files.
    pub allow_devices: Vec<PathBuf>,
    /// Allow any directory of the node, and named volumes of the engine.
    pub volumes: bool,
    /// Capabilities such as `NET_RAW` that `cap_add` may name in addition to the default set.
    pub allow_capabilities: BTreeSet<String>,
    /// How long images that the node has pulled are kept after their last use; `None` keeps them forever.
    pub image_unused: Option<Duration>,
    /// Whether the configuration has set `image_unused`.
    pub is_image_unused_set: bool,
    /// Registry credentials for tasks that have none of their own.
    pub credentials: RegistryCredentials,
    /// The OCI runtimes that tasks may choose; `None` allows any.
    pub allow_runtimes: Option<BTreeSet<String>>,
    /// Which of Nomad's optional labels containers get: names such as `job_name`, or patterns with one `*`.
    pub extra_labels: Vec<String>,
    /// The time limit of a pull, for tasks that set none.
    pub pull_timeout: Duration,
    /// The default of the tasks' `pids_limit`, and the most that they may set.
    pub pids_max: Option<u64>,
}

impl DockerOptions {
    /// Nomad's defaults for this engine.
    pub fn new(plugin: Plugin, images: impl Into<PathBuf>) -> Self {
        let socket = if plugin == Plugin::Podman { "/run/podman/podman.sock" } else { "/var/run/docker.sock" };
        Self {
            socket: PathBuf::from(socket),
            images: images.into(),
            allow_privileged: false,
            allow_devices: Vec::new(),
            volumes: false,
            allow_capabilities: BTreeSet::new(),
            image_unused: Some(Duration::from_secs(180)),
            is_image_unused_set: false,
            credentials: RegistryCredentials::default(),
            allow_runtimes: None,
            extra_labels: Vec::new(),
            pull_timeout: Duration::from_secs(300),
            pids_max: None,
        }
    }

    /// Node attributes for what the node allows.
    pub(super) fn attributes(&self, plugin: Plugin) -> impl Iterator<Item = (String, String)> {
        let flags = [("privileged.enabled", self.allow_privileged), ("volumes.enabled", self.volumes)];
        let allowed = flags.into_iter().filter(|(_, is_allowed)| *is_allowed);
        allowed.map(move |(key, _)| (format!("driver.{}.{key}", plugin.as_str()), "true".to_owned()))
    }

    /// An engine creates a directory at the socket's path if a job mounts that while it is missing.
    pub(super) fn has_socket(&self) -> bool {
        std::fs::metadata(&self.socket).is_ok_and(|found| !found.is_dir())
    }

    /// `name` is in upper case, without `CAP_`. The node's list may have any spelling.
    fn allows_capability(&self, name: &str) -> bool {
        let mut allowed = self.allow_capabilities.iter().map(|allowed| allowed.to_ascii_uppercase());
        allowed.any(|allowed| [name, "ALL"].contains(&allowed.trim_start_matches("CAP_")))
    }

    /// Those that a container has without asking. As in Nomad, the node's list limits them. But a list that names none of them
    /// only adds to them, or it would leave no ordinary image running.
    fn default_capabilities(&self) -> Vec<&'static str> {
        let listed: Vec<&str> =
            docker_client::CAPABILITIES.into_iter().filter(|name| self.allows_capability(name)).collect();
        if listed.is_empty() { docker_client::CAPABILITIES.to_vec() } else { listed }
    }

    fn allows_device(&self, path: &str) -> bool {
        use std::path::Component::{Normal, RootDir};
        let path = Path::new(path);
        // `..` would lead out of an allowed directory.
        path.components().all(|part| matches!(part, RootDir | Normal(_)))
            && self.allow_devices.iter().any(|allowed| path.starts_with(allowed))
    }
}

/// Driver for a container engine on this machine.
#[derive(Clone, Debug)]
pub struct Docker {
    plugin: Plugin,
    options: DockerOptions,
    /// What the engine says about itself; `None` until it has answered.
    info: Arc<Mutex<Option<Value>>>,
}

impl Docker {
    /// Creates the driver `docker`, or `podman`, which uses Podman's Docker-compatible API.
    pub fn new(plugin: Plugin, options: DockerOptions) -> Self {
        Self { plugin, options, info: Arc::default() }
    }

    fn version(&self) -> Result<docker_client::Version, EngineError> {
        let socket = self.options.socket.clone();
        blocking(async move { Ok(Engine::open(&socket).await?.version) })
    }

    /// Asks the engine for its properties once after it has come up, because Podman takes long to answer.
    fn refresh_info(&self, is_reachable: bool) {
        let mut known = self.info.lock();
        known.take_if(|_| !is_reachable);
        if is_reachable && known.is_none() {
            let socket = self.options.socket.clone();
            *known = blocking(async move { Engine::open(&socket).await?.info().await }).ok();
        }
    }

    /// The attributes that Nomad's driver for this engine derives from its properties, without their prefix.
    fn properties(&self) -> Vec<(&'static str, String)> {
        let Some(info) = &*self.info.lock() else { return Vec::new() };
        let text = |key: &str| info[key].as_str().unwrap_or_default().to_owned();
        let overlay = ("overlay", can_enter_namespaces(info).to_string());
        if self.plugin == Plugin::Docker {
            let runtimes = info["Runtimes"].as_object().into_iter().flat_map(|runtimes| runtimes.keys().cloned());
            return vec![("os_type", text("OSType")), ("runtimes", runtimes.collect::<Vec<_>>().join(",")), overlay];
        }
        let cgroup_version = format!("v{}", text("CgroupVersion"));
        vec![("rootless", is_rootless(info).to_string()), ("cgroupVersion", cgroup_version), overlay]
    }

    /// Parent cgroup of containers: that of the node's other tasks, so that they share its limits. Only root could
    /// remove it again.
    fn cgroup_parent(&self, node: &str) -> Option<String> {
        // The systemd driver accepts only slices.
        let uses_cgroupfs = self.info.lock().as_ref().is_some_and(|info| info["CgroupDriver"] == "cgroupfs");
        (uses_cgroupfs && nix::unistd::geteuid().is_root()).then(|| cgroups::of_node(node))
    }

    /// The node's registry credentials, for a task that has none.
    async fn credentials(&self, container: &ContainerSpec) -> Result<Option<Auth>, FetchError> {
        match self.options.credentials.for_image(&container.image).await {
            Err(_) if container.pull.auth_soft_fail => Ok(None),
            found => found.map_err(|source| FetchError::Credentials { image: container.image.clone(), source }),
        }
    }

    async fn remove_orphans(&self, node: &str, is_live: IsLive<'_>) -> Result<Vec<String>, EngineError> {
        let engine = Engine::open(&self.options.socket).await?;
        let mut done = Vec::new();
        // Listed before asking the engine: containers that it starts after this are not in the list.
        let mut unknown = cgroups::containers(node).unwrap_or_default();
        unknown.retain(|name| name.starts_with(PODMAN_PREFIX) == (self.plugin == Plugin::Podman));
        for found in engine.list(node).await? {
            unknown.retain(|name| !name.ends_with(&found.id));
            let alloc = found.labels.get(LABEL_ALLOC).cloned().unwrap_or_default();
            if !alloc.parse().is_ok_and(is_live) {
                let what = format!("container {} of allocation {alloc}, which is not on this node", found.id);
                done.push(outcome(&what, engine.remove(&found.id).await)?);
            }
        }
        for name in unknown {
            done.push(match cgroups::clear_container(node, &name) {
                Ok(()) => format!("killed the remaining processes of container {name}, which is unknown to its engine"),
                Err(error) => usertext::one_line(&error),
            });
        }
        clear_locks(&self.options.images, LOCK_RETENTION)?;
        if let Some(unused_for) = self.options.image_unused {
            for (image, removed) in collect_images(&engine, &self.options.images, unused_for).await? {
                done.push(outcome(&format!("unused image {image}"), removed)?);
            }
        }
        Ok(done)
    }
}

fn has_security_option(info: &Value, name: &str) -> bool {
    info["SecurityOptions"].as_array().into_iter().flatten().any(|option| option == name)
}

fn is_rootless(info: &Value) -> bool {
    info["Rootless"] == true || has_security_option(info, "name=rootless")
}

/// Whether the engine's containers can join a network namespace of the agent. From a user namespace, they cannot.
fn can_enter_namespaces(info: &Value) -> bool {
    !is_rootless(info) && !has_security_option(info, "name=userns")
}

/// The environment of a container, without what its image adds.
pub(super) fn container_env(launch: &Launch<'_>) -> BTreeMap<String, String> {
    let [alloc, local, secrets] = MOUNT_POINTS.map(PathBuf::from);
    task_env_of(launch, &TaskPaths { alloc, local, secrets })
}

/// Describes the result of a removal. A failed removal must not stop the others; only an unavailable engine is an
/// error.
fn outcome(what: &str, removed: Result<(), EngineError>) -> Result<String, EngineError> {
    match removed {
        Ok(()) => Ok(format!("removed {what}")),
        Err(error) if error.is_unavailable() => Err(error),
        Err(error) => Ok(format!("failed to remove {what}: {}", usertext::one_line(&error))),
    }
}

/// Removes all containers of a node from an engine, and the image of its sandboxes. An unreachable engine counts as
/// having none.
pub async fn clear_engine(socket: &Path, node: &str) -> Result<(), EngineError> {
    let clear = async {
        let engine = Engine::open(socket).await?;
        for found in engine.list(node).await? {
            engine.remove(&found.id).await?;
        }
        engine.remove_sandbox_images().await
    };
    match clear.await {
        Err(EngineError::Unreachable { .. }) => Ok(()),
        cleared => cleared,
    }
}

impl Driver for Docker {
    fn name(&self) -> &'static str {
        self.plugin.as_str()
    }

    fn fingerprint(&self) -> DriverStatus {
        let version = self.version();
        self.refresh_info(version.is_ok());
        match version {
            Ok(found) => status(None, &format!("{} {}", found.name, found.version)),
            Err(error) => status(Some(usertext::one_line(&error)), ""),
        }
    }

    fn attributes(&self) -> BTreeMap<String, String> {
        let name = self.name();
        let version = self.version().ok().map(|found| (format!("driver.{name}.version"), found.version));
        // Permissions are reported only if the engine is available.
        let Some(version) = version else { return BTreeMap::new() };
        let properties = self.properties().into_iter().map(|(key, value)| (format!("driver.{name}.{key}"), value));
        let runtime = (model::job::driver::builtin::runtime_attribute(self.plugin), "engine".to_owned());
        self.options.attributes(self.plugin).chain([version, runtime]).chain(properties).collect_map()
    }

    fn prepare(&self, launch: &Launch<'_>) -> Result<TaskSpec, PrepareError> {
        let TaskDriver::Plugin(config) = &launch.task.driver else { return Err(wrong_driver(self, launch)) };
        if config.driver != self.plugin {
            return Err(wrong_driver(self, launch));
        }
        if model::job::driver::builtin::is_required(config) {
            let problem =
                "the built-in runtime is off on this node; set `client.containers.runtime = \"auto\"`".to_owned();
            return Err(PrepareError::Config {
                task: launch.task.name.clone(),
                driver: self.name(),
                key: "runtime",
                problem,
            });
        }
        let env = container_env(launch);
        let values = launch.values();
        let reader = ConfigReader {
            launch,
            options: &self.options,
            plugin: self.plugin,
            joins_namespaces: self.plugin == Plugin::Podman,
            attaches_containers: launch.node.has_data_path()
                && self.info.lock().as_ref().is_none_or(can_enter_namespaces),
            config,
            env: &env.clone(),
            values: &values,
        };
        let mut task = reader.task()?;
        let limits = reader.limits()?;
        task.container.cgroup_parent = self.cgroup_parent(&launch.node.id.short());
        let argv = task.container.entrypoint.iter().chain(&task.container.command).cloned().collect();
        let mut spec = task_spec(launch, argv, env, "SIGTERM", Isolation::Container(Box::new(task)));
        spec.limits = limits;
        spec.container_ports = reader.container_ports()?;
        if let Some(own) = launch.container_network.filter(|_| spec.container_ports.is_some()) {
            spec.netns = Some(own.netns.clone());
        }
        spec.check()?;
        Ok(spec)
    }

    fn fetch<'a>(&'a self, spec: &'a TaskSpec, _: Arc<images::Progress>) -> BoxFuture<'a, Result<Fetched, FetchError>> {
        Box::pin(async move {
            let Isolation::Container(task) = &spec.isolation else { return Ok(Fetched::default()) };
            let engine = Engine::open(&task.container.socket).await?;
            let mut events = vec![format!("Runtime: {} {}", engine.version.name, engine.version.version)];
            // An image loaded from a file needs no registry.
            if task.container.pull.load.is_some() {
                return Ok(Fetched { events, image: None });
            }
            let mut container = task.container.clone();
            if container.pull.auth.is_none() {
                container.pull.auth = self.credentials(&container).await?;
            }
            events.extend(engine.ensure_image(&container).await?.warning);
            Ok(Fetched { events, image: None })
        })
    }

    fn disk_usage<'a>(&'a self, node: &'a str) -> BoxFuture<'a, BTreeMap<AllocId, u64>> {
        Box::pin(async move {
            let measure = async { Engine::open(&self.options.socket).await?.writable_layer_sizes(node).await };
            // If the engine takes longer, it is asked again with the next scan.
            let measured = tokio::time::timeout(DISK_USAGE_TIMEOUT, measure).await;
            let mut written = BTreeMap::new();
            for (container, bytes) in measured.ok().and_then(Result::ok).unwrap_or_default() {
                if let Some(Ok(alloc)) = container.labels.get(LABEL_ALLOC).map(|id| id.parse()) {
                    *written.entry(alloc).or_default() += bytes;
                }
            }
            written
        })
    }

    fn release(&self, network: AllocId) -> BoxFuture<'_, Result<(), EngineError>> {
        Box::pin(async move {
            let engine = Engine::open(&self.options.socket).await?;
            engine.remove(&sandbox_name(&network.to_string())).await
        })
    }

    fn collect_garbage<'a>(&'a self, node: &'a str, is_live: IsLive<'a>) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async move {
            if !self.options.has_socket() {
                return Vec::new();
            }
            self.remove_orphans(node, is_live).await.unwrap_or_else(|error| vec![usertext::one_line(&error)])
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixListener;

    /// An engine with two containers, of which it failed to remove the first.
    async fn mock_engine(listener: UnixListener) {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut request = vec![0; 4096];
            let length = client.read(&mut request).await.expect("a request");
            let request = String::from_utf8_lossy(&request[..length]);
            let (status, body) = match request.split(' ').next() {
                Some("DELETE") if request.contains("/stuck") => ("500 Internal Server Error", r#"{"message":"busy"}"#),
                Some("GET") if request.contains("/containers/json") => ("200 OK", r#"[{"Id":"stuck"},{"Id":"other"}]"#),
                _ => ("200 OK", "[]"),
            };
            let head = format!("HTTP/1.1 {status}\r\napi-version: 1.41\r\ncontent-type: application/json");
            let answer = format!("{head}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            client.write_all(answer.as_bytes()).await.expect("the answer is taken");
        }
    }

    #[tokio::test]
    async fn failed_removal_does_not_stop_garbage_collection() {
        let dir = tempfile::tempdir().expect("dir");
        let socket = dir.path().join("sock");
        tokio::spawn(mock_engine(UnixListener::bind(&socket).expect("listens")));
        let options = DockerOptions { socket, ..DockerOptions::new(Plugin::Docker, dir.path().join("images")) };
        let done = Docker::new(Plugin::Docker, options).collect_garbage("none", &|_| true).await;
        let [stuck, other] = &done[..] else { panic!("{done:?}") };
        assert!(stuck.starts_with("failed to remove container stuck") && stuck.ends_with("busy"), "{stuck}");
        assert!(other.starts_with("removed container other"), "{other}");
    }

    #[test]
    fn containers_have_only_the_devices_that_the_node_names() {
        let mut options = DockerOptions::new(Plugin::Docker, "images");
        assert!(!options.allows_device("/dev/dri/card0"), "none is the default");
        options.allow_devices = vec!["/dev/dri".into(), "/dev/ttyUSB0".into()];
        for (path, is_allowed) in [
            ("/dev/dri", true),
            ("/dev/dri/card0", true),
            ("/dev/ttyUSB0", true),
            ("/dev/ttyUSB01", false),
            ("/dev/dri/../sda", false),
            ("/dev/sda", false),
            ("", false),
        ] {
            assert_eq!(options.allows_device(path), is_allowed, "{path}");
        }
    }
}
