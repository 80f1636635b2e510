//! The store on disk. A write becomes durable in the [`journal`]. Only when the journal's ring wraps around does a
//! *checkpoint* move its oldest segment into the database ([`super::tables`]).
//!
//! After a clean shutdown the database holds everything, as releases without a journal expect. If the disk has no space
//! for that, the writes stay in the journal, and the next start continues it.

use std::collections::VecDeque;
use std::fs;
use std::path::{Path, PathBuf};

use super::files::{self, KeepFree};
use super::floor::Floor;
use super::journal::{self, Journal, JournalError, Medium, SEGMENT_BYTES, SEGMENTS};
use super::tables::{self, Database, RedbError, Tables, key};
use super::{LogStore, StoredState, Write, ballast};
use crate::api::StoreError;
use crate::core::Position;

/// The database holds everything.
const FORMAT_COMPLETE: u32 = 1;
/// The database is continued by one segment of a journal that has two. Only earlier releases write this.
const FORMAT_TWO_SEGMENTS: u32 = 2;
/// The database is continued by the journal. Releases that do not know the journal must not read it.
const FORMAT_JOURNALED: u32 = 3;
/// Upper bound for what an election adds to the journal, and for a new floor file.
const ELECTION_BYTES: usize = 16 << 10;

/// [`files::has_space`], or a test's replacement for it.
pub(super) type SpaceCheck = fn(&Path, usize, KeepFree) -> bool;

pub struct DiskStore {
    id: u64,
    database: Database,
    journal: Journal,
    /// The writes that are in the journal but not in the database, by segment. The last segment is being filled.
    journaled: VecDeque<Vec<Write>>,
    /// The writes that the next sync makes durable.
    buffered: Vec<Write>,
    floor: Floor,
    has_space: SpaceCheck,
    /// Set while the files are being changed, and so left set by an error. Their contents are then unknown, and
    /// dropping the store must not write to them.
    is_suspect: bool,
}

impl DiskStore {
    /// Opens or creates the store of server `id` in `directory`. Reads every page to verify the database.
    pub fn open(directory: &Path, id: u64) -> Result<DiskStore, StoreError> {
        let open_database = |path: &Path| {
            ballast::adjust(directory);
            tables::builder().create(path).map_err(tables::open_error(path))
        };
        DiskStore::open_on(directory, id, open_database, journal::open_file, SEGMENT_BYTES, files::has_space)
    }

    /// Like [`DiskStore::open`], but lets tests put simulated disks under the database and the journal.
    pub(super) fn open_on(
        directory: &Path,
        id: u64,
        open_database: impl FnOnce(&Path) -> Result<redb::Database, StoreError>,
        open_journal: impl FnOnce(&Path) -> Result<Medium, StoreError>,
        segment_bytes: usize,
        has_space: SpaceCheck,
    ) -> Result<DiskStore, StoreError> {
        files::make_private(directory)?;
        let path = directory.join("raft.redb");

        // A floor proves that there was a database. If that is lost, redb would silently create a new one.
        let floor = Floor::read(&floor_path(&path), id)?;
        let has_database = fs::metadata(&path).is_ok_and(|metadata| metadata.len() > 0);
        if floor.is_some() && !has_database {
            return Err(StoreError::Damaged { path, what: "it is missing or empty".to_owned() });
        }

        let redb = open_database(&path)?;
        files::sync_parent(&path)?;
        let journal = Journal::new(open_journal(&journal_path(&path))?, id, segment_bytes);
        let mut store = DiskStore {
            id,
            database: Database { redb, path },
            journal,
            journaled: VecDeque::new(),
            buffered: Vec::new(),
            floor: floor.unwrap_or_default(),
            has_space,
            is_suspect: true,
        };

        // Make sure that the database is this server's, or claim it if both it and the floor are new.
        match (store.format()?, store.database.meta(key::ID)?) {
            (None, None) if floor.is_none() => store.write_identity()?,
            (Some(format), Some(stored_id)) => store.check_identity(format, &stored_id)?,
            _ => return Err(store.database.damaged("the format or id record is missing")),
        }
        store.recover_journal()?;
        if floor.is_none() {
            store.create_floor()?;
        }
        store.is_suspect = false;
        Ok(store)
    }

    fn format(&self) -> Result<Option<u32>, StoreError> {
        let Some(record) = self.database.meta(key::FORMAT)? else { return Ok(None) };
        let bytes = record.try_into().map_err(|_| self.database.damaged("the format record is truncated"))?;
        Ok(Some(u32::from_le_bytes(bytes)))
    }

    fn write_identity(&self) -> Result<(), StoreError> {
        self.database.transaction(|tables| {
            tables.put_meta(key::FORMAT, &FORMAT_COMPLETE.to_le_bytes())?;
            tables.put_meta(key::ID, &self.id.to_le_bytes())
        })
    }

    fn check_identity(&self, format: u32, stored_id: &[u8]) -> Result<(), StoreError> {
        let path = &self.database.path;
        if !(FORMAT_COMPLETE..=FORMAT_JOURNALED).contains(&format) {
            return Err(StoreError::Format { path: path.clone(), found: format, known: FORMAT_JOURNALED });
        }
        let bytes = stored_id.try_into().map_err(|_| self.database.damaged("the id record is truncated"))?;
        let found = u64::from_le_bytes(bytes);
        if found != self.id {
            return Err(StoreError::WrongServer { path: path.clone(), expected: self.id, found });
        }
        Ok(())
    }

    /// Writes the first floor. That happens before the first vote, so a database with a vote has lost its floor.
    fn create_floor(&self) -> Result<(), StoreError> {
        let path = floor_path(&self.database.path);
        if self.database.meta(key::HARD_STATE)?.is_some() {
            return Err(StoreError::Damaged { path, what: "it is missing".to_owned() });
        }
        Floor::default().write(&path, self.id)
    }

    /// Moves what the last process left in the journal into the database, or continues the journal if the disk has no
    /// space for that.
    fn recover_journal(&mut self) -> Result<(), StoreError> {
        let record = self.database.meta(key::JOURNAL)?;
        let generation = record.and_then(|value| value.try_into().ok()).map_or(0, u64::from_le_bytes);
        match self.format()? {
            Some(FORMAT_JOURNALED) => {
                self.read_journal(generation, SEGMENTS, &self.full_segment_lengths()?)?;
                if !self.has_space_to_checkpoint_all() {
                    return self.journal.reopen().map_err(|error| self.journal_error(error));
                }
            }
            Some(FORMAT_TWO_SEGMENTS) => self.read_journal(generation, 2, &[])?,
            _ => {}
        }
        // The checkpoint empties the next generation's segment before the database has the current one's writes. That
        // is safe even if the ring grows from two segments, because in both rings even generations lie in even segments
        // and odd ones in odd segments.
        self.journal.resume(generation, SEGMENTS);
        self.checkpoint_all(&[])
    }

    /// How many writes each segment before the current one holds, oldest first.
    fn full_segment_lengths(&self) -> Result<Vec<u64>, StoreError> {
        let Some(record) = self.database.meta(key::FULL_SEGMENTS)? else {
            return Err(self.database.damaged("the list of journal segments is missing"));
        };
        let (lengths, _) = record.as_chunks();
        Ok(lengths.iter().copied().map(u64::from_le_bytes).collect())
    }

    /// Reads the generation `current` and the full segments before it, from a ring of `ring_size` segments.
    fn read_journal(&mut self, current: u64, ring_size: u64, full_lengths: &[u64]) -> Result<(), StoreError> {
        self.journal.resume(current, ring_size);
        let oldest = current.saturating_sub(full_lengths.len() as u64);
        for generation in oldest..=current {
            let writes = self.journal.read(generation).map_err(|error| self.journal_error(error))?;
            self.journaled.push_back(writes);
        }
        // A power failure can have interrupted only the last record of the current segment. A full segment that is
        // shorter than recorded has lost synced writes.
        let are_complete =
            self.journaled.iter().zip(full_lengths).all(|(writes, length)| writes.len() as u64 == *length);
        if !are_complete {
            return Err(self.journal_error(JournalError::Damaged("records are missing")));
        }
        Ok(())
    }

    /// Makes writes durable: in the journal, or directly in the database if they are too large for a segment.
    fn persist(&mut self, writes: Vec<Write>) -> Result<(), StoreError> {
        let record = journal::encode(&writes);
        if !self.journal.fits_empty_segment(&record) {
            return self.checkpoint_all(&writes);
        }
        if !self.journal.fits_current_segment(&record) {
            // Two segments must be free of needed writes afterwards: the new one, and the one that the next checkpoint
            // empties before it commits.
            let excess_segments = (self.journaled.len() + 2).saturating_sub(SEGMENTS as usize);
            self.checkpoint(excess_segments, &[])?;
        }
        self.journal.append(&record).map_err(|error| self.journal_error(error.into()))?;
        self.journaled.back_mut().expect("a segment is being filled").extend(writes);
        Ok(())
    }

    fn has_space_to_checkpoint_all(&self) -> bool {
        let journaled_bytes: usize = self.journaled.iter().flatten().map(Write::bytes).sum();
        // The database's pages may be half empty.
        (self.has_space)(&self.database.path, 2 * journaled_bytes, KeepFree::Reserve)
    }

    /// Moves the whole journal and then `further_writes` into the database, and begins a new segment.
    fn checkpoint_all(&mut self, further_writes: &[Write]) -> Result<(), StoreError> {
        self.checkpoint(self.journaled.len(), further_writes)
    }

    /// Moves the oldest `segment_count` segments and then `further_writes` into the database, and begins a new segment.
    fn checkpoint(&mut self, segment_count: usize, further_writes: &[Write]) -> Result<(), StoreError> {
        // Empty the new segment first. The database must never refer to a segment with stale contents.
        let next_generation = self.journal.prepare_next_segment().map_err(|error| self.journal_error(error.into()))?;

        // One transaction stores the writes and records which segments continue them.
        let remaining = self.journaled.range(segment_count..);
        let full_lengths: Vec<u8> = remaining.flat_map(|writes| (writes.len() as u64).to_le_bytes()).collect();
        self.database.transaction(|tables| {
            self.copy_segments(segment_count, tables)?;
            tables.apply(further_writes, 0)?;
            tables.put_meta(key::FORMAT, &FORMAT_JOURNALED.to_le_bytes())?;
            tables.put_meta(key::FULL_SEGMENTS, &full_lengths)?;
            tables.put_meta(key::JOURNAL, &next_generation.to_le_bytes())
        })?;

        self.journaled.drain(..segment_count);
        self.journaled.push_back(Vec::new());
        self.journal.switch_to(next_generation);
        Ok(())
    }

    /// Copies the oldest `segment_count` segments to the tables, without the entries that a snapshot anywhere in the
    /// journal has removed. So most entries never reach the database.
    fn copy_segments(&self, segment_count: usize, tables: &mut Tables<'_>) -> Result<(), RedbError> {
        let newest_snapshot = self.journaled.iter().flatten().rev().find_map(|write| write.snapshot.as_ref());
        let removed_up_to = newest_snapshot.map_or(0, |snapshot_write| snapshot_write.base.index);
        for writes in self.journaled.range(..segment_count) {
            tables.apply(writes, removed_up_to)?;
        }
        Ok(())
    }

    /// Moves everything into the database, where releases without a journal find it.
    fn close(&self) -> Result<(), StoreError> {
        self.database.transaction(|tables| {
            self.copy_segments(self.journaled.len(), tables)?;
            tables.put_meta(key::FORMAT, &FORMAT_COMPLETE.to_le_bytes())
        })
    }

    fn journal_error(&self, error: JournalError) -> StoreError {
        let path = journal_path(&self.database.path);
        match error {
            JournalError::Damaged(what) => StoreError::Damaged { path, what: what.to_owned() },
            JournalError::Io(source) => StoreError::Io { operation: "access", path, source },
        }
    }
}

impl LogStore for DiskStore {
    fn has_space(&self, bytes: usize) -> bool {
        (self.has_space)(&self.database.path, bytes, KeepFree::Reserve)
    }

    fn has_space_for_election(&self) -> bool {
        // The current segment's space is allocated already. Beginning another one takes that segment, and a checkpoint
        // of up to twice its size.
        let checkpoint_bytes = if self.journal.bytes_left() >= ELECTION_BYTES { 0 } else { 3 * SEGMENT_BYTES };
        (self.has_space)(&self.database.path, ELECTION_BYTES + checkpoint_bytes, KeepFree::Nothing)
    }

    fn load(&mut self) -> Result<StoredState, StoreError> {
        let has_journaled_writes = self.journaled.iter().any(|writes| !writes.is_empty());
        if has_journaled_writes && self.has_space_to_checkpoint_all() {
            self.checkpoint_all(&[])?;
        }

        // On a full disk, the newest writes are still only in the journal.
        let mut stored = self.database.load()?;
        for write in self.journaled.iter().flatten() {
            replay(&mut stored, write);
        }

        if !self.floor.is_reached_by(&stored) {
            return Err(self.database.damaged("it is older than a vote or snapshot that this server has acknowledged"));
        }
        match stored.inconsistency() {
            Some(what) => Err(self.database.damaged(what)),
            None => Ok(stored),
        }
    }

    fn write(&mut self, write: Write) -> Result<(), StoreError> {
        self.buffered.push(write);
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        let writes = std::mem::take(&mut self.buffered);
        if writes.is_empty() {
            return Ok(());
        }
        let floor = writes.iter().fold(self.floor, Floor::raised_by);
        let newest_snapshot = writes.iter().rev().find_map(|write| write.snapshot.as_ref());
        let snapshot_position = newest_snapshot.map(|write| Position::from(write.snapshot.get_metadata()));

        self.is_suspect = true;
        self.persist(writes)?;
        // Ordinary writes change neither the term nor the snapshot, so they need no second fsync.
        if floor != self.floor {
            floor.write(&floor_path(&self.database.path), self.id)?;
            self.floor = floor;
        }
        self.is_suspect = false;

        // Older snapshot files are needed until the log durably refers to a newer one.
        if let Some(at) = snapshot_position {
            files::remove_older_snapshots(self.database.path.parent().unwrap_or(Path::new(".")), at);
        }
        Ok(())
    }
}

impl Drop for DiskStore {
    fn drop(&mut self) {
        if !self.is_suspect
            && self.has_space_to_checkpoint_all()
            && let Err(error) = self.close()
        {
            tracing::warn!(%error, "failed to close the Raft log cleanly; the next start replays its journal");
        }
    }
}

/// Applies a write from the journal to what the database holds. The database may lack entries that a later write's
/// snapshot removes, so entries are found by their index and not by their offset.
fn replay(stored: &mut StoredState, write: &Write) {
    if let Some(snapshot_write) = &write.snapshot {
        let removed = stored.entries.partition_point(|entry| entry.index <= snapshot_write.removes_up_to());
        stored.entries.drain(..removed);
        stored.base = snapshot_write.base;
        stored.snapshot = Some(snapshot_write.snapshot.clone());
    }
    if let Some(first) = write.entries.first() {
        let kept = stored.entries.partition_point(|entry| entry.index < first.index);
        stored.entries.truncate(kept);
        stored.entries.extend_from_slice(&write.entries);
    }
    if let Some(hard_state) = write.hard_state {
        stored.hard_state = hard_state;
    }
}

fn journal_path(database: &Path) -> PathBuf {
    database.with_extension("journal")
}

fn floor_path(database: &Path) -> PathBuf {
    database.with_extension("floor")
}
