//! Makes one backup of a volume and of those that belong with it, and finds out whether it is consistent.

use crate::local::LocalVolume;
use crate::operations::Operation;
use crate::stores::{Worker, backup_of, tag_of};
use crate::writers::{Undo, Writers};
use crate::{Result, VolumeData, VolumeError};
use agent_allocs::host_volumes::NameLock;
use cgroups::Cgroup;
use model::BackupPolicy;
use nomad_api::{Consistency, VolumeBackup, VolumeOperation};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;
use tracing::Instrument;
use usertext::one_line;
use volume_backup::worker::{Reply, Request};
use volume_backup::{Paused, Retention};

/// How often the last pass is made if writers keep starting, or have to run, during it.
const LAST_PASSES_MAX: usize = 3;
/// The worker may not have frozen the writers yet when they have to be thawed.
const THAW_INTERVAL: Duration = Duration::from_millis(10);
/// The worker enforces `pause_timeout`. If it hangs, the agent does so this much later.
const WORKER_GRACE: Duration = Duration::from_secs(2);

struct Run<'a> {
    data: &'a VolumeData,
    volume: &'a LocalVolume,
    /// `volume`, and those that are backed up in the same pause.
    all: &'a [LocalVolume],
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
            let (all, locks) = data.with_companions(volume, &policy).await;
            let mut made = Vec::new();
            let result = data.back_up(&all, &policy, &operation, &mut made).await;
            let mut made = made.into_iter();
            for volume in &all {
                data.record_backup(volume, made.next().flatten(), result.as_ref().err().map(|error| one_line(error)));
            }
            drop(locks);
            drop(lock);
            operation.end(&result);
        };
        Ok((started, tokio::spawn(run.in_current_span())))
    }

    /// The volume, and the others that its writers write to and that have the same schedule, with their locks. A database and
    /// its log are of use only if they are of the same moment.
    async fn with_companions(&self, volume: LocalVolume, policy: &BackupPolicy) -> (Vec<LocalVolume>, Vec<NameLock>) {
        let writers = self.writers(std::slice::from_ref(&volume)).await.allocs();
        let mut all = vec![volume];
        let mut locks = Vec::new();
        if writers.is_empty() || !can_share_pause(policy, policy) {
            return (all, locks);
        }
        for other in self.local_volumes() {
            let is_backed_up = other.policy.is_some() || self.schedule.state_of(&other).last.is_some();
            if is_backed_up
                && can_share_pause(policy, &other.policy.clone().unwrap_or_default())
                && self.holds.reason(&other.name).is_none()
                && !self.writers(std::slice::from_ref(&other)).await.allocs().is_disjoint(&writers)
                && let Ok(lock) = self.host_volumes.lock(&other.name)
            {
                all.push(other);
                locks.push(lock);
            }
        }
        (all, locks)
    }

    /// `made` gets the backup of each volume, also if a later step fails.
    async fn back_up(
        &self,
        all: &[LocalVolume],
        policy: &BackupPolicy,
        operation: &Operation,
        made: &mut Vec<Option<VolumeBackup>>,
    ) -> Result<()> {
        let volume = &all[0];
        let state = self.node_state.clone();
        if crate::blocking(move || Ok(state.lacks_allocs().unwrap_or_default())).await? {
            let reason = "the node is rebuilding its state, and needs a server to know the volume's writers";
            return Err(VolumeError::Failed(reason.to_owned()));
        }
        let opening = self.open_own_store(&policy.store, Some(volume), Some(operation.clone()));
        let mut worker = operation.unless_canceled(opening).await?;
        for one in all {
            let records = self.records.clone();
            let root = one.root.clone();
            crate::blocking(move || Ok(root.check_and_record(&records)?)).await?;
            let repository = self.repository_of(one)?;
            if self.schedule.state_of(one).last.is_some_and(|last| last.store == policy.store) {
                operation.unless_canceled(self.check_has_repository(&policy.store, &repository)).await?;
            }
            let generation = one.record.as_ref().map_or(0, |record| record.generation);
            let begin = Request::BeginBackup { repository, root: one.path.clone(), generation };
            operation.unless_canceled(worker.request(&begin)).await?;
        }

        // Whatever happens to the copy, the writers are put back as they were.
        let undo = Undo { after: policy.after.clone(), timeout: policy.command_timeout, ..Undo::default() };
        let mut run = Run { data: self, volume, all, policy, operation, worker, undo };
        // The record also tells the next agent that this backup has not ended.
        run.save_undo();
        let at_start = self.writers(all).await;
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
        operation.unless_canceled(run.finish(consistency, made)).await
    }
}

impl Run<'_> {
    async fn finish(&mut self, consistency: Consistency, made: &mut Vec<Option<VolumeBackup>>) -> Result<()> {
        let Self { data, all, policy, operation, .. } = *self;
        for (number, volume) in all.iter().enumerate() {
            let description =
                volume.record.as_ref().and_then(|record| serde_json::to_string(record).ok()).unwrap_or_default();
            let host = data.description.node().name.clone();
            let commit = Request::Commit { number, host, tag: tag_of(consistency), description };
            let snapshot = self.worker.snapshots(&commit).await?.pop().unwrap_or_default();
            tracing::info!(volume = volume.name, consistency = consistency.as_str(), "backed up a host volume");
            made.push(Some(backup_of(snapshot, &policy.store)));
            operation.update(|state| state.backup.clone_from(&made[0]));
        }
        for (number, backup) in made.iter_mut().enumerate() {
            self.verify_and_prune(number, consistency, backup).await?;
        }
        if consistency == Consistency::None && policy.pauses() {
            return Err(VolumeError::Failed(
                "the backup is kept, but is not of one moment: something that cannot be paused has changed the files, such as \
                 a program of the machine or a task on another node; stop that, or accept such backups with `pause = false`"
                    .to_owned(),
            ));
        }
        Ok(())
    }

    /// Takes `made` away if it turns out to be broken.
    async fn verify_and_prune(
        &mut self,
        number: usize,
        consistency: Consistency,
        made: &mut Option<VolumeBackup>,
    ) -> Result<()> {
        let volume = &self.all[number];
        let policy = volume.policy.clone().unwrap_or_default();
        let but =
            |what: &'static str| move |error| VolumeError::Failed(format!("the backup was made, but {what}: {error}"));
        let verify = Request::VerifyShare { number, percent: policy.verified_percent() };
        self.worker.request(&verify).await.map_err(but("not verified"))?;
        let retention = retention_of(&policy, consistency);
        let kept = self.worker.snapshots(&Request::RemoveOld { number, retention }).await;
        let kept = kept.map_err(but("old ones were not removed"))?;
        self.data.record_health(volume, &kept);
        if made.take_if(|made| kept.iter().any(|one| one.id == made.id && !one.problem.is_empty())).is_none() {
            return Ok(());
        }
        self.operation.update(|state| state.backup = None);
        Err(VolumeError::Failed(
            "the store has damaged a part of its data; the next backup stores that again".to_owned(),
        ))
    }

    async fn copy(&mut self, at_start: &Writers) -> Result<Consistency> {
        let Self { data, volume, all, policy, operation, .. } = *self;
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
        if policy.pauses() && at_start.any_runs() {
            return self.last_pass().await;
        }
        self.worker.request(&Request::Pass).await?;

        // Not every writer is a task of this node.
        let is_undisturbed = !data.has_writer_started_since(all, at_start).await;
        if is_undisturbed
            && !at_start.any_runs()
            && (!policy.before.is_empty()
                || matches!(self.worker.request(&Request::Compare).await?, Reply::Unchanged(true)))
        {
            Ok(Consistency::Unused)
        } else if policy.pauses() {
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
        let Self { data, volume, all, policy, operation, .. } = *self;
        let prepare = Request::PreparePause { spare: data.data_dir.clone() };
        if let Reply::NoSpool(error) = self.worker.request(&prepare).await? {
            tracing::warn!(volume = volume.name, error, "the pause of a backup will wait for the store");
            operation.update(|state| state.notice = format!("The pause has waited for the store: {error}"));
        }
        let mut outcome = Err(writer_started());
        for _ in 0..LAST_PASSES_MAX {
            outcome = match self.pause().await? {
                Some((writers, _)) if data.has_writer_started_since(all, &writers).await => Err(writer_started()),
                None => Err(writer_started()),
                Some((writers, Paused { is_unchanged: true, .. })) => {
                    return Ok(if writers.any_runs() { Consistency::Paused } else { Consistency::Unused });
                }
                Some(_) if policy.before.is_empty() => Ok(Consistency::None),
                Some(_) => return Ok(Consistency::Commands),
            };
        }
        outcome
    }

    /// Returns the writers, unless one of them has had to run meanwhile.
    async fn pause(&mut self) -> Result<Option<(Writers, Paused)>> {
        let Self { data, volume, all, policy, operation, .. } = *self;
        // Writers that are stopping finish that first.
        drop(data.holds.pauses().pause(data.writers(all).await.allocs()).await);
        tokio::time::sleep(crate::writers::REPORT_DELAY).await;
        let writers = data.writers(all).await;
        let cgroups = data.cgroups_of(&writers).await?;
        let paused = data.holds.pauses().pause(writers.allocs()).await;
        self.undo.frozen.clone_from(&cgroups);
        self.save_undo();

        // Without a known writer, this pass is made only because the files have changed.
        let are_all = writers.any_runs()
            && cgroups.len() == writers.running().count()
            && all.iter().all(|one| one.root.is_private());
        let frozen = volume_backup::Writers { cgroups: cgroups.clone(), are_all };
        let request = Request::Pause { writers: frozen, limit: policy.pause_timeout };
        let mut reply = Box::pin(self.worker.request(&request));
        let undisturbed = tokio::select! {
            reply = &mut reply => Some(reply?),
            () = paused.interrupted() => None,
            () = frozen_for(&cgroups, policy.pause_timeout.saturating_add(WORKER_GRACE)) => {
                return Err(VolumeError::Failed("the backup's worker has not ended the pause in time".to_owned()));
            }
        };
        if let Some(Reply::Resumed(pause)) = undisturbed {
            operation.update(|state| state.paused_for += pause.lasted.as_nanos() as u64);
            // Another volume's backup may freeze them next.
            self.undo.frozen.clear();
            return Ok(Some((writers, pause)));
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

/// With other schedules, the retention of one volume would count the backups that the other has caused.
fn can_share_pause(one: &BackupPolicy, other: &BackupPolicy) -> bool {
    let only_pauses = |policy: &BackupPolicy| policy.pauses() && !policy.has_commands();
    only_pauses(one)
        && only_pauses(other)
        && (&one.store, &one.schedule, &one.time_zone) == (&other.store, &other.schedule, &other.time_zone)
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
