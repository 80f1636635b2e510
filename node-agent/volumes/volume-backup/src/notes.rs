//! What meshctl keeps beside restic's files, in the repository's folder `meshctl`. No restore needs it.

use crate::repository::{OpenRepository, Repositories};
use crate::store::Store;
use crate::{BackupError, Result};
use rustic_core::{FileType, Id};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const NOTES: &str = "meshctl/notes.json";
/// It has a file for each pack that a restore has found damaged. Only the volume's own node may write the notes.
const DAMAGED: &str = "meshctl/damaged";
/// It has a file for each copy of the volume but the first, named after the copy's generation.
const GENERATIONS: &str = "meshctl/generations";

/// Times are in nanoseconds since 1970.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Notes {
    pub damaged_packs: BTreeSet<Id>,
    pub packs_read_at: BTreeMap<Id, u64>,
    /// By snapshot: since when all of its data has been read back.
    pub verified_at: BTreeMap<Id, u64>,
    /// The snapshots that were broken when the repository had this [`OpenRepository::fingerprint`].
    pub broken: BTreeSet<Id>,
    pub fingerprint: Id,
}

impl Notes {
    /// Without them, or if they are damaged, nothing counts as verified.
    pub fn read(store: &Store, repository: &str) -> Result<Self> {
        let name = format!("{repository}/{NOTES}");
        let mut notes = Self::default();
        if !store.list(&name)?.is_empty() {
            notes = serde_json::from_slice(&store.read(&name, None)?).unwrap_or_default();
        }
        notes.damaged_packs.extend(reported_damage(store, repository)?);
        Ok(notes)
    }
}

impl OpenRepository {
    pub fn save_notes(&self) -> Result<()> {
        let json = serde_json::to_vec(&*self.notes.lock()).expect("notes have only strings and numbers");
        self.backend.store.write(&format!("{}/{NOTES}", self.name), &[json.into()])
    }

    /// Tells all other nodes of the damage that a reader has found. Returns the error for the backup that it was reading.
    pub fn report_broken(&self, backup: &str) -> BackupError {
        for pack in self.notes.lock().damaged_packs.clone() {
            // The store may be read-only for this node. That the backup is broken matters more.
            let _ = self.backend.store.write(&self.report_name(&pack), &["\n".into()]);
        }
        BackupError::Broken(backup.to_owned())
    }

    /// Removes the reports about these packs, once the notes have the result of reading them again.
    pub fn remove_reports(&self, packs: &BTreeSet<Id>) -> Result<()> {
        for pack in reported_damage(&self.backend.store, &self.name)?.intersection(packs) {
            self.backend.store.remove(&self.report_name(pack))?;
        }
        Ok(())
    }

    fn report_name(&self, pack: &Id) -> String {
        format!("{}/{DAMAGED}/{}", self.name, pack.to_hex().as_str())
    }

    /// It changes if a snapshot or a usable pack comes or goes, or changes its size.
    pub fn fingerprint(&self, packs: &BTreeMap<Id, u32>) -> Result<Id> {
        let files = (packs, self.backend.files(FileType::Snapshot)?);
        Ok(Id::new(pki::sha256(&serde_json::to_vec(&files).expect("IDs are strings"))))
    }
}

impl Repositories {
    /// Keeps older copies of the volume from making backups, even if they never hear from a server.
    pub fn claim(&self, repository: &str, generation: u64) -> Result<()> {
        if self.store.list(&format!("{repository}/config"))?.is_empty() {
            return Ok(());
        }
        claim(&self.store, repository, generation)
    }
}

/// Fails if a newer copy has claimed the repository.
pub(crate) fn claim(store: &Store, repository: &str, generation: u64) -> Result<()> {
    let folder = format!("{repository}/{GENERATIONS}");
    let newest = store.list(&folder)?.iter().filter_map(|(name, _)| name.parse().ok()).max().unwrap_or(0);
    match generation.cmp(&newest) {
        std::cmp::Ordering::Less => Err(BackupError::StaleCopy),
        std::cmp::Ordering::Equal => Ok(()),
        std::cmp::Ordering::Greater => store.write(&format!("{folder}/{generation}"), &["\n".into()]),
    }
}

fn reported_damage(store: &Store, repository: &str) -> Result<BTreeSet<Id>> {
    Ok(store.list(&format!("{repository}/{DAMAGED}"))?.iter().filter_map(|(name, _)| name.parse().ok()).collect())
}
