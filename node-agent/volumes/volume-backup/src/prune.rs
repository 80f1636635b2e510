//! Removes the backups that are no longer wanted, and then the data that no backup needs.

use crate::repository::{OpenRepository, Repositories};
use crate::survey::Survey;
use crate::{BackupError, Result};
use rustic_core::jiff::Timestamp;
use rustic_core::jiff::tz::TimeZone;
use rustic_core::repofile::{SnapshotFile, SnapshotId};
use rustic_core::{FileType, KeepOptions, LimitOption, PruneOptions, RusticResult, WriteBackend};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// How many backups to keep, with the meaning that `restic forget` gives these numbers. If all are 0, none is removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    pub last: u32,
    pub hourly: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
    /// The newest backup without this tag is kept in any case, and so is the newest that has data.
    pub inferior_tag: String,
}

impl Repositories {
    /// The volume's next backup removes the data.
    pub fn delete(&self, name: &str, id: &str) -> Result<()> {
        let id: SnapshotId = id.parse().map_err(|_| BackupError::Repository("invalid backup ID".to_owned()))?;
        self.store.remove(&format!("{name}/snapshots/{}", id.to_hex().as_str()))
    }

    /// For the repository of a volume that is gone: removes all data once the last backup has been deleted.
    pub fn clear_if_unused(&self, name: &str) -> Result<()> {
        let (backend, _) = self.unopened(name)?;
        if backend.files(FileType::Snapshot)?.is_empty() {
            for kind in [FileType::Index, FileType::Pack] {
                for id in backend.files(kind)?.keys() {
                    backend.first_error.check(backend.remove(kind, id, false))?;
                }
            }
        }
        Ok(())
    }
}

impl OpenRepository {
    pub fn remove_old(&self, retention: &Retention) -> Result<()> {
        let mut snapshots = self.snapshots()?;
        let mut survey = self.survey(&snapshots)?;

        // A broken backup takes no good one's place. It stays as long as it would have, because its files may come back.
        let good = snapshots.iter().filter(|one| survey.is_complete(one)).cloned().collect();
        let mut unwanted = self.check(retention.unwanted(good))?;
        unwanted.extend(
            self.check(retention.unwanted(snapshots.clone()))?.into_iter().filter(|one| !survey.is_complete(one)),
        );
        let ids: Vec<_> = unwanted.iter().map(|snapshot| snapshot.id).collect();
        self.check(self.repository.delete_snapshots(&ids))?;
        snapshots.retain(|snapshot| !ids.contains(&snapshot.id));

        let has_lost_backup = self.notes.lock().verified_at.keys().any(|id| snapshots.iter().all(|one| *one.id != *id));
        let has_garbage = !ids.is_empty() || has_lost_backup || survey.used_packs.len() < survey.packs.len();
        if has_garbage && snapshots.iter().any(|one| survey.is_complete(one)) {
            survey = self.backend.transaction(|| self.prune(&snapshots, &survey))?;
        }
        self.take_note(&survey, &snapshots)?;
        self.save_notes()
    }

    /// Unused packs are only marked, and deleted a day later, in case a restore is reading them.
    fn prune(&self, snapshots: &[SnapshotFile], before: &Survey) -> Result<Survey> {
        let good: BTreeSet<SnapshotId> =
            snapshots.iter().filter(|one| before.is_complete(one)).map(|one| one.id).collect();
        let listed = self.backend.files(FileType::Snapshot)?.into_keys().map(SnapshotId::from);
        let mut options = PruneOptions::default();
        options.ignore_snaps = listed.filter(|id| !good.contains(id)).collect();
        if good.len() < snapshots.len() {
            options.max_repack = LimitOption::Percentage(0);
        }
        let plan = self.check(self.repository.prune_plan(&options))?;
        for pack in plan.repack_packs() {
            if !self.read_back(*pack)? {
                return self.survey(snapshots);
            }
        }
        self.check(self.repository.prune(&options, plan))?;

        // The library keeps one blob for each hash, even if a directory and a file share it. The survey takes the other back,
        // and also what is left of broken backups.
        let after = self.survey(snapshots)?;
        match snapshots.iter().find(|one| good.contains(&one.id) && !after.is_complete(one)) {
            Some(harmed) => Err(BackupError::Repository(format!("pruning would have broken backup {}", harmed.id))),
            None => Ok(after),
        }
    }
}

impl Retention {
    fn unwanted(&self, snapshots: Vec<SnapshotFile>) -> RusticResult<Vec<SnapshotFile>> {
        if [self.last, self.hourly, self.daily, self.weekly, self.monthly] == [0; 5] {
            return Ok(Vec::new());
        }
        let count = |count: u32| Some(i32::try_from(count).unwrap_or(i32::MAX));
        let mut keep = KeepOptions::default();
        keep.keep_last = count(self.last);
        keep.keep_hourly = count(self.hourly);
        keep.keep_daily = count(self.daily);
        keep.keep_weekly = count(self.weekly);
        keep.keep_monthly = count(self.monthly);

        // A volume that has been emptied by mistake must not expire the backup that can undo that.
        let rank = |snapshot: &&SnapshotFile| (!snapshot.tags.contains(&self.inferior_tag), snapshot.time.timestamp());
        let best = snapshots.iter().max_by_key(rank);
        let best_with_data = snapshots.iter().filter(|snapshot| has_data(snapshot)).max_by_key(rank);
        let spared: Vec<SnapshotId> = best.into_iter().chain(best_with_data).map(|snapshot| snapshot.id).collect();

        let verdicts = keep.apply(snapshots, &Timestamp::now().to_zoned(TimeZone::UTC))?;
        let unwanted = verdicts.into_iter().filter(|verdict| !verdict.keep).map(|verdict| verdict.snapshot);
        Ok(unwanted.filter(|snapshot| !spared.contains(&snapshot.id)).collect())
    }
}

fn has_data(snapshot: &SnapshotFile) -> bool {
    snapshot.summary.as_ref().is_some_and(|summary| summary.total_bytes_processed > 0)
}
