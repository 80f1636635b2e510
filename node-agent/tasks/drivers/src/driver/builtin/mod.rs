//! The built-in runtime, which serves the drivers `docker` and `podman` without an engine.
//!
//! A task's `config` is read as for an engine, with the same restrictions. `translate` turns the result into an isolated
//! task, and `image_config` adds what the image asks for once it has been fetched.

mod image_config;
mod logging;
mod translate;

pub(super) use image_config::{apply_image, check_user};

use crate::driver::docker::config::ConfigReader;
use crate::driver::docker::{Docker, DockerOptions, container_env};
use crate::driver::{
    Driver, FetchError, Fetched, IsLive, Launch, PrepareError, missing_for_exec, status, wrong_driver,
};
use crate::init::volume_seed;
use crate::task::image::{ImageMount, MountSource};
use crate::task::mount_source::{open_file, open_source};
use crate::task::spec::TaskSpec;
use futures::future::BoxFuture;
use images::{Origin, Progress, Request, Store};
use model::job::driver::builtin;
use model::{AllocId, DriverStatus, Plugin, TaskDriver};
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Directory in the data directory for named volumes. It has one for each driver.
pub const NAMED_VOLUMES_DIR: &str = "container_volumes";

/// Where packages install an engine. The agent's own `PATH` is searched as well.
const PROGRAM_DIRS: &str = "/usr/bin:/usr/sbin:/usr/local/bin:/usr/local/sbin:/snap/bin:/opt/bin";

#[derive(Clone, Debug)]
pub struct BuiltInOptions {
    pub store: Store,
    /// Has a directory for each named volume.
    pub volumes: PathBuf,
    /// Leave the driver's tasks to its engine, if that is installed.
    pub prefers_engine: bool,
    /// Containers in their own network need the node's data path.
    pub has_data_path: bool,
    /// Set-user-id programs and file capabilities work, unless the task says `no-new-privileges`.
    pub allows_new_privileges: bool,
}

/// The driver `docker` or `podman` on a node that may use the built-in runtime.
#[derive(Clone, Debug)]
pub struct BuiltIn {
    plugin: Plugin,
    restrictions: DockerOptions,
    options: BuiltInOptions,
    engine: Docker,
}

impl BuiltIn {
    pub fn new(plugin: Plugin, restrictions: DockerOptions, options: BuiltInOptions) -> Self {
        Self { plugin, engine: Docker::new(plugin, restrictions.clone()), restrictions, options }
    }

    /// Whether new tasks go to the engine. It does not matter whether that is running: either side may have named volumes,
    /// and a task that got the other's would start without its data.
    pub fn uses_engine(&self) -> bool {
        let has_volumes = || fs::read_dir(&self.options.volumes).is_ok_and(|mut entries| entries.next().is_some());
        self.options.prefers_engine && self.is_engine_installed() && !has_volumes()
    }

    fn is_engine_installed(&self) -> bool {
        let socket = &self.restrictions.socket;
        let is_configured = *socket != DockerOptions::new(self.plugin, "").socket;
        let program = if self.plugin == Plugin::Podman { "podman" } else { "dockerd" };
        let path = format!("{PROGRAM_DIRS}:{}", std::env::var("PATH").unwrap_or_default());
        // Snap has another name for the daemon.
        let names = [program.to_owned(), format!("docker.{program}")];
        is_configured
            || self.restrictions.has_socket()
            || std::env::split_paths(&path)
                .any(|dir| dir.is_absolute() && names.iter().any(|name| dir.join(name).is_file()))
    }

    /// What the node lacks for the built-in runtime.
    fn missing(&self) -> Option<String> {
        if !self.options.has_data_path {
            return Some("it needs the data path; set `client.mode = \"full\"`, or install an engine".to_owned());
        }
        if !syscalls::isolation::has_mount_attributes() {
            return Some("it needs Linux 5.12; upgrade the kernel, or install an engine".to_owned());
        }
        missing_for_exec()
    }

    /// A request for an image with the node's credentials.
    pub fn request(&self, name: &str, timeout: Duration) -> Request {
        Request {
            name: docker_client::image_name(name),
            node_credentials: self.restrictions.credentials.clone(),
            timeout,
            remove_unused_after: self.restrictions.image_unused,
            ..Request::default()
        }
    }

    async fn fetch_image(
        &self,
        spec: &TaskSpec,
        origin: Origin,
        progress: Arc<Progress>,
    ) -> Result<Fetched, FetchError> {
        let Some(image) = spec.image() else { return self.engine.fetch_from(spec, origin, progress).await };
        let archive = image.pull.load.as_deref().map(|path| open_file(path, &spec.dirs)).transpose();
        let request = Request {
            origin,
            namespace: Some(image.namespace.clone()),
            auth: image.pull.auth.clone(),
            auth_soft_fail: image.pull.auth_soft_fail,
            force: image.pull.force,
            archive: archive.map_err(|source| FetchError::Archive { image: image.name.clone(), source })?,
            ..self.request(&image.name, Duration::from_millis(image.pull.timeout_ms))
        };
        let images::Fetched { lease, warning } = self.options.store.fetch(request, progress).await?;
        let digest = lease.image.digest.get(.."sha256:".len() + 12).unwrap_or_default();
        let runtime = format!("Runtime: {}, with image {} ({digest})", builtin::NAME, image.name);
        let conflicts = volume_conflicts(spec, &image.seeded_volumes).await;
        let events = [runtime].into_iter().chain(warning).chain(conflicts).collect();
        Ok(Fetched { events, image: Some(lease) })
    }
}

/// Warns of the files that `fill_volume` will not update. `task-init` copies them and reports any error, but it cannot
/// record task events.
async fn volume_conflicts(spec: &TaskSpec, seeded_volumes: &[(PathBuf, PathBuf)]) -> Vec<String> {
    let mut warnings = Vec::new();
    for (volume, source) in seeded_volumes {
        let Ok(source) = open_source(source, false, &spec.dirs) else { continue };
        let volume = volume.clone();
        if let Ok(Ok(warning)) = tokio::task::spawn_blocking(move || volume_seed::preview(&source, &volume)).await {
            warnings.extend(warning);
        }
    }
    warnings
}

impl Driver for BuiltIn {
    fn name(&self) -> &'static str {
        self.plugin.as_str()
    }

    fn fingerprint(&self) -> DriverStatus {
        if !self.uses_engine() {
            let missing = self.missing().map(|reason| format!("the built-in runtime is not available: {reason}"));
            return status(missing, "built-in runtime");
        }
        let mut found = self.engine.fingerprint();
        if !found.healthy {
            found.description.push_str(
                "; the built-in runtime does not replace an installed engine, unless `client.containers.runtime` is \"built-in\"",
            );
        }
        found
    }

    fn attributes(&self) -> BTreeMap<String, String> {
        if self.uses_engine() {
            // A task can still ask for this runtime.
            let mut attributes = self.engine.attributes();
            if self.missing().is_none() {
                attributes.insert(builtin::revision_attribute(self.plugin), builtin::REVISION.to_string());
            }
            return attributes;
        }
        let own = [
            (builtin::runtime_attribute(self.plugin), builtin::NAME.to_owned()),
            (format!("driver.{}.os_type", self.name()), "linux".to_owned()),
            (format!("driver.{}.overlay", self.name()), "true".to_owned()),
            (builtin::revision_attribute(self.plugin), builtin::REVISION.to_string()),
        ];
        self.restrictions.attributes(self.plugin).chain(own).collect_map()
    }

    fn prepare(&self, launch: &Launch<'_>) -> Result<TaskSpec, PrepareError> {
        let config = match &launch.task.driver {
            TaskDriver::Plugin(config) if config.driver == self.plugin => config,
            _ => return Err(wrong_driver(self, launch)),
        };
        if self.uses_engine() && !builtin::is_required(config) {
            return self.engine.prepare(launch);
        }
        // The scheduler sends no such task here, unless its server is older or the node has lost its engine.
        if let Some(option) = builtin::unsupported_option(config, builtin::REVISION) {
            return Err(PrepareError::NeedsEngine { task: launch.task.name.clone(), driver: self.name(), option });
        }
        // Jobs name this as their nameserver. The node's address in the container's network is one.
        let mut values = launch.values();
        let gateway =
            launch.container_network.map(|own| own.gateway).or(launch.resolver).unwrap_or(launch.node.address);
        values.insert("attr.driver.docker.bridge_ip".to_owned(), gateway.to_string());
        let reader = ConfigReader {
            launch,
            options: &self.restrictions,
            plugin: self.plugin,
            joins_namespaces: true,
            attaches_containers: true,
            config,
            env: &container_env(launch),
            values: &values,
        };
        let spec = translate::task(&reader, &self.options)?;

        // With its first named volume, this runtime would take the engine's tasks away from their data.
        let is_named = |mount: &ImageMount| matches!(&mount.source, MountSource::Volume { path: Some(path), .. } if path.starts_with(&self.options.volumes));
        if self.uses_engine() && spec.image().is_some_and(|image| image.mounts.iter().any(is_named)) {
            return Err(reader.invalid("runtime", "this node's named volumes belong to its engine; use a host volume"));
        }
        Ok(spec)
    }

    fn fetch<'a>(&'a self, spec: &'a TaskSpec, progress: Arc<Progress>) -> BoxFuture<'a, Result<Fetched, FetchError>> {
        self.fetch_from(spec, Origin::Registry, progress)
    }

    fn fetch_from<'a>(
        &'a self,
        spec: &'a TaskSpec,
        origin: Origin,
        progress: Arc<Progress>,
    ) -> BoxFuture<'a, Result<Fetched, FetchError>> {
        Box::pin(self.fetch_image(spec, origin, progress))
    }

    fn disk_usage<'a>(&'a self, node: &'a str) -> BoxFuture<'a, BTreeMap<AllocId, u64>> {
        self.engine.disk_usage(node)
    }

    fn release(&self, network: AllocId) -> BoxFuture<'_, Result<(), docker_client::EngineError>> {
        if self.restrictions.has_socket() { self.engine.release(network) } else { Box::pin(async { Ok(()) }) }
    }

    /// An engine may have leftovers from the time before the node changed its runtime.
    fn collect_garbage<'a>(&'a self, node: &'a str, is_live: IsLive<'a>) -> BoxFuture<'a, Vec<String>> {
        self.engine.collect_garbage(node, is_live)
    }
}
