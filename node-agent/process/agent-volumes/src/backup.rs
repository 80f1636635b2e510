//! Makes one backup, and finds out whether it is consistent.

use crate::local::LocalVolume;
use crate::operations::Operation;
use crate::stores::{Worker, backup_of, tag_of};
use crate::writers::{Undo, Writers};
use crate::{Result, VolumeData, VolumeError};
use cgroups::Cgroup;
use model::BackupPolicy;
use nomad_api::{Consistency, VolumeOperation};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;
use tracing::Instrument;
use usertext::one_line;
use volume_backup::Retention;
use volume_backup::worker::{Reply, Request};

/// How often the last pass is made if writers keep starting, or have to run, during it.
const LAST_PASSES_MAX: usize = 3;
/// The worker may not have frozen the writers yet when they have to be thawed.
const THAW_INTERVAL: Duration = Duration::from_millis(10);
/// The worker enforces `pause_timeout`. If it hangs, the agent does so this much later.
const WORKER_GRACE: Duration = Duration::from_secs(2);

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
        let state = self.node_state.clone();
        if crate::blocking(move || Ok(state.lacks_allocs().unwrap_or_default())).await? {
            let reason = "the node is rebuilding its state, and needs a server to know the volume's writers";
            return Err(VolumeError::Failed(reason.to_owned()));
        }
        let records = self.records.clone();
        let key = volume.key();
        let path = volume.path.clone();
        crate::blocking(move || crate::root::check(&records, &key, &path)).await?;
        let repository = self.repository_of(volume)?;
        if self.schedule.state_of(volume).last.is_some_and(|last| last.store == policy.store) {
            self.check_is_mounted(&policy.store, &repository).await?;
        }
        let mut worker = self.open_store(&policy.store, Some(operation.clone())).await?;
        let generation = volume.record.as_ref().map_or(0, |record| record.generation);
        let begin = Request::BeginBackup { repository, root: volume.path.clone(), generation };
        operation.unless_canceled(worker.request(&begin)).await?;

        // Whatever happens to the copy, the writers are put back as they were.
        let undo = Undo { after: policy.after.clone(), timeout: policy.command_timeout, ..Undo::default() };
        let mut run = Run { data: self, volume, policy, operation, worker, undo };
        // The record also tells the next agent that this backup has not ended.
        run.save_undo();
        let at_start = self.writers(&volume.name).await;
        let copied = operation.unless_canceled(run.copy(&at_start)).await;
        let undone = self.undo(&volume.key(), &run.undo).await;
        if undone.is_err()
            && !policy.after.is_empty()
            && let Err(error) = operation.unless_canceled(self.run_after_in_successors(volume, policy, &at_start)).await
        {
            tracing::warn!(volume = volume.name, error = one_line(&error), "failed to run `after` in a restarted task");
        }
        let consistency = copied?;
        undone?;
        operation.unless_canceled(run.finish(consistency)).await
    }
}

impl Run<'_> {
    async fn finish(&mut self, consistency: Consistency) -> Result<()> {
        let Self { data, volume, policy, operation, .. } = *self;
        let description =
            volume.record.as_ref().and_then(|record| serde_json::to_string(record).ok()).unwrap_or_default();
        let commit =
            Request::Commit { host: data.description.node().name.clone(), tag: tag_of(consistency), description };
        let made = self.worker.snapshots(&commit).await?.pop().unwrap_or_default();
        tracing::info!(volume = volume.name, consistency = consistency.as_str(), "backed up a host volume");
        operation.update(|state| state.backup = Some(backup_of(made.clone(), &policy.store)));

        let but =
            |what: &'static str| move |error| VolumeError::Failed(format!("the backup was made, but {what}: {error}"));
        if policy.verify_percent > 0 {
            self.worker
                .request(&Request::VerifyShare { percent: policy.verify_percent })
                .await
                .map_err(but("not verified"))?;
        }
        let kept = self.worker.snapshots(&Request::RemoveOld(retention_of(policy, consistency))).await;
        let kept = kept.map_err(but("old ones were not removed"))?;
        data.record_health(volume, &kept);
        if kept.iter().any(|one| one.id == made.id && !one.problem.is_empty()) {
            operation.update(|state| state.backup = None);
            return Err(VolumeError::Failed(
                "the store has damaged a part of its data; the next backup stores that again".to_owned(),
            ));
        }
        Ok(())
    }

    async fn copy(&mut self, at_start: &Writers) -> Result<Consistency> {
        let Self { data, volume, policy, operation, .. } = *self;
        if !policy.before.is_empty() && !at_start.any_runs() {
            let notice = "No task writes to the volume, so `before` has not run, and what it writes may be outdated";
            tracing::warn!(volume = volume.name, "skipping `before`, because no task writes to the volume");
            operation.update(|state| state.notice = notice.to_owned());
        }
        if policy.has_commands() {
            for task in data.command_tasks(at_start, policy, volume.id.is_none())? {
                self.undo.prepared.push(task.clone());
                self.save_undo();
                data.run_command("before", &policy.before, &task, policy.command_timeout).await?;
            }
        }
        if policy.pause && at_start.any_runs() {
            return self.last_pass().await;
        }
        self.worker.request(&Request::Pass).await?;

        let is_undisturbed = !data.has_writer_started_since(&volume.name, at_start).await;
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
        let Self { data, volume, operation, .. } = *self;
        let prepare = Request::PreparePause { spare: data.data_dir.clone() };
        if let Reply::NoSpool(error) = self.worker.request(&prepare).await? {
            tracing::warn!(volume = volume.name, error, "the pause of a backup will wait for the store");
            operation.update(|state| state.notice = format!("The pause has waited for the store: {error}"));
        }
        for _ in 0..LAST_PASSES_MAX {
            if let Some(writers) = self.pause().await?
                && !data.has_writer_started_since(&volume.name, &writers).await
            {
                return Ok(if writers.any_runs() { Consistency::Paused } else { Consistency::Unused });
            }
        }
        Err(writer_started())
    }

    /// Returns the writers, unless one of them has had to run meanwhile.
    async fn pause(&mut self) -> Result<Option<Writers>> {
        let Self { data, volume, policy, operation, .. } = *self;
        // Writers that are stopping finish that first.
        drop(data.holds.pauses().pause(data.writers(&volume.name).await.allocs()).await);
        tokio::time::sleep(crate::writers::REPORT_DELAY).await;
        let writers = data.writers(&volume.name).await;
        let cgroups = data.cgroups_of(&writers).await?;
        let paused = data.holds.pauses().pause(writers.allocs()).await;
        self.undo.frozen.clone_from(&cgroups);
        self.save_undo();

        let request = Request::Pause { writers: cgroups.clone(), limit: policy.pause_timeout };
        let mut reply = Box::pin(self.worker.request(&request));
        let undisturbed = tokio::select! {
            reply = &mut reply => Some(reply?),
            () = paused.interrupted() => None,
            () = frozen_for(&cgroups, policy.pause_timeout.saturating_add(WORKER_GRACE)) => {
                return Err(VolumeError::Failed("the backup's worker has not ended the pause in time".to_owned()));
            }
        };
        if let Some(Reply::Resumed { paused_for }) = undisturbed {
            operation.update(|state| state.paused_for += paused_for.as_nanos() as u64);
            // Another volume's backup may freeze them next.
            self.undo.frozen.clear();
            return Ok(Some(writers));
        }

        tracing::info!(volume = volume.name, "ending the pause of a backup, because a writer has to run");
        drop(paused);
        loop {
            for cgroup in &cgroups {
                // The end of the backup tries again, and reports a failure.
                let _ = cgroup.thaw();
            }
            if tokio::time::timeout(THAW_INTERVAL, &mut reply).await.is_ok() {
                return Ok(None);
            }
        }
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

/// Returns once one of the cgroups has been frozen for so long.
async fn frozen_for(cgroups: &[Cgroup], limit: Duration) {
    let mut thawed_at = Instant::now();
    while thawed_at.elapsed() <= limit {
        tokio::time::sleep(WORKER_GRACE / 4).await;
        if !cgroups.iter().any(Cgroup::is_frozen) {
            thawed_at = Instant::now();
        }
    }
}

fn writer_started() -> VolumeError {
    VolumeError::Failed(
        "a task that writes to the volume was started, stopped or signaled during the backup; try again".to_owned(),
    )
}

fn retention_of(policy: &BackupPolicy, newest: Consistency) -> Retention {
    // Copies of an outdated dump must not push out the backups from when the database worked.
    if newest == Consistency::Unused && !policy.before.is_empty() {
        return Retention::default();
    }
    let model::BackupRetention { last, hourly, daily, weekly, monthly } = policy.keep;
    Retention { last, hourly, daily, weekly, monthly, inferior_tag: tag_of(Consistency::None) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_without_its_before_command_expires_no_other() {
        let mut policy = BackupPolicy::default();
        policy.keep.last = 2;
        assert_eq!(retention_of(&policy, Consistency::Unused).last, 2);
        policy.before = vec!["pg_dump".to_owned()];
        assert_eq!(retention_of(&policy, Consistency::Commands).last, 2);
        assert_eq!(retention_of(&policy, Consistency::Unused), Retention::default());
    }
}
