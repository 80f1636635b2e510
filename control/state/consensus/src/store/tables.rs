//! The two tables of `raft.redb`: `log` maps indices to entries, and `meta` holds the records that [`key`] lists.
//! Every record carries a checksum ([`super::crc`]).

use std::path::{Path, PathBuf};

use protobuf_raft::Message;
use raft::eraftpb::{Entry, Snapshot};
use redb::{Builder, DatabaseError, ReadableDatabase, ReadableTable, StorageError, TableDefinition, TableError};

use super::{LogBase, SnapshotWrite, StoredState, Write, crc};
use crate::api::StoreError;

const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
const CACHE_BYTES: usize = 16 << 20;

/// The keys of the table `meta`. Numbers are stored in little-endian order.
pub(super) mod key {
    /// The format of the store, which says whether the journal continues the database.
    pub const FORMAT: &str = "format";
    /// The id of the server that owns the store.
    pub const ID: &str = "id";
    /// Term, vote and commit index.
    pub const HARD_STATE: &str = "hard state";
    /// The last entry that was removed from the log.
    pub const BASE: &str = "base";
    /// The position and membership of the current snapshot.
    pub const SNAPSHOT: &str = "snapshot";
    pub const SNAPSHOT_DATA: &str = "snapshot data";
    /// The generation of the journal segment that is being filled.
    pub const JOURNAL: &str = "journal";
    /// The number of writes in each earlier segment that continues the database, oldest first.
    pub const FULL_SEGMENTS: &str = "full segments";
}

/// Any of redb's many error types.
pub(super) type RedbError = Box<dyn std::error::Error + Send + Sync>;

/// `raft.redb`, with its path for error messages.
pub(super) struct Database {
    pub(super) redb: redb::Database,
    pub(super) path: PathBuf,
}

impl Database {
    /// Reads the log, the snapshot and the hard state, without what only the journal holds.
    pub(super) fn load(&self) -> Result<StoredState, StoreError> {
        let hard_state = self.decode_meta(key::HARD_STATE)?.unwrap_or_default();
        let base = LogBase::from_entry(&self.decode_meta(key::BASE)?.unwrap_or_default());
        Ok(StoredState { hard_state, base, snapshot: self.load_snapshot()?, entries: self.load_entries()? })
    }

    /// The value of a record in the table `meta`, with its checksum verified.
    pub(super) fn meta(&self, key: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let record = self.read_meta_record(key).map_err(|source| self.error("read", source))?;
        let Some(record) = record else { return Ok(None) };
        match crc::open(key.as_bytes(), &record) {
            Some(value) => Ok(Some(value.to_vec())),
            None => Err(self.damaged(&format!("checksum mismatch in record {key}"))),
        }
    }

    /// Runs `change` in one transaction, which is on disk when this returns.
    pub(super) fn transaction(
        &self,
        change: impl FnOnce(&mut Tables<'_>) -> Result<(), RedbError>,
    ) -> Result<(), StoreError> {
        self.try_transaction(change).map_err(|source| self.error("write", source))
    }

    pub(super) fn damaged(&self, what: &str) -> StoreError {
        StoreError::Damaged { path: self.path.clone(), what: what.to_owned() }
    }

    fn decode_meta<T: Message + Default>(&self, key: &str) -> Result<Option<T>, StoreError> {
        let Some(value) = self.meta(key)? else { return Ok(None) };
        match T::decode(value.as_slice()) {
            Ok(decoded) => Ok(Some(decoded)),
            Err(_) => Err(self.damaged(&format!("failed to decode record {key}"))),
        }
    }

    fn load_snapshot(&self) -> Result<Option<Snapshot>, StoreError> {
        let Some(metadata) = self.decode_meta(key::SNAPSHOT)? else { return Ok(None) };
        let data = self.meta(key::SNAPSHOT_DATA)?.unwrap_or_default();
        Ok(Some(Snapshot { data, metadata: Some(metadata) }))
    }

    fn load_entries(&self) -> Result<Vec<Entry>, StoreError> {
        let records = self.read_log_records().map_err(|source| self.error("read", source))?;
        records.into_iter().map(|(index, record)| self.decode_entry(index, &record)).collect()
    }

    fn decode_entry(&self, index: u64, record: &[u8]) -> Result<Entry, StoreError> {
        crc::open(&index.to_be_bytes(), record)
            .and_then(|value| Entry::decode(value).ok())
            .filter(|entry| entry.index == index)
            .ok_or_else(|| self.damaged(&format!("checksum mismatch in log entry {index}")))
    }

    fn read_meta_record(&self, key: &str) -> Result<Option<Vec<u8>>, RedbError> {
        let transaction = self.redb.begin_read()?;
        match transaction.open_table(META) {
            Ok(table) => Ok(table.get(key)?.map(|record| record.value().to_vec())),
            Err(TableError::TableDoesNotExist(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    fn read_log_records(&self) -> Result<Vec<(u64, Vec<u8>)>, RedbError> {
        let transaction = self.redb.begin_read()?;
        let table = match transaction.open_table(LOG) {
            Ok(table) => table,
            Err(TableError::TableDoesNotExist(_)) => return Ok(Vec::new()),
            Err(error) => return Err(error.into()),
        };
        let mut records = Vec::new();
        for row in table.iter()? {
            let (index, record) = row?;
            records.push((index.value(), record.value().to_vec()));
        }
        Ok(records)
    }

    fn try_transaction(&self, change: impl FnOnce(&mut Tables<'_>) -> Result<(), RedbError>) -> Result<(), RedbError> {
        let transaction = self.redb.begin_write()?;
        let mut tables = Tables { meta: transaction.open_table(META)?, log: transaction.open_table(LOG)? };
        change(&mut tables)?;
        drop(tables);
        Ok(transaction.commit()?)
    }

    fn error(&self, operation: &'static str, source: RedbError) -> StoreError {
        match source.downcast_ref::<StorageError>() {
            Some(StorageError::Corrupted(what)) => self.damaged(what),
            _ => StoreError::Database { operation, path: self.path.clone(), source },
        }
    }
}

/// The two tables within one write transaction.
pub(super) struct Tables<'t> {
    meta: redb::Table<'t, &'static str, &'static [u8]>,
    log: redb::Table<'t, u64, &'static [u8]>,
}

impl Tables<'_> {
    /// Applies writes in order. Entries up to the index `skip_up_to` are left out, for a caller that knows that a later
    /// snapshot removes them anyway.
    pub(super) fn apply(&mut self, writes: &[Write], skip_up_to: u64) -> Result<(), RedbError> {
        // Consecutive appends are applied together, so that the log is truncated once for all of them.
        for run in writes.chunk_by(|previous, write| write.only_appends_to(previous)) {
            self.apply_run(run, skip_up_to)?;
        }
        // Only the newest hard state matters.
        if let Some(hard_state) = writes.iter().rev().find_map(|write| write.hard_state.as_ref()) {
            self.put_meta(key::HARD_STATE, &hard_state.encode_to_vec())?;
        }
        Ok(())
    }

    pub(super) fn put_meta(&mut self, key: &'static str, value: &[u8]) -> Result<(), RedbError> {
        self.meta.insert(key, crc::seal(key.as_bytes(), value).as_slice())?;
        Ok(())
    }

    /// Applies the snapshot and the entries of writes of which all but the first only append.
    fn apply_run(&mut self, run: &[Write], skip_up_to: u64) -> Result<(), RedbError> {
        if let Some(snapshot_write) = run.first().and_then(|write| write.snapshot.as_ref()) {
            self.apply_snapshot(snapshot_write)?;
        }
        let mut entries = run.iter().flat_map(|write| &write.entries).peekable();
        // New entries replace everything from their first index on.
        if let Some(first) = entries.peek() {
            self.log.retain_in(first.index.., |_, _| false)?;
        }
        for entry in entries.filter(|entry| entry.index > skip_up_to) {
            let record = crc::seal(&entry.index.to_be_bytes(), &entry.encode_to_vec());
            self.log.insert(entry.index, record.as_slice())?;
        }
        Ok(())
    }

    fn apply_snapshot(&mut self, write: &SnapshotWrite) -> Result<(), RedbError> {
        self.log.retain_in(..=write.removes_up_to(), |_, _| false)?;
        self.put_meta(key::BASE, &write.base.to_entry().encode_to_vec())?;
        self.put_meta(key::SNAPSHOT_DATA, &write.snapshot.data)?;
        self.put_meta(key::SNAPSHOT, &write.snapshot.get_metadata().encode_to_vec())
    }
}

/// The settings with which the database is opened. Opening it reads and verifies every page.
pub(super) fn builder() -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
    builder
}

/// Converts an error of opening the database, for use with `map_err`.
pub(super) fn open_error(path: &Path) -> impl FnOnce(DatabaseError) -> StoreError {
    |error| match error {
        DatabaseError::DatabaseAlreadyOpen => StoreError::InUse { path: path.to_owned() },
        DatabaseError::Storage(StorageError::Io(source)) if source.kind() != std::io::ErrorKind::InvalidData => {
            StoreError::Io { operation: "open", path: path.to_owned(), source }
        }
        other => StoreError::Damaged { path: path.to_owned(), what: other.to_string() },
    }
}
