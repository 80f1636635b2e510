//! Reads data back from the store. A damaged pack is left where it is, but no backup relies on it any more.

use crate::Result;
use crate::repository::{OpenRepository, Repositories, Snapshot};
use rustic_core::jiff::Timestamp;
use rustic_core::{FileType, Id};
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Selection {
    /// All data of the backup with this ID.
    Backup(String),
    /// This share of all backups' data, beginning with what has not been read for the longest time.
    Percent(u32),
}

impl Repositories {
    /// Returns all backups of the repository. Nothing else may write to it meanwhile.
    pub fn verify(&self, name: &str, selection: &Selection, progress: &AtomicU64) -> Result<Vec<Snapshot>> {
        let open = self.open_existing(name)?;
        // Somebody may have brought an intact version back.
        let damaged = std::mem::take(&mut open.notes.lock().damaged_packs);
        open.backend.hidden.lock().clear();
        for pack in open.backend.files(FileType::Pack)?.into_keys().filter(|pack| damaged.contains(pack)) {
            open.read_back(pack)?;
        }
        open.verify(selection, progress)?;
        open.remove_reports(&damaged)?;
        open.list()
    }

    /// Fails if a restore would. It only reports damage, so the repository may be another volume's.
    pub fn try_reading(&self, name: &str, id: &str) -> Result<()> {
        let open = self.open_existing(name)?;
        open.backend.stage();
        let snapshot = [open.snapshot(id)?];
        for pack in open.survey(&snapshot)?.used_packs {
            open.read_back(pack)?;
        }
        if open.survey(&snapshot)?.is_complete(&snapshot[0]) { Ok(()) } else { Err(open.report_broken(id)) }
    }
}

impl OpenRepository {
    pub fn verify(&self, selection: &Selection, progress: &AtomicU64) -> Result<()> {
        let all = self.snapshots()?;
        let (selected, percent) = match selection {
            Selection::Backup(id) => (vec![self.snapshot(id)?], 100),
            Selection::Percent(percent) => (all.clone(), u64::from(*percent)),
        };
        let began = now();
        progress.store(0, Ordering::Relaxed);

        // Another pack may have the blobs of a damaged one, and is then read too.
        let mut has_new_damage = true;
        while std::mem::take(&mut has_new_damage) {
            let survey = self.survey(&selected)?;
            let read_at = self.notes.lock().packs_read_at.clone();
            let mut packs: Vec<_> = survey.packs.iter().collect();
            // A share includes the other packs, because a later backup may rely on them.
            if matches!(selection, Selection::Backup(_)) {
                packs.retain(|(id, _)| survey.used_packs.contains(id));
            }
            packs.sort_by_key(|(id, _)| read_at.get(id));
            let mut budget = (packs.iter().map(|(_, size)| u64::from(**size)).sum::<u64>() * percent).div_ceil(100);
            for (id, size) in packs {
                if budget > 0 && !read_at.get(id).is_some_and(|time| (began..=now()).contains(time)) {
                    has_new_damage |= !self.read_back(*id)?;
                    budget = budget.saturating_sub(u64::from(*size));
                    progress.fetch_add(u64::from(*size), Ordering::Relaxed);
                }
            }
        }
        self.take_note(&self.survey(&all)?, &all)?;
        self.save_notes()
    }

    /// Returns whether the pack is intact.
    pub fn read_back(&self, pack: Id) -> Result<bool> {
        let is_intact = self.backend.is_intact(&pack)?;
        if is_intact {
            self.notes.lock().packs_read_at.insert(pack, now());
        } else {
            self.notes.lock().damaged_packs.insert(pack);
            self.backend.hidden.lock().insert(pack);
        }
        Ok(is_intact)
    }
}

fn now() -> u64 {
    u64::try_from(Timestamp::now().as_nanosecond()).unwrap_or_default()
}
