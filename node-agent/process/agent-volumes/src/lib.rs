//! The agent's work on the data of host volumes: measures their use, backs them up, restores them, and moves them.
//!
//! `agent-allocs` knows which volumes the node has, and lets only one operation at a time work on each. The files are read
//! and written by `volume-files` and `volume-backup`.
//!
//! ```text
//! <data_dir>/host_volume_state/backups/KEY.json     the schedule's progress and the latest result
//!                              writers/KEY.json     tasks that a backup has paused or prepared
//!                              restores/KEY.json    how far a restore has got
//!                              roots/KEY.json       the directory that had the data when it was last used
//!                              stores/NAME.json     the place at which a backup store has had an owner
//!                              replaced/DIR.json    until when the data that it has replaced is kept
//! ```
//!
//! KEY is the ID of a dynamic volume, or `static-` and the name of another.

mod backup;
mod identities;
mod image_volumes;
mod local;
mod metric_families;
mod moves;
mod operations;
mod ownership;
mod replaced;
mod restore;
mod schedule;
mod stores;
mod upkeep;
mod usage;
mod writers;

pub use metric_families::{VolumeMetrics, metric_families};
pub use moves::PORT;

use agent_allocs::Allocs;
use agent_allocs::host_volumes::identity::IdentityError;
use agent_allocs::host_volumes::{HostVolumeError, HostVolumes, Records, VolumeHolds};
use agent_core::cluster::ServerClient;
use agent_core::config::AgentConfig;
use agent_core::node::description::NodeDescription;
use agent_core::node::repairs::Repairs;
use agent_core::node::store::Store;
use futures::future::BoxFuture;
use model::HostVolumeId;
use nomad_api::VolumeCondition;
use nomad_api::volume_calls::VolumeCall;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::task::JoinSet;
use tracing::Instrument;
use volume_files::FileError;

#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// The request cannot succeed as it is. The text says what to change.
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Failed(String),
    /// The request may succeed when another has ended.
    #[error("{0}")]
    Busy(String),
    #[error(transparent)]
    Volume(#[from] HostVolumeError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

type Result<T> = std::result::Result<T, VolumeError>;

/// The other parts of the agent that this one needs.
pub struct Sources {
    pub host_volumes: HostVolumes,
    pub allocs: Allocs,
    pub description: Arc<NodeDescription>,
    pub events: Repairs,
    pub node_state: Store,
    pub servers: ServerClient,
}

pub struct VolumeData {
    host_volumes: HostVolumes,
    holds: VolumeHolds,
    allocs: Allocs,
    description: Arc<NodeDescription>,
    events: Repairs,
    node_state: Store,
    servers: ServerClient,
    records: Records,
    /// The binary that has the backup worker.
    program: PathBuf,
    data_dir: PathBuf,
    replaced: Mutex<BTreeMap<String, replaced::Replaced>>,
    allows_commands: bool,
    operations: operations::Operations,
    usage: usage::Usage,
    schedule: schedule::Schedule,
    transfers: moves::Transfers,
}

impl VolumeData {
    /// Holds the volumes whose restore was interrupted. Call it before any allocation can start.
    pub fn hold_interrupted(host_volumes: &HostVolumes) {
        restore::hold_interrupted(&Records::new(host_volumes.state_dir()), host_volumes.holds());
    }

    pub fn start(config: &AgentConfig, sources: Sources, work: &mut JoinSet<()>) -> Arc<Self> {
        let Sources { host_volumes, allocs, description, events, node_state, servers } = sources;
        let records = Records::new(host_volumes.state_dir());
        let data = Arc::new(Self {
            holds: host_volumes.holds().clone(),
            schedule: schedule::Schedule::load(&records),
            replaced: Mutex::new(records.all()),
            data_dir: config.data_dir.clone(),
            records,
            host_volumes,
            allocs,
            description,
            events,
            node_state,
            servers,
            program: config.supervisor.clone(),
            allows_commands: !config.tasks.disable_remote_exec,
            operations: operations::Operations::default(),
            usage: usage::Usage::default(),
            transfers: moves::Transfers::default(),
        });
        if config.mode.runs_tasks() {
            data.publish_known_stores();
            work.spawn(Arc::clone(&data).measure_usage().in_current_span());
            work.spawn(Arc::clone(&data).follow_identities().in_current_span());
            work.spawn(Arc::clone(&data).report_idle_image_volumes().in_current_span());
            work.spawn(Arc::clone(&data).run_schedule().in_current_span());
            work.spawn(Arc::clone(&data).tend_restores().in_current_span());
        }
        data
    }

    /// Answers a server's call.
    pub fn call(self: Arc<Self>, call: VolumeCall) -> BoxFuture<'static, Result<Value>> {
        Box::pin(async move {
            Ok(match call {
                VolumeCall::Conditions => {
                    json!(self.conditions().into_iter().map(|one| one.condition).collect::<Vec<_>>())
                }
                VolumeCall::Backup(volume) => json!(self.start_backup(self.find(&volume)?)?.0),
                VolumeCall::Verify { volume, store, backup } => {
                    json!(Arc::clone(&self).start_verification(self.find(&volume)?, store, backup)?)
                }
                VolumeCall::Cancel(volume) => json!(self.operations.cancel(&self.find(&volume)?.key())?),
                VolumeCall::DeleteBackup { backup, is_volume_gone } => {
                    json!(self.delete_backup(backup, is_volume_gone).await?)
                }
                VolumeCall::ListBackups { store, namespace, name } => {
                    json!(self.list_backups(&store, &namespace, &name).await?)
                }
                VolumeCall::Restore { volume, backup, overwrite } => {
                    json!(self.start_restore(self.find(&volume)?, backup, overwrite).await?)
                }
                VolumeCall::RestoreNew { id, volume, backup } => {
                    json!(self.restore_new(parse_id(&id)?, *volume, backup).await?)
                }
                VolumeCall::Accept(volume) => json!(self.accept(self.find(&volume)?).await?),
                VolumeCall::Stores(request) => json!(self.review_stores(&request).await),
                VolumeCall::KeepImageVolumes(claimed) => json!(self.expire_image_volumes(claimed).await?),
                VolumeCall::Move { id, generation, call } => {
                    let id = parse_id(&id)?;
                    json!(blocking(move || self.on_move_call(id, generation, call)).await?)
                }
            })
        })
    }

    /// Reads only what is in memory.
    pub fn conditions(&self) -> Vec<VolumeMetrics> {
        let mut all = Vec::new();
        for volume in self.local_volumes() {
            let measured = self.usage.of(&volume.path);
            let condition = VolumeCondition {
                used_bytes: measured.used_bytes,
                measured_at: measured.measured_at.0,
                free_bytes: measured.disk.map(|disk| disk.free_bytes),
                total_bytes: measured.disk.map_or(0, |disk| disk.total_bytes),
                is_full: measured.disk.is_some_and(|disk| disk.is_full()),
                backups: self.schedule.state_of(&volume),
                operations: self.operations.of(&volume.key()),
                hold: self.holds.reason(&volume.name).unwrap_or_default(),
                moved_bytes: volume.id.map_or(0, |id| self.transfers.sent_bytes(id)),
                replaced: self.replaced_data_of(&volume),
                name: volume.name,
            };
            all.push(VolumeMetrics { namespace: volume.namespace, condition });
        }
        all
    }
}

fn parse_id(text: &str) -> Result<HostVolumeId> {
    text.parse().map_err(|_| VolumeError::Refused(format!("invalid volume ID `{text}`: expected a UUID")))
}

/// Runs file operations off the runtime's threads: a volume may be on a slow disk or a file server.
async fn blocking<T: Send + 'static>(operation: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let span = tracing::Span::current();
    let result = tokio::task::spawn_blocking(move || span.in_scope(operation)).await;
    result.map_err(|error| VolumeError::Failed(error.to_string()))?
}
