//! The log on disk: `raft.redb` holds the log, `raft.journal` the writes since the database was
//! last updated, and `raft.floor` a lower bound that detects a database which has gone back in
//! time. The states behind snapshots are in separate files ([`super::states`]).
//!
//! The database has two tables: `meta` (format, id, vote, base, current snapshot, current journal) and `log` (index ->
//! entry). Every record carries a checksum. After a clean shutdown the database holds everything, as earlier releases
//! expect. If the disk has no space for that, the writes stay in the journal, and the next start continues it.
//!
//! `raft.floor` holds this server's id, and a term and an index that the database must have reached.
//! A server whose database is empty, truncated or restored from a backup could vote twice, so such a
//! database is rejected. The floor is written after the database, so a crash never leaves it ahead.

use std::collections::VecDeque;
use std::fs;
use std::path::{Path, PathBuf};

use protobuf_raft::Message;
use raft::eraftpb::{Entry, HardState, Snapshot};
use redb::{Builder, Database, DatabaseError, ReadableDatabase, ReadableTable, StorageError, TableDefinition};

use super::journal::{self, Journal, Medium, ReadError, SEGMENT_BYTES, SEGMENTS};
use super::{Base, Loaded, LogStore, SnapshotWrite, Write, ballast, crc, files};
use crate::api::StoreError;

const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
const FORMAT: u32 = 1;
/// Format of a database that continues in one segment of a journal that has two, as earlier releases wrote it.
const FORMAT_HALVES: u32 = 2;
/// Format of a database that continues in the journal. Releases that do not know the journal must not read it.
const FORMAT_JOURNALED: u32 = 3;
const CACHE_BYTES: usize = 16 << 20;
/// Upper bound for what an election adds to the journal, and for a new floor file.
const ELECTION_BYTES: usize = 16 << 10;

/// Whether so many bytes fit on the disk of this path and leave so many reserves free; see [`files::has_space`].
pub(super) type SpaceCheck = fn(&Path, usize, u64) -> bool;

pub struct DiskStore {
    id: u64,
    path: PathBuf,
    database: Database,
    journal: Journal,
    /// Writes that are in the journal but not yet in the database, by segment. The last one is being filled.
    journaled: VecDeque<Vec<Write>>,
    buffered: Vec<Write>,
    floor: Floor,
    space_check: SpaceCheck,
    /// Set after an error. The contents of the disk are then unknown, so nothing more is written.
    failed: bool,
}

/// The term and index that the database must have reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Floor {
    term: u64,
    index: u64,
}

impl Floor {
    fn after(self, write: &Write) -> Floor {
        Floor {
            term: self.term.max(write.hard_state.as_ref().map_or(0, |hard_state| hard_state.term)),
            index: self
                .index
                .max(write.snapshot.as_ref().map_or(0, |installed| installed.snapshot.get_metadata().index)),
        }
    }
}

type Boxed = Box<dyn std::error::Error + Send + Sync>;

impl DiskStore {
    /// Opens or creates the store of server `id` in `directory`. Reads every page to verify the database.
    pub fn open(directory: &Path, id: u64) -> Result<DiskStore, StoreError> {
        let database = |path: &Path| {
            ballast::adjust(directory);
            builder().create(path).map_err(open_error(path))
        };
        DiskStore::open_on(directory, id, database, journal::on_file, SEGMENT_BYTES, files::has_space)
    }

    pub(super) fn open_on(
        directory: &Path,
        id: u64,
        open_database: impl FnOnce(&Path) -> Result<Database, StoreError>,
        open_journal: impl FnOnce(&Path) -> Result<Medium, StoreError>,
        segment_bytes: usize,
        space_check: SpaceCheck,
    ) -> Result<DiskStore, StoreError> {
        files::make_private(directory)?;
        let path = directory.join("raft.redb");
        let floor = read_floor(&floor_path(&path), id)?;
        refuse_lost_database(&path, floor)?;
        let database = open_database(&path)?;
        files::sync_parent(&path)?;
        let journal = Journal::new(open_journal(&journal_path(&path))?, id, segment_bytes);
        let (journaled, buffered) = (VecDeque::new(), Vec::new());
        let floor_known = floor.is_some();
        let floor = floor.unwrap_or_default();
        let mut store =
            DiskStore { id, path, database, journal, journaled, buffered, floor, space_check, failed: true };
        store.check_or_write_identity(floor_known)?;
        store.resume()?;
        if !floor_known {
            store.refuse_lost_floor()?;
            store.write_floor(Floor::default())?;
        }
        store.failed = false;
        Ok(store)
    }

    /// Fails if the server has voted: the floor was there before.
    fn refuse_lost_floor(&self) -> Result<(), StoreError> {
        match self.meta("hard state")? {
            Some(_) => Err(StoreError::Damaged { path: floor_path(&self.path), what: "it is missing".to_owned() }),
            None => Ok(()),
        }
    }

    /// Moves what the last process left in the journal into the database, or continues the journal if there is no
    /// space.
    fn resume(&mut self) -> Result<(), StoreError> {
        let generation = self.meta("journal")?.and_then(|value| value.try_into().ok()).map_or(0, u64::from_le_bytes);
        match self.format()? {
            Some(FORMAT_JOURNALED) => {
                self.read_journal(generation, SEGMENTS, &self.full_segments()?)?;
                if !self.can_checkpoint_all() {
                    return self.journal.reopen().map_err(|error| self.journal_error(error));
                }
            }
            Some(FORMAT_HALVES) => self.read_journal(generation, 2, &[])?,
            _ => {}
        }
        // In either ring, consecutive generations lie alternately in odd and even segments. So the next one spares this
        // one.
        self.journal.resume(generation, SEGMENTS);
        self.checkpoint_all(&[])
    }

    /// How many writes each segment before the current one holds, oldest first.
    fn full_segments(&self) -> Result<Vec<u64>, StoreError> {
        let counts =
            self.meta("full segments")?.ok_or_else(|| self.damaged("the list of journal segments is missing"))?;
        Ok(counts.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect())
    }

    fn read_journal(&mut self, current: u64, segments: u64, full: &[u64]) -> Result<(), StoreError> {
        self.journal.resume(current, segments);
        let generations = current.saturating_sub(full.len() as u64)..=current;
        let read: Result<_, _> = generations.map(|generation| self.journal.read(generation)).collect();
        self.journaled = read.map_err(|error| self.journal_error(error))?;
        // Only the last record of all can have been interrupted.
        if self.journaled.iter().zip(full).all(|(writes, count)| writes.len() as u64 == *count) {
            Ok(())
        } else {
            Err(self.journal_error(ReadError::Damaged("records are missing")))
        }
    }

    /// Makes writes durable: in the journal, or in the database if they are too large for that.
    fn persist(&mut self, writes: Vec<Write>) -> Result<(), StoreError> {
        let record = journal::encode(&writes);
        if !self.journal.fits_empty_segment(&record) {
            return self.checkpoint_all(&writes);
        }
        while !self.journal.append(&record).map_err(|error| self.journal_error(error.into()))? {
            // The segment after the next has to be free, too, when it is emptied.
            self.checkpoint((self.journaled.len() + 2).saturating_sub(SEGMENTS as usize), &[])?;
        }
        self.journaled.back_mut().expect("a segment is being filled").extend(writes);
        Ok(())
    }

    /// Whether the disk has space for the whole journal in the database, whose pages may be half empty.
    fn can_checkpoint_all(&self) -> bool {
        (self.space_check)(&self.path, 2 * self.journaled.iter().flatten().map(Write::bytes).sum::<usize>(), 1)
    }

    fn checkpoint_all(&mut self, more: &[Write]) -> Result<(), StoreError> {
        self.checkpoint(self.journaled.len(), more)
    }

    /// Writes the `oldest` segments and then `more` to the database, and begins a new segment.
    fn checkpoint(&mut self, oldest: usize, more: &[Write]) -> Result<(), StoreError> {
        let next = self.journal.prepare().map_err(|error| self.journal_error(error.into()))?;
        let full = self.journaled.range(oldest..).flat_map(|writes| (writes.len() as u64).to_le_bytes());
        self.transaction(|tables| {
            self.write_segments(oldest, tables)?;
            tables.apply(more, 0)?;
            tables.put_meta("format", &FORMAT_JOURNALED.to_le_bytes())?;
            tables.put_meta("full segments", &full.collect::<Vec<u8>>())?;
            tables.put_meta("journal", &next.to_le_bytes())
        })?;
        self.journaled.drain(..oldest);
        self.journaled.push_back(Vec::new());
        self.journal.switch_to(next);
        Ok(())
    }

    /// Writes the `oldest` segments to the tables, without entries that a snapshot in the journal has replaced.
    fn write_segments(&self, oldest: usize, tables: &mut Tables<'_>) -> Result<(), Boxed> {
        let newest = self.journaled.iter().flatten().rev().find_map(|write| write.snapshot.as_ref());
        let last_gone = newest.map_or(0, |installed| installed.base.index);
        self.journaled.range(..oldest).try_for_each(|writes| tables.apply(writes, last_gone))
    }

    /// Moves everything into the database, where earlier releases find it.
    fn close(&self) -> Result<(), StoreError> {
        self.transaction(|tables| {
            self.write_segments(self.journaled.len(), tables)?;
            tables.put_meta("format", &FORMAT.to_le_bytes())
        })
    }

    fn format(&self) -> Result<Option<u32>, StoreError> {
        let Some(format) = self.meta("format")? else { return Ok(None) };
        let format = format.as_slice().try_into().map_err(|_| self.damaged("the format record is truncated"))?;
        Ok(Some(u32::from_le_bytes(format)))
    }

    fn journal_error(&self, error: ReadError) -> StoreError {
        let path = journal_path(&self.path);
        match error {
            ReadError::Damaged(what) => StoreError::Damaged { path, what: what.to_owned() },
            ReadError::Io(source) => StoreError::Io { operation: "access", path, source },
        }
    }

    /// Records format and id in a new database, or checks them in an existing one.
    fn check_or_write_identity(&self, has_floor: bool) -> Result<(), StoreError> {
        let format = self.format()?;
        let id = self.meta("id")?;
        match (format, id) {
            (None, None) if !has_floor => self.transaction(|tables| {
                tables.put_meta("format", &FORMAT.to_le_bytes())?;
                tables.put_meta("id", &self.id.to_le_bytes())
            }),
            (Some(format), Some(id)) => self.check_identity(format, &id),
            _ => Err(self.damaged("the format or id record is missing")),
        }
    }

    fn check_identity(&self, found: u32, id: &[u8]) -> Result<(), StoreError> {
        if !(FORMAT..=FORMAT_JOURNALED).contains(&found) {
            return Err(StoreError::Format { path: self.path.clone(), found, known: FORMAT_JOURNALED });
        }
        let found = id.try_into().map(u64::from_le_bytes).map_err(|_| self.damaged("the id record is truncated"))?;
        if found != self.id {
            return Err(StoreError::WrongServer { path: self.path.clone(), expected: self.id, found });
        }
        Ok(())
    }

    fn meta(&self, key: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let record = self.read_meta(key).map_err(|source| self.database_error("read", source))?;
        record
            .map(|record| crc::open(key.as_bytes(), &record).map(<[u8]>::to_vec))
            .map(|value| value.ok_or_else(|| self.damaged(&format!("checksum mismatch in record {key}"))))
            .transpose()
    }

    fn read_meta(&self, key: &str) -> Result<Option<Vec<u8>>, Boxed> {
        let transaction = self.database.begin_read()?;
        match transaction.open_table(META) {
            Ok(table) => Ok(table.get(key)?.map(|record| record.value().to_vec())),
            Err(redb::TableError::TableDoesNotExist(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    fn decode_meta<T: Message + Default>(&self, key: &str) -> Result<Option<T>, StoreError> {
        let value = self.meta(key)?;
        value
            .map(|value| T::decode(value.as_slice()))
            .transpose()
            .map_err(|_| self.damaged(&format!("failed to decode record {key}")))
    }

    fn load_snapshot(&self) -> Result<Option<Snapshot>, StoreError> {
        let Some(metadata) = self.decode_meta("snapshot")? else { return Ok(None) };
        Ok(Some(Snapshot { data: self.meta("snapshot data")?.unwrap_or_default(), metadata: Some(metadata) }))
    }

    fn load_entries(&self) -> Result<Vec<Entry>, StoreError> {
        let records = self.read_log().map_err(|source| self.database_error("read", source))?;
        records.into_iter().map(|(index, record)| self.open_entry(index, &record)).collect()
    }

    fn read_log(&self) -> Result<Vec<(u64, Vec<u8>)>, Boxed> {
        let transaction = self.database.begin_read()?;
        let table = match transaction.open_table(LOG) {
            Ok(table) => table,
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok(Vec::new()),
            Err(error) => return Err(error.into()),
        };
        let records = table.iter()?.map(|row| row.map(|(index, record)| (index.value(), record.value().to_vec())));
        Ok(records.collect::<Result<_, StorageError>>()?)
    }

    fn open_entry(&self, index: u64, record: &[u8]) -> Result<Entry, StoreError> {
        crc::open(&index.to_be_bytes(), record)
            .and_then(|value| Entry::decode(value).ok())
            .filter(|entry| entry.index == index)
            .ok_or_else(|| self.damaged(&format!("checksum mismatch in log entry {index}")))
    }

    /// Runs `change` in one transaction, which is on disk when this returns.
    fn transaction(&self, change: impl FnOnce(&mut Tables<'_>) -> Result<(), Boxed>) -> Result<(), StoreError> {
        self.try_transaction(change).map_err(|source| self.database_error("write", source))
    }

    fn try_transaction(&self, change: impl FnOnce(&mut Tables<'_>) -> Result<(), Boxed>) -> Result<(), Boxed> {
        let transaction = self.database.begin_write()?;
        {
            let mut tables = Tables { meta: transaction.open_table(META)?, log: transaction.open_table(LOG)? };
            change(&mut tables)?;
        }
        Ok(transaction.commit()?)
    }

    /// Raises the floor if the term or the snapshot has changed. Ordinary writes change neither, so
    /// they need no second fsync.
    fn raise_floor(&mut self, floor: Floor) -> Result<(), StoreError> {
        if floor != self.floor {
            self.write_floor(floor)?;
            self.floor = floor;
        }
        Ok(())
    }

    fn write_floor(&self, floor: Floor) -> Result<(), StoreError> {
        let content: Vec<u8> =
            [self.id, floor.term, floor.index].iter().flat_map(|field| field.to_le_bytes()).collect();
        files::replace(&floor_path(&self.path), &content)
    }

    fn damaged(&self, what: &str) -> StoreError {
        StoreError::Damaged { path: self.path.clone(), what: what.to_owned() }
    }

    fn database_error(&self, operation: &'static str, source: Boxed) -> StoreError {
        match source.downcast_ref::<StorageError>() {
            Some(StorageError::Corrupted(what)) => self.damaged(what),
            _ => StoreError::Database { operation, path: self.path.clone(), source },
        }
    }
}

impl LogStore for DiskStore {
    fn has_space(&self, bytes: usize) -> bool {
        (self.space_check)(&self.path, bytes, 1)
    }

    fn has_space_for_election(&self) -> bool {
        // The current segment's space is allocated already.
        let next_segment = if self.journal.bytes_left() >= ELECTION_BYTES { 0 } else { 3 * SEGMENT_BYTES };
        (self.space_check)(&self.path, ELECTION_BYTES + next_segment, 0)
    }

    fn load(&mut self) -> Result<Loaded, StoreError> {
        if self.journaled.iter().any(|writes| !writes.is_empty()) && self.can_checkpoint_all() {
            self.checkpoint_all(&[])?;
        }
        let hard_state: HardState = self.decode_meta("hard state")?.unwrap_or_default();
        // The base is stored as an entry without data, which has both fields.
        let base: Entry = self.decode_meta("base")?.unwrap_or_default();
        let mut loaded = Loaded {
            snapshot: self.load_snapshot()?,
            base: Base { index: base.index, term: base.term },
            entries: self.load_entries()?,
            hard_state,
        };
        self.journaled.iter().flatten().for_each(|write| replay(&mut loaded, write));
        let snapshot_index = loaded.snapshot.as_ref().map_or(0, |snapshot| snapshot.get_metadata().index);
        if loaded.hard_state.term < self.floor.term || snapshot_index < self.floor.index {
            return Err(self.damaged("it is older than a vote or snapshot that this server has acknowledged"));
        }
        match loaded.inconsistency() {
            Some(what) => Err(self.damaged(what)),
            None => Ok(loaded),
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
        let floor = writes.iter().fold(self.floor, Floor::after);
        let snapshot =
            writes.iter().rev().find_map(|write| Some(write.snapshot.as_ref()?.snapshot.get_metadata().into()));
        self.failed = true;
        self.persist(writes)?;
        self.raise_floor(floor)?;
        self.failed = false;
        if let Some(at) = snapshot {
            files::remove_older_snapshots(self.path.parent().unwrap_or(Path::new(".")), at);
        }
        Ok(())
    }
}

impl Drop for DiskStore {
    fn drop(&mut self) {
        if !self.failed
            && self.can_checkpoint_all()
            && let Err(error) = self.close()
        {
            tracing::warn!(%error, "failed to close the Raft log cleanly; the next start replays its journal");
        }
    }
}

/// Applies a write from the journal to what the database holds. That may lack entries which a later write's snapshot
/// replaces, so entries are found by their index and not by their position.
fn replay(loaded: &mut Loaded, write: &Write) {
    let count_to = |entries: &[Entry], last: u64| entries.partition_point(|entry| entry.index <= last);
    if let Some(installed) = &write.snapshot {
        let gone = count_to(&loaded.entries, if installed.replaces_log { u64::MAX } else { installed.base.index });
        loaded.entries.drain(..gone);
        (loaded.base, loaded.snapshot) = (installed.base, Some(installed.snapshot.clone()));
    }
    if let Some(first) = write.entries.first() {
        loaded.entries.truncate(count_to(&loaded.entries, first.index.saturating_sub(1)));
        loaded.entries.extend_from_slice(&write.entries);
    }
    loaded.hard_state = write.hard_state.unwrap_or(loaded.hard_state);
}

/// The two tables within one write transaction.
struct Tables<'t> {
    meta: redb::Table<'t, &'static str, &'static [u8]>,
    log: redb::Table<'t, u64, &'static [u8]>,
}

impl Tables<'_> {
    /// Entries up to `last_gone` are left out.
    fn apply(&mut self, writes: &[Write], last_gone: u64) -> Result<(), Boxed> {
        for run in writes.chunk_by(|before, write| write.only_appends_to(before)) {
            self.apply_run(run, last_gone)?;
        }
        match writes.iter().rev().find_map(|write| write.hard_state.as_ref()) {
            Some(hard_state) => self.put_meta("hard state", &hard_state.encode_to_vec()),
            None => Ok(()),
        }
    }

    /// Takes snapshot and entries of writes that only append to the first of them.
    fn apply_run(&mut self, run: &[Write], last_gone: u64) -> Result<(), Boxed> {
        if let Some(installed) = run.first().and_then(|write| write.snapshot.as_ref()) {
            self.apply_snapshot(installed)?;
        }
        let mut entries = run.iter().flat_map(|write| &write.entries).peekable();
        if let Some(first) = entries.peek() {
            self.log.retain_in(first.index.., |_, _| false)?;
        }
        for entry in entries.filter(|entry| entry.index > last_gone) {
            let record = crc::seal(&entry.index.to_be_bytes(), &entry.encode_to_vec());
            self.log.insert(entry.index, record.as_slice())?;
        }
        Ok(())
    }

    fn apply_snapshot(&mut self, installed: &SnapshotWrite) -> Result<(), Boxed> {
        let last_gone = if installed.replaces_log { u64::MAX } else { installed.base.index };
        self.log.retain_in(..=last_gone, |_, _| false)?;
        let base = Entry { index: installed.base.index, term: installed.base.term, ..Entry::default() };
        self.put_meta("base", &base.encode_to_vec())?;
        self.put_meta("snapshot data", &installed.snapshot.data)?;
        self.put_meta("snapshot", &installed.snapshot.get_metadata().encode_to_vec())
    }

    fn put_meta(&mut self, key: &'static str, value: &[u8]) -> Result<(), Boxed> {
        self.meta.insert(key, crc::seal(key.as_bytes(), value).as_slice())?;
        Ok(())
    }
}

pub(super) fn builder() -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
    builder
}

pub(super) fn open_error(path: &Path) -> impl FnOnce(DatabaseError) -> StoreError {
    |error| match error {
        DatabaseError::DatabaseAlreadyOpen => StoreError::InUse { path: path.to_owned() },
        DatabaseError::Storage(StorageError::Io(source)) if source.kind() != std::io::ErrorKind::InvalidData => {
            StoreError::Io { operation: "open", path: path.to_owned(), source }
        }
        other => StoreError::Damaged { path: path.to_owned(), what: other.to_string() },
    }
}

/// Fails if there is a floor but no database: it was lost, and redb would silently create a new one.
fn refuse_lost_database(path: &Path, floor: Option<Floor>) -> Result<(), StoreError> {
    let has_database = fs::metadata(path).is_ok_and(|metadata| metadata.len() > 0);
    match floor {
        Some(_) if !has_database => {
            Err(StoreError::Damaged { path: path.to_owned(), what: "it is missing or empty".to_owned() })
        }
        _ => Ok(()),
    }
}

fn journal_path(database: &Path) -> PathBuf {
    database.with_extension("journal")
}

fn floor_path(database: &Path) -> PathBuf {
    database.with_extension("floor")
}

fn read_floor(path: &Path, id: u64) -> Result<Option<Floor>, StoreError> {
    let Some(content) = files::read(path)? else { return Ok(None) };
    let fields: Vec<u64> = content.as_chunks::<8>().0.iter().map(|field| u64::from_le_bytes(*field)).collect();
    match fields[..] {
        [found, ..] if found != id => Err(StoreError::WrongServer { path: path.to_owned(), expected: id, found }),
        [_, term, index] => Ok(Some(Floor { term, index })),
        _ => Err(StoreError::Damaged { path: path.to_owned(), what: "it is truncated".to_owned() }),
    }
}
