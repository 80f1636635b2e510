//! Starts backups when they are due, one at a time for each store, and reports those that fail or are overdue. It needs no server.

use crate::local::LocalVolume;
use crate::writers::Undo;
use crate::{VolumeData, VolumeError};
use agent_allocs::host_volumes::Records;
use agent_allocs::host_volumes::{HostVolumeError, identity};
use agent_core::node::repairs::Incident;
use agent_core::util::clock::{every, now};
use cron_schedule::CronSchedule;
use model::Timestamp;
use nomad_api::{VolumeBackup, VolumeBackupState};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use usertext::one_line;

const TICK: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(300);
/// A backup is overdue this long after its time, or at the time of the next one, but not within the shorter span.
const OVERDUE_AFTER: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(3600));

/// By the volumes' keys.
pub(crate) struct Schedule(Mutex<BTreeMap<String, VolumeBackupState>>);

impl Schedule {
    pub fn load(records: &Records) -> Self {
        Self(Mutex::new(records.all()))
    }

    pub fn has_written_to(&self, store: &str) -> bool {
        self.0.lock().values().any(|state| state.last.as_ref().is_some_and(|last| last.store == store))
    }

    pub fn state_of(&self, volume: &LocalVolume) -> VolumeBackupState {
        self.0.lock().get(&volume.key()).cloned().unwrap_or_default()
    }
}

impl VolumeData {
    pub(crate) async fn run_schedule(self: Arc<Self>) {
        for (key, undo) in self.records.all::<Undo>() {
            tracing::warn!(volume = key, "resuming the writers of a backup that was interrupted");
            if let Err(error) = self.undo(&key, &undo).await {
                tracing::warn!(volume = key, error = one_line(&error), "failed to resume the writers of a backup");
            }
            if let Some(volume) = self.local_volumes().iter().find(|volume| volume.key() == key) {
                self.record_backup(volume, None, Some("the agent stopped during the backup".to_owned()));
            }
        }

        // By store, so that one which hangs holds up no other.
        let mut running: BTreeMap<String, JoinHandle<()>> = BTreeMap::new();
        let mut ticks = every(TICK);
        loop {
            ticks.tick().await;
            let volumes = self.local_volumes();
            self.forget_removed();
            let mut due: Vec<(Timestamp, LocalVolume)> = Vec::new();
            for volume in volumes {
                due.extend(self.review(&volume).filter(|at| *at <= now()).map(|at| (at, volume)));
            }
            running.retain(|_, backup| !backup.is_finished());
            due.sort_by_key(|(at, _)| *at);
            for (_, volume) in due {
                let store = volume.policy.as_ref().map(|policy| policy.store.clone()).unwrap_or_default();
                if !running.contains_key(&store) {
                    running.extend(self.start_scheduled(volume).map(|backup| (store, backup)));
                }
            }
        }
    }

    /// Records the outcome of a backup, scheduled or not. It may have both a result and an error.
    pub(crate) fn record_backup(&self, volume: &LocalVolume, made: Option<VolumeBackup>, error: Option<String>) {
        let mut state = self.schedule.state_of(volume);
        if let Some(error) = &error {
            tracing::warn!(volume = volume.name, error, "failed to back up a host volume");
            // A node keeps few events.
            if state.failure != *error {
                self.events
                    .send(Incident::BackupProblem(format!("Backup of volume {} failed: {error}", describe(volume))));
            }
        }
        state.last = made.or(state.last);
        state.failed_at = if error.is_some() { now().0 } else { 0 };
        state.failure = error.unwrap_or_default();
        self.set_backup_state(&volume.key(), state);
        self.review(volume);
    }

    /// `backups` are all that the volume's repository has.
    pub(crate) fn record_health(&self, volume: &LocalVolume, backups: &[volume_backup::Snapshot]) {
        let mut state = self.schedule.state_of(volume);
        let broken = backups.iter().filter(|one| !one.problem.is_empty()).count() as u64;
        if broken > state.broken {
            tracing::warn!(volume = volume.name, broken, "found broken backups of a host volume");
            self.events.send(Incident::BackupProblem(format!(
                "Backups of volume {} are broken: {broken} of {}",
                describe(volume),
                backups.len()
            )));
        }
        state.broken = broken;
        if let Some(last) = &mut state.last
            && let Some(found) = backups.iter().find(|one| one.id == last.id)
        {
            *last = crate::stores::backup_of(found.clone(), &last.store);
        }
        self.set_backup_state(&volume.key(), state);
    }

    pub(crate) fn forget_backups_in(&self, store: &str) {
        let states = self.schedule.0.lock().clone();
        for (key, state) in states {
            if state.last.as_ref().is_some_and(|last| last.store == store) {
                self.set_backup_state(&key, VolumeBackupState { last: None, broken: 0, ..state });
            }
        }
    }

    pub(crate) fn set_backup_state(&self, key: &str, state: VolumeBackupState) {
        if let Err(error) = self.records.save(key, &state) {
            tracing::warn!(volume = key, error = one_line(&error), "failed to record the state of a volume's backups");
        }
        self.schedule.0.lock().insert(key.to_owned(), state);
    }

    /// Brings the volume's state up to date, and returns when to try its next backup.
    fn review(&self, volume: &LocalVolume) -> Option<Timestamp> {
        let before = self.schedule.state_of(volume);
        let text = volume.policy.as_ref().map(|policy| policy.schedule.clone()).unwrap_or_default();
        if text.is_empty() && before.schedule.is_empty() {
            return None;
        }
        let parsed = volume.policy.as_ref().map_or(Ok(None), CronSchedule::of_backups);
        // An earlier release may have accepted what this one refuses.
        if let Err(error) = &parsed
            && Timestamp(before.next_at) != Timestamp::NEVER
        {
            tracing::error!(volume = volume.name, %error, "the scheduled backups of a host volume have stopped");
            self.events
                .send(Incident::BackupProblem(format!("Backups of volume {} have stopped: {error}", describe(volume))));
        }
        let schedule = parsed.ok().flatten();
        let state = planned(&before, text, schedule.as_ref(), now());
        let next_at = Some(Timestamp(state.next_at)).filter(|at| *at != Timestamp::NEVER);
        if state.is_overdue && !before.is_overdue {
            tracing::warn!(volume = volume.name, "a backup of a host volume is overdue");
            self.events.send(Incident::BackupProblem(format!("Backup of volume {} is overdue", describe(volume))));
        }
        if state != before {
            self.set_backup_state(&volume.key(), state);
        }
        next_at
    }

    fn start_scheduled(self: &Arc<Self>, volume: LocalVolume) -> Option<JoinHandle<()>> {
        match self.start_backup(volume.clone()) {
            Ok((_, running)) => return Some(running),
            Err(VolumeError::Volume(HostVolumeError::Busy(_))) => {}
            Err(error) => self.record_backup(&volume, None, Some(one_line(&error))),
        }
        None
    }

    /// Forgets dynamic volumes that were deleted or have moved away.
    fn forget_removed(&self) {
        let is_removed = |key: &&String| {
            key.parse().is_ok_and(|id| self.host_volumes.record(id).is_none() && !self.transfers.is_incoming(id))
        };
        let keys: BTreeSet<String> = self.schedule.0.lock().keys().cloned().collect();
        for key in keys.iter().filter(is_removed) {
            self.schedule.0.lock().remove(key);
            self.operations.forget(key);
            if let Err(error) = self.records.remove::<VolumeBackupState>(key).and(identity::forget(&self.records, key))
            {
                tracing::warn!(
                    volume = key,
                    error = one_line(&error),
                    "failed to remove the state of a volume's backups"
                );
            }
        }
    }
}

fn describe(volume: &LocalVolume) -> String {
    match volume.namespace.as_str() {
        "" => format!("{:?}", volume.name),
        namespace => format!("{:?} in namespace {namespace}", volume.name),
    }
}

/// The state with the time of the next attempt, and whether the backup is overdue. Missed times lead to one backup.
fn planned(
    before: &VolumeBackupState,
    text: String,
    schedule: Option<&CronSchedule>,
    now: Timestamp,
) -> VolumeBackupState {
    let mut state = VolumeBackupState { schedule: text, next_at: 0, is_overdue: false, ..before.clone() };
    if state.schedule != before.schedule || state.scheduled_since > now.0 {
        state.scheduled_since = now.0;
    }
    let last = state.last.as_ref().filter(|last| last.problem.is_empty());
    let last = last.map_or(Timestamp::NEVER, |last| Timestamp(last.time).unless_future(now));
    let Some(schedule) = schedule else { return state };
    let Some(due) = schedule.next(last.max(Timestamp(state.scheduled_since))) else { return state };

    let next_or_after =
        |time: Timestamp, span: Duration| schedule.next(time).into_iter().fold(time.plus(span), Ord::min);
    let failed_at = Timestamp(state.failed_at).unless_future(now);
    state.next_at = if failed_at >= due { next_or_after(failed_at, RETRY_DELAY).0 } else { due.0 };
    state.is_overdue = now >= next_or_after(due, OVERDUE_AFTER.1).max(due.plus(OVERDUE_AFTER.0));
    state
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::BackupPolicy;

    const DAILY: &str = "0 3 * * *";

    fn at(day: u64, hour: u64, minute: u64) -> Timestamp {
        Timestamp::from_secs(((day * 24 + hour) * 60 + minute) * 60)
    }

    fn plan(before: &VolumeBackupState, now: Timestamp) -> VolumeBackupState {
        let policy = BackupPolicy { schedule: DAILY.to_owned(), ..BackupPolicy::default() };
        planned(before, DAILY.to_owned(), CronSchedule::of_backups(&policy).unwrap().as_ref(), now)
    }

    #[test]
    fn a_missed_backup_is_made_once_and_a_failed_one_is_retried() {
        let new = plan(&VolumeBackupState::default(), at(1, 12, 0));
        assert_eq!((new.next_at, new.is_overdue), (at(2, 3, 0).0, false));
        assert!(!plan(&new, at(2, 3, 59)).is_overdue);

        // The node was off for days.
        let missed = plan(&new, at(9, 12, 0));
        assert_eq!((missed.next_at, missed.is_overdue), (at(2, 3, 0).0, true));

        let failed = plan(&VolumeBackupState { failed_at: at(9, 12, 1).0, ..missed }, at(9, 12, 2));
        assert_eq!((failed.next_at, failed.is_overdue), (at(9, 12, 6).0, true));

        let last = Some(VolumeBackup { time: at(9, 12, 6).0, ..VolumeBackup::default() });
        let made = plan(&VolumeBackupState { last, failed_at: 0, ..failed }, at(9, 12, 7));
        assert_eq!((made.next_at, made.is_overdue), (at(10, 3, 0).0, false));
    }

    #[test]
    fn a_clock_that_was_ahead_does_not_stop_the_backups() {
        let last = Some(VolumeBackup { time: at(500, 3, 0).0, ..VolumeBackup::default() });
        let ahead = VolumeBackupState { last, ..plan(&VolumeBackupState::default(), at(499, 0, 0)) };
        assert_eq!(plan(&ahead, at(1, 12, 0)).next_at, at(2, 3, 0).0);
    }
}
