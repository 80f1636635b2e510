//! Makes one backup, and finds out whether it is consistent.

use crate::local::LocalVolume;
use crate::operations::Operation;
use crate::stores::{Worker, backup_of, folder_of, tag_of};
use crate::writers::Undo;
use crate::{Result, VolumeData, VolumeError};
use model::BackupPolicy;
use nomad_api::{Consistency, VolumeOperation};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tracing::Instrument;
use usertext::one_line;
use volume_backup::Retention;
use volume_backup::worker::{Reply, Request};

/// How often the last pass is made if writers keep starting during it.
const LAST_PASSES_MAX: usize = 3;

struct Run<'a> {
    data: &'a VolumeData,
    volume: &'a LocalVolume,
    policy: &'a BackupPolicy,
    operation: &'a Operation,
    worker: Worker,
    undo: Undo,
}

impl VolumeData {
    /// The backup goes on by itself. The handle only tells when it has ended.
    pub(crate) fn start_backup(self: &Arc<Self>, volume: LocalVolume) -> Result<(VolumeOperation, JoinHandle<()>)> {
        let lock = self.host_volumes.lock(&volume.name)?;
        if let Some(reason) = self.holds.reason(&volume.name) {
            return Err(VolumeError::Refused(format!("cannot back up volume {:?}: {reason}", volume.name)));
        }
        let policy = volume.policy.clone().unwrap_or_default();
        self.store(&policy.store)?;

        let operation = self.operations.begin(&volume.key(), "backup", None);
        let started = operation.state();
        let data = Arc::clone(self);
        let run = async move {
            let result = data.back_up(&volume, &policy, &operation).await;
            data.record_backup(&volume, operation.state().backup, result.as_ref().err().map(|error| one_line(error)));
            drop(lock);
            operation.end(&result);
        };
        Ok((started, tokio::spawn(run.in_current_span())))
    }

    async fn back_up(&self, volume: &LocalVolume, policy: &BackupPolicy, operation: &Operation) -> Result<()> {
        let node = self.description.node();
        let source = volume.id.map_or_else(|| node.id.to_string(), |id| id.to_string());
        let repository = format!("{}/{source}", folder_of(&volume.namespace, &volume.name)?);
        if self.schedule.state_of(volume).last.is_some_and(|last| last.store == policy.store) {
            self.check_is_mounted(&policy.store, &repository).await?;
        }
        let mut worker = self.open_store(&policy.store, Some(operation.clone())).await?;
        worker.request(&Request::BeginBackup { repository, root: volume.path.clone() }).await?;

        // Whatever happens to the copy, the writers are put back as they were.
        let undo = Undo { after: policy.after.clone(), timeout: policy.command_timeout, ..Undo::default() };
        let mut run = Run { data: self, volume, policy, operation, worker, undo };
        // The record also tells the next agent that this backup has not ended.
        run.save_undo();
        let copied = run.copy().await;
        let undone = self.undo(&volume.key(), &run.undo).await;
        let consistency = copied?;
        undone?;

        let description =
            volume.record.as_ref().and_then(|record| serde_json::to_string(record).ok()).unwrap_or_default();
        let commit = Request::Commit { host: node.name.clone(), tag: tag_of(consistency), description };
        let backup = run.worker.snapshots(&commit).await?.pop().map(|snapshot| backup_of(snapshot, &policy.store));
        tracing::info!(volume = volume.name, consistency = consistency.as_str(), "backed up a host volume");
        operation.update(|state| state.backup = backup);

        let removed = run.worker.request(&Request::RemoveOld(retention_of(policy))).await;
        removed.map(drop).map_err(|error| {
            VolumeError::Failed(format!("the backup was made, but old ones were not removed: {error}"))
        })
    }
}

impl Run<'_> {
    async fn copy(&mut self) -> Result<Consistency> {
        let Self { data, volume, policy, .. } = *self;
        let at_start = data.writers(&volume.name).await;
        if policy.has_commands() {
            for task in data.command_tasks(&at_start, policy, volume.id.is_none())? {
                self.undo.prepared.push(task.clone());
                self.save_undo();
                data.run_command("before", &policy.before, &task, policy.command_timeout).await?;
            }
        }
        self.worker.request(&Request::Pass { paused: Vec::new(), limit: Duration::ZERO }).await?;

        let is_undisturbed = !data.has_writer_started_since(&volume.name, &at_start).await;
        if is_undisturbed && !at_start.any_runs() {
            Ok(Consistency::Unused)
        } else if policy.pause {
            self.last_pass().await
        } else if policy.before.is_empty() {
            Ok(Consistency::None)
        } else if is_undisturbed {
            Ok(Consistency::Commands)
        } else {
            Err(writer_started())
        }
    }

    async fn last_pass(&mut self) -> Result<Consistency> {
        let Self { data, volume, policy, operation, .. } = *self;
        for _ in 0..LAST_PASSES_MAX {
            let writers = data.writers(&volume.name).await;
            let paused = data.cgroups_of(&writers).await?;
            self.undo.frozen.clone_from(&paused);
            self.save_undo();
            if let Reply::Passed { paused_for } =
                self.worker.request(&Request::Pass { paused, limit: policy.pause_timeout }).await?
            {
                operation.update(|state| state.paused_for += paused_for.as_nanos() as u64);
            }
            if !data.has_writer_started_since(&volume.name, &writers).await {
                return Ok(if writers.any_runs() { Consistency::Paused } else { Consistency::Unused });
            }
        }
        Err(writer_started())
    }

    /// A full disk is when a backup is needed most, so it goes on without the record.
    fn save_undo(&self) {
        if let Err(error) = self.data.records.save(&self.volume.key(), &self.undo) {
            tracing::warn!(
                volume = self.volume.name,
                error = one_line(&error),
                "failed to record the writers of a backup"
            );
        }
    }
}

fn writer_started() -> VolumeError {
    VolumeError::Failed("a task that writes to the volume has started during the backup; try again".to_owned())
}

fn retention_of(policy: &BackupPolicy) -> Retention {
    let model::BackupRetention { last, hourly, daily, weekly, monthly } = policy.keep;
    Retention { last, hourly, daily, weekly, monthly, inferior_tag: tag_of(Consistency::None) }
}
