//! Makes a repository's index say what the store really has. The library trusts the index, and stores nothing that it lists.

use crate::Result;
use crate::repository::OpenRepository;
use rustic_core::repofile::{BlobType, IndexFile};
use rustic_core::{FileType, Id, RepairIndexOptions, WriteBackend};
use std::collections::{BTreeMap, BTreeSet};

/// A pack ends with the length of its header.
const TRAILER_BYTES: u32 = 4;

/// A file's content may have the same hash as a directory's record, so the hash alone does not identify a blob.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Blob {
    Tree(Id),
    Data(Id),
}

impl OpenRepository {
    /// Returns the usable packs with their sizes.
    pub fn repair_index(&self) -> Result<BTreeMap<Id, u32>> {
        let mut indexed = self.indexed_packs()?;
        let mut packs = self.backend.files(FileType::Pack)?;
        for (id, size) in packs.clone() {
            let is_plausible = match indexed.binary_search_by_key(&id, |(id, _)| *id) {
                Ok(position) => indexed[position].1 == size,
                Err(_) => self.has_room_for_header(&id, size)?,
            };
            if !is_plausible {
                self.backend.hidden.lock().insert(id);
                packs.remove(&id);
            }
        }
        if !indexed.iter().map(|(id, _)| id).eq(packs.keys()) {
            self.rebuild_index()?;
            indexed = self.indexed_packs()?;
        }

        // What is still not in the index cannot be read.
        let usable: BTreeMap<Id, u32> = indexed.into_iter().collect();
        self.backend.hidden.lock().extend(packs.keys().filter(|id| !usable.contains_key(id)));
        Ok(usable)
    }

    /// Takes back packs that are marked for deletion, if they have some of these blobs. Returns whether there were any.
    pub fn unmark_packs_with(&self, mut missing: BTreeSet<Blob>) -> Result<bool> {
        let mut packs = BTreeSet::new();
        for (_, marked) in self.read_all(|index: IndexFile| index.packs_to_delete)? {
            for pack in marked.into_iter().flatten() {
                for blob in &pack.blobs {
                    let blob = if blob.tpe == BlobType::Tree { Blob::Tree(*blob.id) } else { Blob::Data(*blob.id) };
                    if missing.remove(&blob) {
                        packs.insert(*pack.id);
                    }
                }
            }
        }
        if packs.is_empty() {
            return Ok(false);
        }
        // The library cannot remove a mark. It forgets a pack that has gone, and the next repair finds that anew.
        self.backend.hidden.lock().extend(&packs);
        let forgotten = self.rebuild_index();
        self.backend.hidden.lock().retain(|id| !packs.contains(id));
        forgotten.map(|()| true)
    }

    /// Sorted, and with repetitions. Damaged index files are removed: the packs' headers say the same.
    fn indexed_packs(&self) -> Result<Vec<(Id, u32)>> {
        let sizes = |index: IndexFile| {
            index
                .packs
                .iter()
                .chain(&index.packs_to_delete)
                .map(|pack| (*pack.id, pack.pack_size()))
                .collect::<Vec<_>>()
        };
        let mut all = Vec::new();
        for (id, packs) in self.read_all(sizes)? {
            match packs {
                Some(packs) => all.extend(packs),
                None => self.check(self.backend.remove(FileType::Index, &id, false))?,
            }
        }
        all.sort_unstable();
        Ok(all)
    }

    fn rebuild_index(&self) -> Result<()> {
        self.check(self.repository.repair_index(&RepairIndexOptions::default(), false))
    }

    /// The library's arithmetic overflows for a pack that has not.
    fn has_room_for_header(&self, pack: &Id, size: u32) -> Result<bool> {
        let Some(offset) = size.checked_sub(TRAILER_BYTES) else { return Ok(false) };
        let trailer = self.backend.read_range(FileType::Pack, pack, offset.into(), TRAILER_BYTES.into())?;
        Ok(trailer.first_chunk().is_some_and(|length| (1..=offset).contains(&u32::from_le_bytes(*length))))
    }
}
