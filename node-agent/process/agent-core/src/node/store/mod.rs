//! The agent's persistent state, in redb: the node's id, its epoch, its allocations as last
//! received and last reported, and what programs have registered.
//!
//! Every record has its own CRC-32, and the file is checked when it is opened. A damaged file is
//! refused as a whole: with partial state, a node would stop or start the wrong tasks.
//!
//! Two measures handle a full disk. Space is reserved beyond the end of the file, so that requests to stop the tasks
//! that fill the disk can still be stored. When the reserve is used up, the database is reopened at the next call,
//! because redb refuses all calls after an I/O error.

mod portable;
mod rebuild;
mod records;
#[cfg(test)]
pub mod tests;

pub use portable::PortableState;
pub use records::{LocalState, MetaChanges, RestartCount, StoredAlloc};

use crc32fast::hash as crc32;
use model::{AllocId, AllocUpdate, Allocation, Epoch, Generation, NodeId, Timestamp};
use nix::fcntl::{FallocateFlags, fallocate};
use ordered::CollectMap;
use parking_lot::Mutex;
use redb::backends::FileBackend;
use redb::{Builder, Database, DatabaseError, ReadableDatabase, ReadableTable, StorageError, TableDefinition};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{File, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use uuid::Uuid;
use wire::session::{AgentMessage, ServerMessage};
use wire::{RpcMessage, pb};

const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
/// Allocations as the servers last sent them. Table names are part of the file format.
const ALLOCS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("told");
const REPORTS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("reported");
/// By allocation: JSON map from task to `[exits in the interval, start of the interval, due time of
/// the pending restart]`, times in ns.
const RESTARTS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("restarts");
/// By allocation: a [`RunState`]. May be absent.
const RUN_STATES: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("lives");
/// What programs have registered, by keys and in a format of the registry's choice.
const REGISTRATIONS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("registrations");
/// The key in `META` under which earlier releases stored all registrations together.
const LEGACY_REGISTRATIONS: &str = "registrations";

/// Size of redb's cache. Small, because the file is read only when the agent starts.
const CACHE_BYTES: usize = 1 << 20;

/// Disk space reserved for the file to grow when the disk is full.
const RESERVE_BYTES: u64 = 4 << 20;

/// Key, and value with its checksum.
type Row = (Vec<u8>, Vec<u8>);

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("state file {path} is corrupt ({problem}); the agent's next start rebuilds it from the servers")]
    Damaged { path: PathBuf, problem: String },
    #[error("state file {path} is in use by another agent; stop that agent or choose another data_dir")]
    InUse { path: PathBuf },
    #[error("failed to access state file {path}")]
    Io {
        path: PathBuf,
        #[source]
        source: redb::Error,
    },
}

type Restarts = BTreeMap<String, RestartCount>;

type Opener = dyn Fn() -> Result<Database, DatabaseError> + Send + Sync;

/// Handle to the agent's state file. Cheap to clone. All calls block on disk I/O.
#[derive(Clone)]
pub struct Store {
    /// `None` after an error, until the next call reopens it.
    database: Arc<Mutex<Option<Database>>>,
    opener: Arc<Opener>,
    path: Arc<Path>,
    /// Length of the file when disk space was last reserved.
    reserved_at_len: Arc<AtomicU64>,
}

impl Store {
    /// Opens the state file, creating it if it does not exist.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        let file = path.to_owned();
        Self::with_backend(path, move || {
            Builder::new().set_cache_size(CACHE_BYTES).create_with_backend(FileBackend::new(open_private(&file)?))
        })
    }

    /// Opens a store on any backend that can hold a database. `path` is used in messages and, if it
    /// is a file, for reserving disk space.
    pub fn with_backend(
        path: &Path,
        opener: impl Fn() -> Result<Database, DatabaseError> + Send + Sync + 'static,
    ) -> Result<Self, StoreError> {
        let store = Self {
            database: Arc::default(),
            opener: Arc::new(opener),
            path: path.into(),
            reserved_at_len: Arc::default(),
        };
        store.write(|tables| {
            tables.open_table(META)?;
            tables.open_table(ALLOCS)?;
            tables.open_table(REPORTS)?;
            tables.open_table(RESTARTS)?;
            tables.open_table(RUN_STATES)?;
            tables.open_table(REGISTRATIONS)?;
            Ok(())
        })?;
        Ok(store)
    }

    /// Reopens the database as after a restart of the agent. All acknowledged writes are preserved.
    fn reopen(&self) -> Result<Database, StoreError> {
        self.reserved_at_len.store(0, Ordering::Relaxed);
        let opened = (self.opener)().and_then(|mut database| database.check_integrity().map(|_| database));
        opened.map_err(|error| open_error(&self.path, error))
    }

    fn with<T>(&self, work: impl FnOnce(&Database) -> Result<T, redb::Error>) -> Result<T, StoreError> {
        let mut held = self.database.lock();
        let database = held.take().map_or_else(|| self.reopen(), Ok)?;
        let outcome = work(&database);
        if !matches!(outcome, Err(redb::Error::Io(_) | redb::Error::PreviousIo)) {
            *held = Some(database);
        }
        outcome.map_err(|error| self.failed(error))
    }

    /// Like [`Store::open`], but fails if the file does not exist.
    pub fn open_existing(path: &Path) -> Result<Self, StoreError> {
        match path.metadata() {
            Ok(_) => Self::open(path),
            Err(error) => Err(StoreError::Io { path: path.to_owned(), source: redb::Error::Io(error) }),
        }
    }

    /// The node's id. The first call creates it from `random`.
    pub fn node_id(&self, random: u128) -> Result<NodeId, StoreError> {
        self.node_id_or(NodeId::from_random(random))
    }

    /// The node's id. The first call stores `id`.
    pub fn node_id_or(&self, id: NodeId) -> Result<NodeId, StoreError> {
        if let Some(known) = self.known_node_id()? {
            return Ok(known);
        }
        self.set_meta("node_id", id.0.as_bytes())?;
        Ok(id)
    }

    /// The node's id, or `None` before the first start.
    pub fn known_node_id(&self) -> Result<Option<NodeId>, StoreError> {
        let id = |bytes: Vec<u8>| Uuid::from_slice(&bytes).map_err(|_| self.damaged("the node id is not 16 bytes"));
        Ok(self.meta("node_id")?.map(id).transpose()?.map(NodeId))
    }

    /// Increments and persists the session epoch. Must complete before a server is sent the new epoch.
    pub fn next_epoch(&self) -> Result<Epoch, StoreError> {
        self.next_epoch_above(Epoch(0))
    }

    /// Like [`Self::next_epoch`], for a store that is behind the epoch which the servers know.
    pub fn next_epoch_above(&self, known: Epoch) -> Result<Epoch, StoreError> {
        let last = match self.meta("epoch")? {
            Some(bytes) => u64::from_le_bytes(bytes.try_into().map_err(|_| self.damaged("the epoch is not 8 bytes"))?),
            None => 0,
        };
        let epoch = Epoch(last).max(known).next();
        self.set_meta("epoch", &epoch.0.to_le_bytes())?;
        Ok(epoch)
    }

    /// Changes that users made to the node's metadata.
    pub fn meta_changes(&self) -> Result<MetaChanges, StoreError> {
        let read = |bytes: Vec<u8>| serde_json::from_slice(&bytes).map_err(|_| self.damaged("invalid node metadata"));
        Ok(self.meta("meta_changes")?.map(read).transpose()?.unwrap_or_default())
    }

    pub fn save_meta_changes(&self, changes: &MetaChanges) -> Result<(), StoreError> {
        let text = serde_json::to_vec(changes).map_err(|_| self.damaged("failed to encode node metadata"))?;
        self.set_meta("meta_changes", &text)
    }

    /// The Consul tokens that were set through the agent's API, by their kind.
    pub fn acl_tokens(&self) -> Result<BTreeMap<String, String>, StoreError> {
        let read = |bytes: Vec<u8>| serde_json::from_slice(&bytes).map_err(|_| self.damaged("invalid ACL tokens"));
        Ok(self.meta("acl_tokens")?.map(read).transpose()?.unwrap_or_default())
    }

    pub fn save_acl_tokens(&self, tokens: &BTreeMap<String, String>) -> Result<(), StoreError> {
        let text = serde_json::to_vec(tokens).map_err(|_| self.damaged("failed to encode the ACL tokens"))?;
        self.set_meta("acl_tokens", &text)
    }

    /// The records of what programs have registered.
    pub fn registrations(&self) -> Result<BTreeMap<String, Vec<u8>>, StoreError> {
        let record = |(key, value): Row| {
            let key = String::from_utf8(key).map_err(|_| self.damaged("invalid service id"))?;
            Ok((key, self.verify_checksum(&value)?))
        };
        self.rows(REGISTRATIONS)?.into_iter().map(record).try_collect_map()
    }

    /// All registrations in one document, if an earlier release has written them last.
    pub fn legacy_registrations(&self) -> Result<Option<Vec<u8>>, StoreError> {
        self.meta(LEGACY_REGISTRATIONS)
    }

    /// Stores the document as earlier releases did, so that its migration can be tested.
    pub fn save_legacy_registrations(&self, document: &[u8]) -> Result<(), StoreError> {
        self.set_meta(LEGACY_REGISTRATIONS, document)
    }

    /// Stores records, removes those that are `None`, and removes the document of earlier releases, all atomically.
    pub fn change_registrations(&self, changes: &[(String, Option<Vec<u8>>)]) -> Result<(), StoreError> {
        self.write(|tables| {
            tables.open_table(META)?.remove(LEGACY_REGISTRATIONS)?;
            let mut table = tables.open_table(REGISTRATIONS)?;
            for (key, record) in changes {
                match record {
                    Some(record) => table.insert(key.as_bytes(), &with_checksum(record)[..])?,
                    None => table.remove(key.as_bytes())?,
                };
            }
            Ok(())
        })
    }

    /// The server addresses that were advertised last.
    pub fn servers(&self) -> Result<Vec<SocketAddr>, StoreError> {
        let read = |bytes: Vec<u8>| serde_json::from_slice(&bytes).map_err(|_| self.damaged("invalid server list"));
        Ok(self.meta("servers")?.map(read).transpose()?.unwrap_or_default())
    }

    pub fn save_servers(&self, servers: &[SocketAddr]) -> Result<(), StoreError> {
        if self.servers()? == servers {
            return Ok(());
        }
        let text = serde_json::to_vec(servers).map_err(|_| self.damaged("failed to encode the server list"))?;
        self.set_meta("servers", &text)
    }

    /// The ID of the cluster that has last welcomed this node. Servers of 0.5.0 name none.
    pub fn cluster_id(&self) -> Result<Option<String>, StoreError> {
        Ok(self.meta("cluster_id")?.map(|id| String::from_utf8_lossy(&id).into_owned()))
    }

    pub fn save_cluster_id(&self, id: &str) -> Result<(), StoreError> {
        if id.is_empty() || self.cluster_id()?.as_deref() == Some(id) {
            return Ok(());
        }
        self.set_meta("cluster_id", id.as_bytes())
    }

    /// Whether the machine has rebooted since the last [`Store::save_boot_id`]. `boot_id` identifies the current boot.
    pub fn is_new_boot(&self, boot_id: &str) -> Result<bool, StoreError> {
        Ok(self.meta("boot_id")?.is_some_and(|before| before != boot_id.as_bytes()))
    }

    pub fn save_boot_id(&self, boot_id: &str) -> Result<(), StoreError> {
        self.set_meta("boot_id", boot_id.as_bytes())
    }

    pub fn allocs(&self) -> Result<BTreeMap<AllocId, StoredAlloc>, StoreError> {
        let reported = self.records(REPORTS)?;
        let restarts = self.records(RESTARTS)?;
        let run_states = self.records(RUN_STATES)?;
        let mut stored = BTreeMap::new();
        let mut jobs = BTreeMap::new();
        for (id, bytes) in self.records(ALLOCS)? {
            let mut alloc = decode_alloc(&bytes).ok_or_else(|| self.damaged("invalid allocation"))?;
            // Each allocation is stored with its own copy of the job; share one copy per version in memory.
            let job = jobs.entry((alloc.job.id.clone(), alloc.job.version)).or_insert_with(|| Arc::clone(&alloc.job));
            if *job == alloc.job {
                alloc.job = Arc::clone(job);
            }
            let reported = reported.get(&id).map(|bytes| decode_report(bytes));
            let reported = reported.map(|update| update.ok_or_else(|| self.damaged("invalid allocation report")));
            let counted = restarts.get(&id).map_or(Some(Restarts::default()), |bytes| decode_restarts(bytes));
            let restarts = counted.ok_or_else(|| self.damaged("invalid restart count"))?;
            let run_state =
                run_states.get(&id).map_or(Some(RunState::default()), |bytes| serde_json::from_slice(bytes).ok());
            let run_state = run_state.ok_or_else(|| self.damaged("invalid allocation run state"))?;
            let running_since = Timestamp(run_state.running_since);
            let local_state = LocalState { restarts, running_since, restarting: run_state.restarting };
            stored.insert(id, StoredAlloc { alloc, reported: reported.transpose()?, local_state });
        }
        Ok(stored)
    }

    /// Stores received allocations atomically.
    pub fn save_allocs(&self, allocs: &[Allocation]) -> Result<(), StoreError> {
        self.write(|tables| {
            let mut table = tables.open_table(ALLOCS)?;
            for alloc in allocs {
                let push = ServerMessage::Allocations { generation: Generation(0), allocs: vec![alloc.clone()] };
                let bytes = with_checksum(&pb::ServerMessage::from(push).to_bytes());
                table.insert(&alloc.id.0.as_bytes()[..], &bytes[..])?;
            }
            Ok(())
        })
    }

    /// Stores reports together with the restart state that belongs to them, atomically.
    pub fn save_reports(&self, reports: &[(Arc<AllocUpdate>, LocalState)]) -> Result<(), StoreError> {
        self.write(|tables| {
            let mut reported = tables.open_table(REPORTS)?;
            let mut restarts = tables.open_table(RESTARTS)?;
            let mut run_states = tables.open_table(RUN_STATES)?;
            for (update, local_state) in reports {
                let bytes = pb::AgentMessage::from(AgentMessage::Allocs(vec![AllocUpdate::clone(update)])).to_bytes();
                let key = &update.alloc_id.0.as_bytes()[..];
                reported.insert(key, &with_checksum(&bytes)[..])?;
                restarts.insert(key, &with_checksum(&encode_restarts(&local_state.restarts))[..])?;
                run_states.insert(key, &with_checksum(&RunState::of(local_state).encode())[..])?;
            }
            Ok(())
        })
    }

    pub fn remove_allocs(&self, ids: &[AllocId]) -> Result<(), StoreError> {
        self.write(|tables| {
            for table in [ALLOCS, REPORTS, RESTARTS, RUN_STATES] {
                let mut table = tables.open_table(table)?;
                for id in ids {
                    table.remove(&id.0.as_bytes()[..])?;
                }
            }
            Ok(())
        })
    }

    pub fn remove_all_allocs(&self) -> Result<(), StoreError> {
        self.write(|tables| {
            for table in [ALLOCS, REPORTS, RESTARTS, RUN_STATES] {
                tables.delete_table(table)?;
                tables.open_table(table)?;
            }
            Ok(())
        })
    }

    fn meta(&self, key: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let bytes = self.with(|database| {
            let table = database.begin_read()?.open_table(META)?;
            Ok(table.get(key)?.map(|value| value.value().to_vec()))
        })?;
        bytes.map(|bytes| self.verify_checksum(&bytes)).transpose()
    }

    fn set_meta(&self, key: &str, value: &[u8]) -> Result<(), StoreError> {
        self.write(|tables| {
            tables.open_table(META)?.insert(key, &with_checksum(value)[..])?;
            Ok(())
        })
    }

    fn rows(&self, table: TableDefinition<'_, &[u8], &[u8]>) -> Result<Vec<Row>, StoreError> {
        self.with(|database| {
            let table = database.begin_read()?.open_table(table)?;
            let mut rows = Vec::new();
            for row in table.iter()? {
                let (key, value) = row?;
                rows.push((key.value().to_vec(), value.value().to_vec()));
            }
            Ok(rows)
        })
    }

    fn records(&self, table: TableDefinition<'_, &[u8], &[u8]>) -> Result<BTreeMap<AllocId, Vec<u8>>, StoreError> {
        let row = |(key, value): Row| {
            let id = Uuid::from_slice(&key).map_err(|_| self.damaged("invalid allocation id"))?;
            Ok((AllocId(id), self.verify_checksum(&value)?))
        };
        self.rows(table)?.into_iter().map(row).try_collect_map()
    }

    fn write(&self, change: impl FnOnce(&redb::WriteTransaction) -> Result<(), redb::Error>) -> Result<(), StoreError> {
        self.with(|database| {
            let transaction = database.begin_write()?;
            change(&transaction)?;
            Ok(transaction.commit()?)
        })?;
        self.reserve_if_grown();
        Ok(())
    }

    /// Reserves disk space again whenever the file has grown, because growth uses up the reserve.
    fn reserve_if_grown(&self) {
        let length = self.path.metadata().map_or(0, |meta| meta.len());
        if length > self.reserved_at_len.fetch_max(length, Ordering::Relaxed) {
            reserve(&self.path);
        }
    }

    fn verify_checksum(&self, bytes: &[u8]) -> Result<Vec<u8>, StoreError> {
        let (body, crc) = bytes.split_last_chunk::<4>().ok_or_else(|| self.damaged("a record is too short"))?;
        if u32::from_le_bytes(*crc) != crc32(body) {
            return Err(self.damaged("checksum mismatch"));
        }
        Ok(body.to_vec())
    }

    fn damaged(&self, problem: &str) -> StoreError {
        StoreError::Damaged { path: self.path.to_path_buf(), problem: problem.to_owned() }
    }

    fn failed(&self, error: redb::Error) -> StoreError {
        let path = self.path.to_path_buf();
        match error {
            redb::Error::Corrupted(problem) => StoreError::Damaged { path, problem },
            source => StoreError::Io { path, source },
        }
    }
}

/// Allocates disk blocks for the holes in the file and for some space beyond its end. A failure is
/// only logged: the disk may be full, or its file system may not support this.
fn reserve(path: &Path) {
    let reserved = File::options().write(true).open(path).and_then(|file| {
        let bytes = file.metadata()?.len() + RESERVE_BYTES;
        Ok(fallocate(&file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, bytes.cast_signed())?)
    });
    if let Err(error) = reserved {
        tracing::warn!(path = %path.display(), %error, "failed to reserve space for the state file; updates will stall if the disk fills up");
    }
}

/// Opens the file with access for its owner only, because it contains passwords of jobs and other users may
/// enter its directory. The mode of an existing file is corrected.
fn open_private(path: &Path) -> std::io::Result<File> {
    let file = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
    file.set_permissions(Permissions::from_mode(0o600))?;
    Ok(file)
}

fn open_error(path: &Path, error: DatabaseError) -> StoreError {
    let owned = path.to_owned();
    let damaged = |problem: String| StoreError::Damaged { path: owned.clone(), problem };
    match error {
        DatabaseError::DatabaseAlreadyOpen => StoreError::InUse { path: path.to_owned() },
        DatabaseError::Storage(StorageError::Corrupted(problem)) => damaged(problem),
        DatabaseError::Storage(StorageError::Io(io)) if is_garbage(&io) => damaged(io.to_string()),
        DatabaseError::RepairAborted | DatabaseError::UpgradeRequired(_) => damaged(error.to_string()),
        other => StoreError::Io { path: path.to_owned(), source: other.into() },
    }
}

/// Whether the error means that the file is not a redb database, or is damaged.
fn is_garbage(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::InvalidData | std::io::ErrorKind::UnexpectedEof)
}

fn decode_alloc(bytes: &[u8]) -> Option<Allocation> {
    match ServerMessage::try_from(pb::ServerMessage::from_bytes(bytes).ok()?).ok()? {
        ServerMessage::Allocations { mut allocs, .. } if allocs.len() == 1 => allocs.pop(),
        _ => None,
    }
}

fn decode_report(bytes: &[u8]) -> Option<AllocUpdate> {
    match AgentMessage::try_from(pb::AgentMessage::from_bytes(bytes).ok()?).ok()? {
        AgentMessage::Allocs(mut updates) if updates.len() == 1 => updates.pop(),
        _ => None,
    }
}

/// An entry of `RUN_STATES`, as JSON. Unknown fields of newer releases are ignored.
#[derive(Default, Serialize, Deserialize)]
struct RunState {
    #[serde(default)]
    running_since: u64,
    #[serde(default)]
    restarting: bool,
}

impl RunState {
    fn of(local_state: &LocalState) -> Self {
        Self { running_since: local_state.running_since.0, restarting: local_state.restarting }
    }

    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a number and a boolean serialize to JSON")
    }
}

fn encode_restarts(restarts: &Restarts) -> Vec<u8> {
    let plain = |count: &RestartCount| (count.exits, count.interval_start.0, count.due.0);
    let plain: BTreeMap<&str, _> = restarts.iter().map(|(task, count)| (task.as_str(), plain(count))).collect_map();
    serde_json::to_vec(&plain).expect("a map of numbers serializes to JSON")
}

fn decode_restarts(bytes: &[u8]) -> Option<Restarts> {
    let plain: BTreeMap<String, (u32, u64, u64)> = serde_json::from_slice(bytes).ok()?;
    let count = |(ends, from, due)| RestartCount { exits: ends, interval_start: Timestamp(from), due: Timestamp(due) };
    Some(plain.into_iter().map(|(task, plain)| (task, count(plain))).collect_map())
}

fn with_checksum(body: &[u8]) -> Vec<u8> {
    [body, &crc32(body).to_le_bytes()].concat()
}
