//! CSI on this node: plugins that run as tasks, and volumes that plugins mount for other tasks.
//!
//! ```text
//!  runner of a plugin's task ──attend──> probes its socket ──> the node's description ──> servers
//!  runner of another task ──mount──> servers: check and attach the volume ──> plugin: stage, publish
//!                         ──release──> plugin: unpublish, unstage ──> servers: the allocation has ended
//! ```
//!
//! Every mount is recorded before the plugin is asked for it, so that any later run of the agent can
//! remove it.

mod client;
mod locks;
mod places;
mod volumes;

pub use places::release_all;

use crate::lookup::ClusterData;
use client::Client;
use drivers::{Sharing, VolumeBind};
use locks::Locks;
use model::{
    Allocation, CsiController, CsiNode, CsiPlugin, CsiRole, CsiService, Propagation, Task, TaskDriver, VolumeKind,
};
use places::Places;
use std::collections::BTreeMap;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use wire::storage::{ControllerAnswer, ControllerCall};

const PROBE_EVERY: Duration = Duration::from_secs(10);
/// Pause between probes while a plugin does not answer.
const PROBE_AGAIN: Duration = Duration::from_millis(250);

/// The node's CSI state; clones share it.
#[derive(Clone)]
pub struct Csi(Arc<Inner>);

struct Inner {
    places: Places,
    /// `None` if there are no servers to ask.
    cluster: Option<ClusterData>,
    last_number: AtomicU64,
    served: watch::Sender<BTreeMap<u64, Served>>,
    /// Serialize what is done with each volume on this node.
    mounting: Locks,
    /// Serialize the calls to controllers about each volume.
    controlling: Locks,
}

/// What each task serves, by a sequence number; later tasks take precedence.
#[derive(Clone, Debug, PartialEq)]
struct Served {
    service: CsiService,
    told: CsiPlugin,
    /// Path at which the task sees [`Places::mounts`].
    base: PathBuf,
}

/// Registration of a plugin's task; dropping it removes what the task serves.
struct Presence<'a> {
    csi: &'a Csi,
    number: u64,
}

impl Drop for Presence<'_> {
    fn drop(&mut self) {
        self.csi.0.served.send_modify(|served| drop(served.remove(&self.number)));
    }
}

impl Presence<'_> {
    fn tell(&self, news: Served) {
        self.csi.0.served.send_if_modified(|served| served.insert(self.number, news.clone()).as_ref() != Some(&news));
    }
}

impl Csi {
    pub fn new(root: &Path, cluster: Option<ClusterData>) -> Self {
        Self(Arc::new(Inner {
            places: Places::below(root),
            cluster,
            last_number: AtomicU64::new(0),
            served: watch::Sender::new(BTreeMap::new()),
            mounting: Locks::default(),
            controlling: Locks::default(),
        }))
    }

    /// Notifies when [`Csi::plugins`] may have changed.
    pub fn changes(&self) -> watch::Receiver<impl Sized + use<>> {
        self.0.served.subscribe()
    }

    /// The plugins that the node's tasks serve now.
    pub fn plugins(&self) -> BTreeMap<String, CsiPlugin> {
        let mut plugins: BTreeMap<String, CsiPlugin> = BTreeMap::new();
        for Served { service, told, .. } in self.0.served.borrow().values() {
            let plugin = plugins.entry(service.plugin.clone()).or_default();
            if !told.provider.is_empty() {
                (plugin.provider, plugin.version) = (told.provider.clone(), told.version.clone());
            }
            plugin.node = told.node.clone().or(plugin.node.take());
            plugin.controller = told.controller.or(plugin.controller);
        }
        plugins
    }

    /// Probes a plugin for as long as its task runs. Returns why the task has to be restarted.
    pub async fn attend<T: Future<Output = ()>>(
        &self,
        service: CsiService,
        driver: &TaskDriver,
        tell: impl Fn((&'static str, String)) -> T,
    ) -> String {
        let presence = Presence { csi: self, number: self.0.last_number.fetch_add(1, Ordering::Relaxed) + 1 };
        let socket = self.0.places.socket(&service);
        let mut served = Served { told: silent(service.role), base: self.base_of(&service, driver), service };
        let mut heard = Instant::now();
        loop {
            let answer = client::describe(&socket, served.service.role).await;
            let (plugin, limit) = (&served.service.plugin, served.service.health_timeout);
            let pause = match answer {
                Ok(told) => {
                    if !is_healthy(&served.told) {
                        tell(("Plugin became healthy", format!("plugin: {plugin}"))).await;
                    }
                    heard = Instant::now();
                    served.told = told;
                    PROBE_EVERY
                }
                Err(reason) if heard.elapsed() >= limit => {
                    return format!(
                        "CSI plugin {plugin} did not become healthy within its health_timeout of {limit:?}: {reason}"
                    );
                }
                Err(_) => {
                    served.told.node.iter_mut().for_each(|node| node.healthy = false);
                    served.told.controller.iter_mut().for_each(|controller| controller.healthy = false);
                    PROBE_AGAIN
                }
            };
            presence.tell(served.clone());
            sleep(pause).await;
        }
    }

    fn base_of(&self, service: &CsiService, driver: &TaskDriver) -> PathBuf {
        match driver {
            TaskDriver::RawExec(_) => self.0.places.mounts(),
            _ => PathBuf::from(&service.stage_publish_base_dir),
        }
    }

    /// Calls the controller of a plugin that runs on this node.
    pub async fn control(&self, plugin: &str, call: ControllerCall) -> Result<ControllerAnswer, String> {
        let here = |told: &CsiPlugin| told.controller.is_some_and(|controller| controller.healthy);
        let (client, _) = self.client(plugin, here).await?;
        let volume = volume_of(&call).to_owned();
        self.to_the_end(volume, async move { client.control(call).await }).await
    }

    /// Runs a call to a controller until it has ended, also if nobody waits for it any more, and only then the next one
    /// about the volume. Otherwise a cloud could be asked to detach a volume that it is still attaching: it would attach it
    /// afterwards, nobody would know, and no other node could get it.
    async fn to_the_end<T: Send + 'static>(
        &self,
        volume: String,
        call: impl Future<Output = Result<T, String>> + Send + 'static,
    ) -> Result<T, String> {
        let csi = self.clone();
        let ended = tokio::spawn(async move {
            let _alone = csi.0.controlling.lock(&volume).await;
            call.await
        });
        ended.await.unwrap_or_else(|error| Err(format!("the call to the controller failed: {error}")))
    }

    /// Connects to the newest healthy task that serves the plugin in the wanted way. Also returns where
    /// that task sees the mounts.
    async fn client(&self, plugin: &str, serves: impl Fn(&CsiPlugin) -> bool) -> Result<(Client, PathBuf), String> {
        let found = {
            let served = self.0.served.borrow();
            let mut fitting = served.values().rev();
            fitting.find(|served| served.service.plugin == plugin && serves(&served.told)).cloned()
        };
        let served = found.ok_or_else(|| {
            format!("CSI plugin {plugin} does not run or is not healthy on this node; look at the job that serves it")
        })?;
        Ok((Client::connect(&self.0.places.socket(&served.service)).await?, served.base))
    }

    /// Bind mounts for a task: the CSI volumes that it uses and, if it is a plugin, the directories of its
    /// socket and its mounts.
    pub fn equip(&self, alloc: &Allocation, task: &mut Task) -> Result<Vec<VolumeBind>, String> {
        let mut binds = self.volume_binds(alloc, task);
        if let Some(service) = task.csi.clone() {
            binds.extend(self.service_binds(&service, &task.driver).map_err(|error| {
                format!("the directories of CSI plugin {} cannot be made: {error}", service.plugin)
            })?);
            let dir = match &task.driver {
                TaskDriver::RawExec(_) => self.0.places.socket_dir(&service),
                _ => PathBuf::from(&service.mount_dir),
            };
            let endpoint = format!("unix://{}", places::socket_in(&dir).display());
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
                source: self.0.places.published(alloc.id, &request.volume_of(alloc.job_id().namespace(), alloc.slot)),
                target: PathBuf::from(&mount.destination),
                read_only: mount.read_only || !request.writes(),
                sharing: mount.propagation.into(),
            })
        };
        task.volume_mounts.iter().filter_map(bind).collect()
    }

    fn service_binds(&self, service: &CsiService, driver: &TaskDriver) -> std::io::Result<Vec<VolumeBind>> {
        self.0.places.make_for(service)?;
        let bind = |source: PathBuf, target: &str, sharing| VolumeBind {
            source,
            target: PathBuf::from(target),
            read_only: false,
            sharing,
        };
        let mut binds = vec![bind(self.0.places.socket_dir(service), &service.mount_dir, Sharing::None)];
        if service.role.mounts() {
            let both = Sharing::from(Propagation::Bidirectional);
            binds.push(bind(self.0.places.mounts(), &service.stage_publish_base_dir, both));
            // Disks that are attached later appear there.
            if matches!(driver, TaskDriver::Plugin(_)) {
                binds.push(bind(PathBuf::from("/dev"), "/dev", Sharing::None));
            }
        }
        Ok(binds)
    }
}

/// The volume that a call is about. One that is to be made has only a name yet.
fn volume_of(call: &ControllerCall) -> &str {
    match call {
        ControllerCall::Attach { volume, .. }
        | ControllerCall::Detach { volume, .. }
        | ControllerCall::Delete { volume, .. } => volume,
        ControllerCall::Create(wish) => &wish.name,
    }
}

fn is_healthy(told: &CsiPlugin) -> bool {
    told.node.as_ref().is_none_or(|node| node.healthy) && told.controller.is_none_or(|controller| controller.healthy)
}

/// Status of a plugin that has not answered yet.
fn silent(role: CsiRole) -> CsiPlugin {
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
    async fn a_volume_is_detached_once_its_attachment_has_ended_though_nobody_waits_for_that() {
        let csi = Csi::new(Path::new("/nowhere"), None);
        let (end, ended) = oneshot::channel::<()>();
        let is_attached = Arc::new(AtomicBool::new(false));
        let attached = Arc::clone(&is_attached);
        let attach = csi.to_the_end("disk".to_owned(), async move {
            let _ = ended.await;
            attached.store(true, Ordering::Relaxed);
            Ok(())
        });
        assert!(attach.now_or_never().is_none());
        let detach = csi.to_the_end("disk".to_owned(), async move { Ok(is_attached.load(Ordering::Relaxed)) });
        let other = async {
            csi.to_the_end("other".to_owned(), async { Ok(()) }).await.expect("other volumes need not wait");
            end.send(()).expect("it still attaches");
        };
        assert_eq!(tokio::join!(detach, other).0, Ok(true));
    }

    #[test]
    fn a_jobs_own_endpoint_is_kept() {
        let dir = tempfile::tempdir().expect("dir");
        let (csi, alloc) = (Csi::new(dir.path(), None), crate::allocs::fixtures::allocation(1));
        let mut task = alloc.job.groups[0].tasks[0].clone();
        task.csi = Some(CsiService {
            plugin: "disks".to_owned(),
            role: CsiRole::Controller,
            mount_dir: "/csi".to_owned(),
            stage_publish_base_dir: "/local/csi".to_owned(),
            health_timeout: Duration::from_secs(30),
        });
        csi.equip(&alloc, &mut task).expect("equips");
        assert!(task.env["CSI_ENDPOINT"].starts_with("unix://"));
        task.env.insert("CSI_ENDPOINT".to_owned(), "/csi/csi.sock".to_owned());
        csi.equip(&alloc, &mut task).expect("equips");
        assert_eq!(task.env["CSI_ENDPOINT"], "/csi/csi.sock");
    }
}
