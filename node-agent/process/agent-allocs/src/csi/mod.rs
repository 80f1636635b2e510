//! CSI on this node: plugins that run as tasks, and volumes that plugins mount for other tasks.
//!
//! ```text
//!  runner of a plugin's task ──monitor──> probes its socket ──> the node's description ──> servers
//!  runner of another task ──mount──> servers: check and attach the volume ──> plugin: stage, publish
//!                         ──release──> plugin: unpublish, unstage ──> servers: the allocation has ended
//! ```
//!
//! Every mount is recorded before the plugin is asked for it, so that any later run of the agent can
//! remove it.

mod client;
mod error;
mod locks;
mod paths;
mod volumes;

pub use error::CsiError;
pub use paths::{mounted_below, release_all};

use super::EventMessage;
use agent_core::cluster::client::ServerClient;
use agent_core::util::clock::human;
use client::Client;
use drivers::{Sharing, VolumeBind};
use locks::Locks;
use model::{
    Allocation, CsiController, CsiNode, CsiPlugin, CsiRole, CsiService, Propagation, Task, TaskDriver, VolumeKind,
};
use nomad_api::storage::{ControllerRequest, ControllerResponse};
use paths::CsiPaths;
use std::collections::BTreeMap;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use usertext::one_line;

const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Pause between probes while a plugin does not answer.
const PROBE_RETRY: Duration = Duration::from_millis(250);

/// The node's CSI state; clones share it.
#[derive(Clone)]
pub struct Csi(Arc<Inner>);

struct Inner {
    paths: CsiPaths,
    /// `None` if there are no servers to ask.
    cluster: Option<ServerClient>,
    last_number: AtomicU64,
    instances: watch::Sender<BTreeMap<u64, PluginInstance>>,
    /// Serialize mounting and unmounting of each volume on this node.
    mounting: Locks,
    /// Serialize the calls to controllers about each volume.
    controlling: Locks,
}

/// A plugin served by one task. Instances are keyed by a sequence number; later ones take precedence.
#[derive(Clone, Debug, PartialEq)]
struct PluginInstance {
    service: CsiService,
    status: CsiPlugin,
    /// Path at which the task sees [`CsiPaths::mounts`].
    base: PathBuf,
}

/// Registration of a plugin's task; dropping it removes what the task serves.
struct Registration<'a> {
    csi: &'a Csi,
    number: u64,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.csi.0.instances.send_modify(|served| drop(served.remove(&self.number)));
    }
}

impl Registration<'_> {
    fn update(&self, instance: PluginInstance) {
        self.csi
            .0
            .instances
            .send_if_modified(|served| served.insert(self.number, instance.clone()).as_ref() != Some(&instance));
    }
}

impl Csi {
    pub fn new(root: &Path, cluster: Option<ServerClient>) -> Self {
        Self(Arc::new(Inner {
            paths: CsiPaths::new(root),
            cluster,
            last_number: AtomicU64::new(0),
            instances: watch::Sender::new(BTreeMap::new()),
            mounting: Locks::default(),
            controlling: Locks::default(),
        }))
    }

    /// Notifies when [`Csi::plugins`] may have changed.
    pub fn changes(&self) -> watch::Receiver<impl Sized + use<>> {
        self.0.instances.subscribe()
    }

    /// The plugins that the node's tasks serve now.
    pub fn plugins(&self) -> BTreeMap<String, CsiPlugin> {
        let mut plugins: BTreeMap<String, CsiPlugin> = BTreeMap::new();
        for PluginInstance { service, status, .. } in self.0.instances.borrow().values() {
            let plugin = plugins.entry(service.plugin.clone()).or_default();
            if !status.provider.is_empty() {
                (plugin.provider, plugin.version) = (status.provider.clone(), status.version.clone());
            }
            plugin.node = status.node.clone().or(plugin.node.take());
            plugin.controller = status.controller.or(plugin.controller);
        }
        plugins
    }

    /// Probes a plugin for as long as its task runs. Returns why the task has to be restarted.
    pub async fn monitor_plugin<T: Future<Output = ()>>(
        &self,
        service: CsiService,
        driver: &TaskDriver,
        emit: impl Fn(EventMessage) -> T,
    ) -> String {
        let registration = Registration { csi: self, number: self.0.last_number.fetch_add(1, Ordering::Relaxed) + 1 };
        let socket = self.0.paths.socket(&service);
        let mut served =
            PluginInstance { status: initial_status(service.role), base: self.base_of(&service, driver), service };
        let mut last_healthy = Instant::now();
        loop {
            let response = client::describe(&socket, served.service.role).await;
            let plugin = &served.service.plugin;
            let limit = served.service.health_timeout;
            let pause = match response {
                Ok(status) => {
                    if !is_healthy(&served.status) {
                        emit(("Plugin became healthy", format!("plugin: {plugin}"))).await;
                    }
                    last_healthy = Instant::now();
                    served.status = status;
                    PROBE_INTERVAL
                }
                Err(error) if last_healthy.elapsed() >= limit => {
                    return format!(
                        "CSI plugin {plugin} did not become healthy within its health_timeout of {}: {}",
                        human(limit),
                        one_line(&error)
                    );
                }
                Err(_) => {
                    served.status.node.iter_mut().for_each(|node| node.healthy = false);
                    served.status.controller.iter_mut().for_each(|controller| controller.healthy = false);
                    PROBE_RETRY
                }
            };
            registration.update(served.clone());
            sleep(pause).await;
        }
    }

    fn base_of(&self, service: &CsiService, driver: &TaskDriver) -> PathBuf {
        match driver {
            TaskDriver::RawExec(_) => self.0.paths.mounts(),
            _ => PathBuf::from(&service.stage_publish_base_dir),
        }
    }

    /// Calls the controller of a plugin that runs on this node.
    pub async fn control(&self, plugin: &str, call: ControllerRequest) -> Result<ControllerResponse, CsiError> {
        let here = |status: &CsiPlugin| status.controller.is_some_and(|controller| controller.healthy);
        let (client, _) = self.client(plugin, here).await?;
        let volume = volume_of(&call).to_owned();
        self.run_to_completion(volume, async move { client.control(call).await }).await
    }

    /// Runs a controller call to completion even if the caller gives up, and only then the next call for the volume.
    /// Otherwise a cloud could be asked to detach a volume that it is still attaching: it would attach it afterwards,
    /// nobody would know, and no other node could get it.
    async fn run_to_completion<T: Send + 'static>(
        &self,
        volume: String,
        call: impl Future<Output = Result<T, CsiError>> + Send + 'static,
    ) -> Result<T, CsiError> {
        let csi = self.clone();
        let task = tokio::spawn(async move {
            let _lock = csi.0.controlling.lock(&volume).await;
            call.await
        });
        task.await?
    }

    /// Connects to the newest healthy task that serves the plugin in the wanted way. Also returns where
    /// that task sees the mounts.
    async fn client(&self, plugin: &str, serves: impl Fn(&CsiPlugin) -> bool) -> Result<(Client, PathBuf), CsiError> {
        let found = {
            let served = self.0.instances.borrow();
            let mut newest_first = served.values().rev();
            newest_first.find(|served| served.service.plugin == plugin && serves(&served.status)).cloned()
        };
        let served = found.ok_or_else(|| CsiError::PluginUnavailable(plugin.to_owned()))?;
        Ok((Client::connect(&self.0.paths.socket(&served.service)).await?, served.base))
    }

    /// Bind mounts for a task: the CSI volumes that it uses and, if it is a plugin, the directories of its
    /// socket and its mounts.
    pub fn prepare_task(&self, alloc: &Allocation, task: &mut Task) -> Result<Vec<VolumeBind>, CsiError> {
        let mut binds = self.volume_binds(alloc, task);
        if let Some(service) = task.csi.clone() {
            binds.extend(
                self.service_binds(&service, &task.driver)
                    .map_err(|source| CsiError::PluginDirs { plugin: service.plugin.clone(), source })?,
            );
            let dir = match &task.driver {
                TaskDriver::RawExec(_) => self.0.paths.socket_dir(&service),
                _ => PathBuf::from(&service.mount_dir),
            };
            let endpoint = format!("unix://{}", paths::socket_in(&dir).display());
            // Some plugins need another notation, such as a plain path.
            task.env.entry("CSI_ENDPOINT".to_owned()).or_insert(endpoint);
        }
        Ok(binds)
    }

    fn volume_binds(&self, alloc: &Allocation, task: &Task) -> Vec<VolumeBind> {
        let requests = alloc.task_group().map(|group| &group.volumes);
        let request = |name: &String| {
            let found = requests.into_iter().flatten().find(|request| request.name == *name);
            found.filter(|request| request.kind == VolumeKind::Csi)
        };
        let bind = |mount: &model::VolumeMount| {
            let request = request(&mount.volume)?;
            Some(VolumeBind {
                source: self.0.paths.published(alloc.id, &request.volume_of(alloc.job_id().namespace(), alloc.slot)),
                target: PathBuf::from(&mount.destination),
                read_only: mount.read_only || !request.writes(),
                sharing: mount.propagation.into(),
            })
        };
        task.volume_mounts.iter().filter_map(bind).collect()
    }

    fn service_binds(&self, service: &CsiService, driver: &TaskDriver) -> std::io::Result<Vec<VolumeBind>> {
        self.0.paths.create_plugin_dirs(service)?;
        let bind = |source: PathBuf, target: &str, sharing| VolumeBind {
            source,
            target: PathBuf::from(target),
            read_only: false,
            sharing,
        };
        let mut binds = vec![bind(self.0.paths.socket_dir(service), &service.mount_dir, Sharing::None)];
        if service.role.mounts() {
            let both = Sharing::from(Propagation::Bidirectional);
            binds.push(bind(self.0.paths.mounts(), &service.stage_publish_base_dir, both));
            // Disks that are attached later appear there.
            if matches!(driver, TaskDriver::Plugin(_)) {
                binds.push(bind(PathBuf::from("/dev"), "/dev", Sharing::None));
            }
        }
        Ok(binds)
    }
}

/// The volume that a call is about. One that is being created has only a name.
fn volume_of(call: &ControllerRequest) -> &str {
    match call {
        ControllerRequest::Attach { volume, .. }
        | ControllerRequest::Detach { volume, .. }
        | ControllerRequest::Delete { volume, .. } => volume,
        ControllerRequest::Create(spec) => &spec.name,
    }
}

fn is_healthy(status: &CsiPlugin) -> bool {
    status.node.as_ref().is_none_or(|node| node.healthy)
        && status.controller.is_none_or(|controller| controller.healthy)
}

/// Status of a plugin that has not answered yet.
fn initial_status(role: CsiRole) -> CsiPlugin {
    CsiPlugin {
        node: role.mounts().then(CsiNode::default),
        controller: role.controls().then(CsiController::default),
        ..CsiPlugin::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::sync::atomic::AtomicBool;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn detach_waits_for_an_abandoned_attach() {
        let csi = Csi::new(Path::new("/nowhere"), None);
        let (end, ended) = oneshot::channel::<()>();
        let is_attached = Arc::new(AtomicBool::new(false));
        let attached = Arc::clone(&is_attached);
        let attach = csi.run_to_completion("disk".to_owned(), async move {
            let _ = ended.await;
            attached.store(true, Ordering::Relaxed);
            Ok(())
        });
        assert!(attach.now_or_never().is_none());
        let detach = csi.run_to_completion("disk".to_owned(), async move { Ok(is_attached.load(Ordering::Relaxed)) });
        let other = async {
            csi.run_to_completion("other".to_owned(), async { Ok(()) }).await.expect("other volumes need not wait");
            end.send(()).expect("it still attaches");
        };
        assert_eq!(tokio::join!(detach, other).0.ok(), Some(true));
    }

    #[test]
    #[ignore = "needs root"]
    fn a_jobs_own_endpoint_is_kept() {
        let dir = tempfile::tempdir().expect("dir");
        let csi = Csi::new(dir.path(), None);
        let alloc = agent_core::fixtures::allocation(1);
        let mut task = alloc.job.groups[0].tasks[0].clone();
        task.csi = Some(CsiService {
            plugin: "disks".to_owned(),
            role: CsiRole::Controller,
            mount_dir: "/csi".to_owned(),
            stage_publish_base_dir: "/local/csi".to_owned(),
            health_timeout: Duration::from_secs(30),
        });
        csi.prepare_task(&alloc, &mut task).expect("creates the plugin's directories");
        assert!(task.env["CSI_ENDPOINT"].starts_with("unix://"));
        task.env.insert("CSI_ENDPOINT".to_owned(), "/csi/csi.sock".to_owned());
        csi.prepare_task(&alloc, &mut task).expect("creates the plugin's directories");
        assert_eq!(task.env["CSI_ENDPOINT"], "/csi/csi.sock");
    }
}
