//! The node's dynamic host volumes: creates, registers and deletes them at the servers' request, and offers them in
//! the node's description.
//!
//! ```text
//! <data_dir>/host_volume_state/<id>.json    what the servers requested, and the resulting path
//!            host_volumes/<id>/             the volumes of the built-in plugin
//!            host_volume_plugins/<plugin>   executables
//! ```

mod copies;
mod deleted;
mod holds;
pub mod identity;
mod mkdir;
mod pauses;
mod plugin;
mod records;
mod registration;
mod stored;
#[cfg(test)]
mod tests;

pub use copies::Successor;
pub use holds::VolumeHolds;
pub use pauses::{Paused, Pauses};
pub use records::{Record, Records};
pub use stored::{StoredVolume, stored_volumes};

use agent_core::config::AgentConfig;
use agent_core::node::data_dir::write_private;
use agent_core::node::description::NodeDescription;
use futures::future::BoxFuture;
use futures::future::join_all;
use model::node::dynamic_volume::MKDIR_PLUGIN;
use model::{HostVolumeId, OfferedVolume, VolumeKind};
use nomad_api::NodeVolume;
use ordered::CollectMap;
use parking_lot::Mutex;
use plugin::Plugins;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::Instrument;
use usertext::one_line;

pub(crate) const STATE_DIR: &str = "host_volume_state";
const VOLUMES_DIR: &str = "host_volumes";
/// In the data directory. It has one for each [`model::Allocation::image_volumes`], and that one for each task.
pub const IMAGE_VOLUMES_DIR: &str = "image_volumes";

/// How long the agent's start waits for volumes, which tasks need after a reboot.
const RESTORE_WAIT: Duration = Duration::from_secs(5);
/// How often new plugins are looked for, and unavailable volumes tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

#[derive(Debug, thiserror::Error)]
pub enum HostVolumeError {
    #[error(
        "a backup, restore, move or other operation on host volume {0:?} is in progress; retry when it has finished"
    )]
    Busy(String),
    #[error("invalid parameter `{name}` of the mkdir plugin: {reason}")]
    Parameter { name: String, reason: String },
    #[error("cannot register {}: {reason}", path.display())]
    Forbidden { path: PathBuf, reason: String },
    #[error("host volume plugin {plugin} failed to {operation} the volume: {message}")]
    Plugin { plugin: String, operation: &'static str, message: String },
    #[error("cannot take a copy of host volume {name:?}: {reason}")]
    Copy { name: String, reason: &'static str },
    #[error("failed to {operation} {}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    #[error(transparent)]
    File(#[from] volume_files::FileError),
}

type Result<T> = std::result::Result<T, HostVolumeError>;

/// Cheap to clone.
#[derive(Clone)]
pub struct HostVolumes(Arc<Shared>);

struct Shared {
    data_dir: PathBuf,
    state_dir: PathBuf,
    volumes_dir: PathBuf,
    register_dirs: Vec<PathBuf>,
    plugins: Plugins,
    description: Arc<NodeDescription>,
    state: Mutex<State>,
    holds: VolumeHolds,
    /// Held while the role of a copy is read or changed.
    renames: Mutex<()>,
}

#[derive(Default)]
struct State {
    records: BTreeMap<HostVolumeId, NodeVolume>,
    /// The directories of the volumes that are available.
    available: BTreeMap<HostVolumeId, PathBuf>,
    /// The names of the volumes that an operation is working on.
    busy: BTreeSet<String>,
}

/// The exclusive right to work on the volume of one name.
pub struct NameLock {
    volumes: HostVolumes,
    name: String,
}

impl NameLock {
    pub fn holds(&self) -> &VolumeHolds {
        self.volumes.holds()
    }
}

impl Drop for NameLock {
    fn drop(&mut self) {
        self.volumes.0.state.lock().busy.remove(&self.name);
    }
}

impl HostVolumes {
    /// Offers the volumes of earlier runs again, and keeps trying those that are unavailable.
    pub fn start<'a>(
        config: &'a AgentConfig,
        description: Arc<NodeDescription>,
        work: &'a mut JoinSet<()>,
    ) -> BoxFuture<'a, Self> {
        Box::pin(async move {
            let volumes = Self::open(config, description);
            let (restored_tx, restored) = oneshot::channel();
            work.spawn(volumes.clone().run(restored_tx).in_current_span());
            let _ = timeout(RESTORE_WAIT, restored).await;
            volumes
        })
    }

    fn open(config: &AgentConfig, description: Arc<NodeDescription>) -> Self {
        let options = &config.tasks.dynamic_volumes;
        let dir = |chosen: &Option<PathBuf>, name: &str| chosen.clone().unwrap_or_else(|| config.data_dir.join(name));
        let state_dir = config.data_dir.join(STATE_DIR);
        let volumes_dir = dir(&options.volumes_dir, VOLUMES_DIR);
        Self(Arc::new(Shared {
            data_dir: config.data_dir.clone(),
            register_dirs: options.register_dirs.clone(),
            plugins: Plugins::new(dir(&options.plugin_dir, "host_volume_plugins"), &volumes_dir, &description.node()),
            state: Mutex::new(State { records: read_records(&state_dir), ..State::default() }),
            state_dir,
            volumes_dir,
            description,
            holds: VolumeHolds::default(),
            renames: Mutex::default(),
        }))
    }

    async fn run(self, restored: oneshot::Sender<()>) {
        let mut failures = self.refresh(&BTreeMap::new()).await;
        let _ = restored.send(());
        loop {
            sleep(RETRY_INTERVAL).await;
            failures = self.refresh(&failures).await;
            let expire = |state_dir: &Path| deleted::remove_expired(&Records::new(state_dir));
            if let Err(error) = blocking(self.0.state_dir.clone(), expire).await {
                tracing::warn!(error = one_line(&error), "failed to remove a deleted volume's data; will retry");
            }
        }
    }

    /// Detects plugins and restores the unavailable volumes. Returns the errors, and logs those that are new.
    async fn refresh(&self, logged: &BTreeMap<HostVolumeId, String>) -> BTreeMap<HostVolumeId, String> {
        self.0.description.set_host_volume_plugins(self.0.plugins.versions().await);
        let missing: Vec<(HostVolumeId, String)> = {
            let state = self.0.state.lock();
            let missing = state.records.iter().filter(|(id, _)| !state.available.contains_key(*id));
            missing.map(|(id, volume)| (*id, volume.name.clone())).collect()
        };
        let restore = async |(id, name): (HostVolumeId, String)| {
            let error = one_line(&self.restore(id, &name).await.err()?);
            if logged.get(&id) != Some(&error) {
                tracing::warn!(volume = name, error, "failed to restore a host volume; will retry");
            }
            Some((id, error))
        };
        join_all(missing.into_iter().map(restore)).await.into_iter().flatten().collect_map()
    }

    async fn restore(&self, id: HostVolumeId, name: &str) -> Result<()> {
        let _lock = self.lock(name)?;
        let Some(volume) = self.0.state.lock().records.get(&id).cloned() else { return Ok(()) };
        let dir = match volume.plugin.as_str() {
            // It was admitted when it was registered, perhaps by a default that has changed since.
            "" if self.0.register_dirs.is_empty() => {
                blocking(PathBuf::from(&volume.path), registration::same_dir).await?
            }
            "" => self.resolve_registered(id, &volume.path).await?,
            // It is not created again: if its disk is not mounted yet, tasks would start on an empty directory.
            MKDIR_PLUGIN => blocking(PathBuf::from(&volume.path), registration::existing_dir).await?,
            _ => self.0.plugins.create(id, &volume).await?.path,
        };
        self.publish(|state| drop(state.available.insert(id, dir)));
        Ok(())
    }

    /// Stops offering the volume at this path if its directory is gone. A plugin's stays, because the plugin would create an
    /// empty one. Blocks.
    pub fn withdraw_if_missing(&self, path: &Path) {
        if !matches!(path.try_exists(), Ok(false)) {
            return;
        }
        self.publish(|State { records, available, busy }| {
            available.retain(|id, dir| {
                let Some(volume) = records.get(id).filter(|_| dir == path) else { return true };
                let stays = busy.contains(&volume.name) || !["", MKDIR_PLUGIN].contains(&volume.plugin.as_str());
                if !stays {
                    tracing::warn!(volume = volume.name, path = %path.display(), "a host volume's directory is gone");
                }
                stays
            });
        });
    }

    pub fn holds(&self) -> &VolumeHolds {
        &self.0.holds
    }

    pub fn state_dir(&self) -> &Path {
        &self.0.state_dir
    }

    pub fn record(&self, id: HostVolumeId) -> Option<NodeVolume> {
        self.0.state.lock().records.get(&id).cloned()
    }

    /// Creates, registers or updates a volume. Returns it with its path and capacity.
    pub async fn put(&self, id: HostVolumeId, volume: NodeVolume) -> Result<NodeVolume> {
        self.put_locked(&self.lock(&volume.name)?, id, volume).await
    }

    pub async fn put_locked(&self, _lock: &NameLock, id: HostVolumeId, mut volume: NodeVolume) -> Result<NodeVolume> {
        let known = self.record(id);
        let unrecorded = if known.is_none() { self.unrecorded_copy(id)? } else { None };
        let is_new = known.is_none() && unrecorded.is_none();
        // Servers that were restored from an old snapshot may not know of a move. An update must not undo that.
        let generation = known.map(|known| known.generation).or(unrecorded.map(|(generation, _)| generation));
        volume.generation = generation.unwrap_or(volume.generation);
        if self.successor_of(id)?.is_some() {
            return Err(HostVolumeError::Copy { name: volume.name, reason: "the volume has moved to another node" });
        }
        let stored = match self.provision(id, &mut volume).await {
            Ok(dir) => self.store(id, &volume, dir).await,
            Err(error) => Err(error),
        };
        if stored.is_err()
            && is_new
            && let Err(error) = self.destroy(id, &volume).await
        {
            tracing::warn!(volume = volume.name, error = one_line(&error), "failed to clean up a host volume");
        }
        stored.map(|()| volume)
    }

    /// Deletes a volume. The data of a registered directory stays, and that of the built-in plugin for `keep_old_copy`.
    /// Succeeds if it is gone already.
    pub async fn delete(&self, id: HostVolumeId, name: &str) -> Result<()> {
        let _lock = self.lock(name)?;
        let Some(volume) = self.0.state.lock().records.get(&id).cloned() else { return Ok(()) };
        let records = Records::new(&self.0.state_dir);
        if volume.plugin == MKDIR_PLUGIN {
            let time = volume.moves.unwrap_or_default().to_model().keep_old_copy;
            let set_aside = move |dir: &Path| deleted::set_aside(&records, &id.to_string(), dir, time);
            blocking(self.mkdir_path(id)?, set_aside).await?;
        } else {
            self.destroy(id, &volume).await?;
        }
        self.forget(id)
    }

    /// Returns the directory to mount.
    async fn provision(&self, id: HostVolumeId, volume: &mut NodeVolume) -> Result<PathBuf> {
        let dir = match volume.plugin.as_str() {
            "" => return self.resolve_registered(id, &volume.path).await,
            MKDIR_PLUGIN => {
                let options = mkdir::Options::parse(&volume.parameters)?;
                // A database may have taken the directory over. New backup settings must not lock it out.
                let is_unchanged = self.record(id).is_some_and(|known| known.parameters == volume.parameters);
                let records = Records::new(&self.0.state_dir);
                let create = move |dir: &Path| {
                    // Whoever creates a missing volume again wants an empty one.
                    if !dir.is_dir() {
                        identity::forget(&records, &id.to_string())?;
                    }
                    if is_unchanged && dir.is_dir() { Ok(dir.to_owned()) } else { mkdir::create(dir, options) }
                };
                blocking(self.mkdir_path(id)?, create).await?
            }
            _ => {
                create_private_dir(&self.0.volumes_dir)?;
                let created = self.0.plugins.create(id, volume).await?;
                volume.capacity = created.bytes;
                created.path
            }
        };
        volume.path = dir.display().to_string();
        Ok(dir)
    }

    async fn destroy(&self, id: HostVolumeId, volume: &NodeVolume) -> Result<()> {
        match volume.plugin.as_str() {
            "" => Ok(()),
            MKDIR_PLUGIN => blocking(self.mkdir_path(id)?, mkdir::delete).await,
            _ => self.0.plugins.delete(id, volume).await,
        }
    }

    /// A volume stays where it was created, even if `host_volumes_dir` has changed since.
    fn mkdir_path(&self, id: HostVolumeId) -> Result<PathBuf> {
        if let Some(known) = self.record(id) {
            return Ok(known.path.into());
        }
        Ok(self.unrecorded_copy(id)?.map_or_else(|| self.0.volumes_dir.join(id.to_string()), |(_, dir)| dir))
    }

    async fn resolve_registered(&self, id: HostVolumeId, path: &str) -> Result<PathBuf> {
        let configured = self.0.description.node().inventory.volumes.clone();
        let mut volumes: Vec<PathBuf> = configured.into_values().map(|volume| volume.path.into()).collect();
        let available = self.0.state.lock().available.clone();
        volumes.extend(available.into_iter().filter(|(other, _)| *other != id).map(|(_, dir)| dir));
        let rules =
            registration::Rules { allowed: self.0.register_dirs.clone(), data_dir: self.0.data_dir.clone(), volumes };
        blocking(PathBuf::from(path), move |path| rules.resolve(path)).await
    }

    async fn store(&self, id: HostVolumeId, volume: &NodeVolume, dir: PathBuf) -> Result<()> {
        create_private_dir(&self.0.state_dir)?;
        let record = volume.clone();
        let write = move |file: &Path| {
            let written =
                serde_json::to_vec(&record).map_err(io::Error::from).and_then(|json| write_private(file, &json));
            written.map_err(io_error("write", file))
        };
        blocking(self.record_file(id), write).await?;
        self.offer(id, volume, dir)
    }

    fn offer(&self, id: HostVolumeId, volume: &NodeVolume, dir: PathBuf) -> Result<()> {
        // The servers keep names unique, so another volume of this name was deleted by force. Its data stay.
        let records = self.0.state.lock().records.clone();
        for (other, replaced) in records.iter().filter(|(other, known)| **other != id && known.name == volume.name) {
            tracing::warn!(volume = replaced.name, path = replaced.path, "leaving the data of a deleted host volume");
            self.forget(*other)?;
        }
        self.publish(|state| {
            state.records.insert(id, volume.clone());
            state.available.insert(id, dir);
        });
        Ok(())
    }

    fn forget(&self, id: HostVolumeId) -> Result<()> {
        let file = self.record_file(id);
        ignore_missing(fs::remove_file(&file)).map_err(io_error("remove", &file))?;
        self.withdraw(id);
        Ok(identity::forget(&Records::new(&self.0.state_dir), &id.to_string())?)
    }

    fn withdraw(&self, id: HostVolumeId) {
        self.publish(|state| {
            state.records.remove(&id);
            state.available.remove(&id);
        });
    }

    fn record_file(&self, id: HostVolumeId) -> PathBuf {
        self.0.state_dir.join(format!("{id}.json"))
    }

    pub fn lock(&self, name: &str) -> Result<NameLock> {
        if self.0.state.lock().busy.insert(name.to_owned()) {
            Ok(NameLock { volumes: self.clone(), name: name.to_owned() })
        } else {
            Err(HostVolumeError::Busy(name.to_owned()))
        }
    }

    /// Changes the state and the node's description under one lock, so that descriptions cannot overtake each other.
    fn publish(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.0.state.lock();
        change(&mut state);
        let offer = |(id, dir): (&HostVolumeId, &PathBuf)| {
            let NodeVolume { name, namespace, plugin, access, generation, .. } = state.records.get(id)?.clone();
            let access = access.iter().filter_map(|mode| VolumeKind::Host.parse_access(mode)).collect();
            Some((
                name,
                OfferedVolume { id: *id, path: dir.display().to_string(), namespace, access, plugin, generation },
            ))
        };
        self.0.description.set_dynamic_volumes(state.available.iter().filter_map(offer).collect_map());
    }
}

/// A damaged record costs its volume, not the agent's start.
fn read_records(dir: &Path) -> BTreeMap<HostVolumeId, NodeVolume> {
    let read = |entry: fs::DirEntry| {
        let id = entry.file_name().to_str()?.strip_suffix(".json")?.parse().ok()?;
        let record = read_record(&entry.path());
        let log = |error: &io::Error| {
            let file = entry.path();
            tracing::warn!(file = %file.display(), %error, "failed to read a host volume; create it again with its ID");
        };
        Some((id, record.inspect_err(log).ok()?))
    };
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(read).collect_map()
}

fn read_record(file: &Path) -> io::Result<NodeVolume> {
    let volume: NodeVolume = serde_json::from_slice(&fs::read(file)?)?;
    let is_complete = !volume.name.is_empty() && volume.path.starts_with('/');
    if is_complete { Ok(volume) } else { Err(io::Error::other("the name or the path is missing")) }
}

/// Runs file operations off the runtime's threads: the path may be on a slow disk or a file server.
async fn blocking<T: Send + 'static>(
    path: PathBuf,
    operation: impl FnOnce(&Path) -> Result<T> + Send + 'static,
) -> Result<T> {
    let failed = io_error("access", &path);
    tokio::task::spawn_blocking(move || operation(&path)).await.map_err(|error| failed(io::Error::other(error)))?
}

/// Tasks get their volumes by bind mounts, and must not reach those of others by path.
fn create_private_dir(dir: &Path) -> Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(io_error("create", dir))
}

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> HostVolumeError + use<> {
    let path = path.to_owned();
    move |source| HostVolumeError::Io { operation, path, source }
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
