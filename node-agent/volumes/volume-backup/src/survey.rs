//! Finds out whether the store has everything that snapshots refer to. It reads their directories, but no file's content.
//!
//! A backup counts, is listed as good, and outlasts pruning by this one check.

use crate::Result;
use crate::index::Blob;
use crate::repository::OpenRepository;
use rustic_core::repofile::SnapshotFile;
use rustic_core::{Id, IndexedFullStatus, Repository, TreeId};
use std::collections::{BTreeMap, BTreeSet, HashMap};

pub(crate) type Indexed = Repository<IndexedFullStatus>;

#[derive(Default)]
pub(crate) struct Survey {
    /// The usable packs with their sizes, and those that the snapshots need.
    pub packs: BTreeMap<Id, u32>,
    pub used_packs: BTreeSet<Id>,
    /// See [`Self::read_since`].
    trees: HashMap<TreeId, Option<u64>>,
    missing: BTreeSet<Blob>,
    has_new_damage: bool,
}

impl OpenRepository {
    /// Repairs the index as far as that helps.
    pub fn survey(&self, snapshots: &[SnapshotFile]) -> Result<Survey> {
        self.backend.transaction(|| {
            // Each further round follows the hiding of a pack, or the removal of a mark.
            loop {
                let mut survey = Survey { packs: self.repair_index()?, ..Survey::default() };
                let indexed = self.indexed()?;
                for snapshot in snapshots {
                    survey.visit(self, &indexed, snapshot.tree)?;
                }
                let missing = std::mem::take(&mut survey.missing);
                if !survey.has_new_damage && (missing.is_empty() || !self.unmark_packs_with(missing)?) {
                    return Ok(survey);
                }
            }
        })
    }

    pub fn indexed(&self) -> Result<Indexed> {
        self.check(self.another_handle().and_then(Repository::to_indexed))
    }

    /// Keeps the survey of all snapshots, so that listing them needs none.
    pub fn take_note(&self, survey: &Survey, snapshots: &[SnapshotFile]) -> Result<()> {
        let mut notes = self.notes.lock();
        notes.fingerprint = self.fingerprint(&survey.packs)?;
        notes.packs_read_at.retain(|id, _| survey.packs.contains_key(id));
        notes.broken.clear();
        let before = std::mem::take(&mut notes.verified_at);
        for snapshot in snapshots {
            let id = *snapshot.id;
            if let Some(since) = survey.read_since(snapshot) {
                notes.verified_at.insert(id, since.max(before.get(&id).copied().unwrap_or_default()));
            } else {
                notes.broken.insert(id);
            }
        }
        Ok(())
    }
}

impl Survey {
    pub fn is_complete(&self, snapshot: &SnapshotFile) -> bool {
        self.read_since(snapshot).is_some()
    }

    /// Since when all of its packs have been read back, or 0. `None`, which is less, if something is missing.
    fn read_since(&self, snapshot: &SnapshotFile) -> Option<u64> {
        *self.trees.get(&snapshot.tree)?
    }

    fn visit(&mut self, open: &OpenRepository, indexed: &Indexed, id: TreeId) -> Result<Option<u64>> {
        if let Some(known) = self.trees.get(&id) {
            return Ok(*known);
        }
        self.trees.insert(id, None);
        let pack = indexed.get_index_entry(&id).ok().map(|entry| *entry.pack);
        let mut since = self.count(open, Blob::Tree(*id), pack);
        let Some(pack) = pack else { return Ok(None) };
        let Some(tree) = open.check(Ok(indexed.get_tree(&id).ok()))? else {
            self.has_new_damage = self.has_new_damage || !open.read_back(pack)?;
            return Ok(None);
        };
        for node in &tree.nodes {
            for part in node.content.iter().flatten() {
                let pack = indexed.get_index_entry(part).ok().map(|entry| *entry.pack);
                since = since.min(self.count(open, Blob::Data(**part), pack));
            }
            if let Some(subtree) = node.subtree {
                since = since.min(self.visit(open, indexed, subtree)?);
            }
        }
        self.trees.insert(id, since);
        Ok(since)
    }

    fn count(&mut self, open: &OpenRepository, blob: Blob, pack: Option<Id>) -> Option<u64> {
        let Some(pack) = pack else {
            self.missing.insert(blob);
            return None;
        };
        self.used_packs.insert(pack);
        Some(open.notes.lock().packs_read_at.get(&pack).copied().unwrap_or_default())
    }
}
