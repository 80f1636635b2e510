//! Transactions over keys and external services: every operation takes effect, or none.

use super::Store;
use crate::refusals::check_cas;
use crate::registrations::record_bytes;
use crate::{ApplyContext, Catalog};
use cluster_state::store::READ_BYTES_MAX;
use cluster_state::{ExternalChange, ExternalId, ExternalOp, KvChange, KvEntry, Refusal, TxnOp, TxnResult};
use model::{Index, LockSessionId};
use std::sync::Arc;

/// The overhead that is counted for each result, in addition to its keys and values.
const RESULT_BYTES: usize = 64;

/// Why one operation failed. Clients get the text, with the operation's position.
#[derive(Debug, thiserror::Error)]
enum TxnError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("the transaction's results exceed the limit of 2 MiB; read fewer keys at once")]
    TooLarge,
    // Consul's wording.
    #[error("key {0:?} doesn't exist")]
    KeyNotFound(String),
    #[error("key {0:?} exists")]
    KeyExists(String),
    #[error("failed to check {what}, key {key:?} doesn't exist")]
    CheckedKeyNotFound { what: &'static str, key: String },
    #[error("failed index check for key {key:?}, current modify index {current} != {expected}")]
    IndexMismatch { key: String, current: Index, expected: Index },
    #[error("failed session check for key {key:?}, current session {holder:?} != \"{expected}\"")]
    WrongHolder { key: String, holder: String, expected: LockSessionId },
    #[error("{0} doesn't exist")]
    ExternalNotFound(ExternalId),
    #[error("failed to {verb} {subject}, index is stale; {refusal}")]
    Stale { verb: &'static str, subject: String, refusal: Refusal },
    #[error("failed to lock key {0:?}, lock is already held; retry when it is released")]
    Locked(String),
    #[error("failed to unlock key {0:?}, lock isn't held, or is held by another session")]
    NotHolder(String),
}

impl TxnError {
    fn of_key_change(change: &KvChange, refusal: Refusal) -> Self {
        let (verb, key) = match change {
            KvChange::Set { key, .. } => ("set", key),
            KvChange::Delete { key, .. } | KvChange::DeletePrefix { prefix: key } => ("delete", key),
        };
        match refusal {
            Refusal::CasMismatch { .. } => Self::Stale { verb, subject: format!("key {key:?}"), refusal },
            other => other.into(),
        }
    }

    fn of_lock(refusal: Refusal, if_locked: fn(String) -> Self) -> Self {
        match refusal {
            Refusal::KeyLocked { key } => if_locked(key),
            other => other.into(),
        }
    }
}

/// What the operations so far have read, within the limit for one transaction.
#[derive(Default)]
struct TxnResults {
    results: Vec<TxnResult>,
    bytes: usize,
}

impl TxnResults {
    fn add(&mut self, entry: &Arc<KvEntry>) -> Result<(), TxnError> {
        self.push(entry.key.len() + entry.value.len(), TxnResult::Key(Arc::clone(entry)))
    }

    fn push(&mut self, bytes: usize, result: TxnResult) -> Result<(), TxnError> {
        self.bytes += bytes + RESULT_BYTES;
        if self.bytes > READ_BYTES_MAX {
            return Err(TxnError::TooLarge);
        }
        self.results.push(result);
        Ok(())
    }
}

impl Catalog {
    /// Runs a read-only transaction.
    pub fn read_transaction(&self, ops: &[TxnOp]) -> Result<Vec<TxnResult>, Refusal> {
        self.clone().apply_transaction(self.dry_run_context(), ops)
    }

    /// Applies all operations, even after one has failed, so that the client learns of every failure. If any has
    /// failed, the caller must discard this catalog.
    pub(crate) fn apply_transaction(&mut self, at: ApplyContext, ops: &[TxnOp]) -> Result<Vec<TxnResult>, Refusal> {
        let mut results = TxnResults::default();
        let mut failures = Vec::new();
        for (position, op) in (0..).zip(ops) {
            if let Err(reason) = self.apply_op(at, op, &mut results) {
                failures.push((position, reason.to_string()));
            }
        }
        if failures.is_empty() { Ok(results.results) } else { Err(Refusal::TransactionFailed { failures }) }
    }

    fn apply_op(&mut self, at: ApplyContext, op: &TxnOp, results: &mut TxnResults) -> Result<(), TxnError> {
        match op {
            TxnOp::Change(change) => {
                self.store
                    .change_kv(at, &mut self.indexes, change)
                    .map_err(|refusal| TxnError::of_key_change(change, refusal))?;
                match change {
                    KvChange::Set { key, .. } => self.store.add_key_metadata(key, results),
                    KvChange::Delete { .. } | KvChange::DeletePrefix { .. } => Ok(()),
                }
            }
            TxnOp::Acquire(write) => {
                self.store
                    .acquire(at, &mut self.indexes, write)
                    .map_err(|refusal| TxnError::of_lock(refusal, TxnError::Locked))?;
                self.store.add_key_metadata(&write.key, results)
            }
            TxnOp::Release(write) => {
                self.store
                    .release(at, &mut self.indexes, write)
                    .map_err(|refusal| TxnError::of_lock(refusal, TxnError::NotHolder))?;
                self.store.add_key_metadata(&write.key, results)
            }
            TxnOp::Read { key, must_exist } => match self.store.kv(key) {
                Some(entry) => results.add(entry),
                None if *must_exist => Err(TxnError::KeyNotFound(key.clone())),
                None => results.add(&Arc::new(absent(key))),
            },
            TxnOp::ReadPrefix { prefix } => {
                for entry in self.store.kv_prefix(prefix) {
                    results.add(entry)?;
                }
                Ok(())
            }
            TxnOp::CheckIndex { key, index } => {
                let current = self.store.checked_key("index", key)?.modified_at_index;
                if current == *index {
                    self.store.add_key_metadata(key, results)
                } else {
                    Err(TxnError::IndexMismatch { key: key.clone(), current, expected: *index })
                }
            }
            TxnOp::CheckSession { key, session } => match self.store.checked_key("session", key)?.session {
                Some(holder) if holder == *session => self.store.add_key_metadata(key, results),
                holder => {
                    let holder = holder.map(|holder| holder.to_string()).unwrap_or_default();
                    Err(TxnError::WrongHolder { key: key.clone(), holder, expected: *session })
                }
            },
            TxnOp::CheckAbsent { key } => match self.store.kv(key) {
                Some(_) => Err(TxnError::KeyExists(key.clone())),
                None => Ok(()),
            },
            TxnOp::External(op) => match &**op {
                ExternalOp::Change { change, cas } => {
                    let (name, modified) = self.last_external_change(change);
                    check_cas(&name, *cas, modified).map_err(|refusal| self.stale_record(change, &name, refusal))?;
                    self.change_external(at, change)?;
                    match change.written_id() {
                        Some(id) => self.add_external(&id, results),
                        None => Ok(()),
                    }
                }
                ExternalOp::Get(id) => self.add_external(id, results),
            },
        }
    }

    fn stale_record(&self, change: &ExternalChange, name: &str, refusal: Refusal) -> TxnError {
        let (verb, id) = match change {
            ExternalChange::RemoveNode { name } => ("delete", Some(ExternalId::Node { name: name.clone() })),
            ExternalChange::RemoveCheck { node, id } => {
                ("delete", Some(ExternalId::Check { node: node.clone(), id: id.clone() }))
            }
            ExternalChange::Deregister { id } => {
                let entry =
                    self.registrations.external_service_by_id(*id).and_then(|service| service.catalog_entry.as_ref());
                ("delete", entry.map(|entry| ExternalId::Service { node: entry.node.clone(), id: entry.id.clone() }))
            }
            written => ("set", written.written_id()),
        };
        let subject = id.map_or_else(|| format!("service {name:?}"), |id| id.to_string());
        TxnError::Stale { verb, subject, refusal }
    }

    fn add_external(&self, id: &ExternalId, results: &mut TxnResults) -> Result<(), TxnError> {
        let record = self.external_record(id).ok_or_else(|| TxnError::ExternalNotFound(id.clone()))?;
        results.push(record_bytes(&record), TxnResult::External(record))
    }
}

impl Store {
    fn existing_key(&self, key: &str) -> Result<&Arc<KvEntry>, TxnError> {
        self.kv(key).ok_or_else(|| TxnError::KeyNotFound(key.to_owned()))
    }

    fn checked_key(&self, what: &'static str, key: &str) -> Result<&Arc<KvEntry>, TxnError> {
        self.kv(key).ok_or_else(|| TxnError::CheckedKeyNotFound { what, key: key.to_owned() })
    }

    /// Adds a key without its value, which the caller knows or did not ask for.
    fn add_key_metadata(&self, key: &str, results: &mut TxnResults) -> Result<(), TxnError> {
        let entry = KvEntry { value: Vec::new(), ..KvEntry::clone(self.existing_key(key)?) };
        results.add(&Arc::new(entry))
    }
}

fn absent(key: &str) -> KvEntry {
    KvEntry {
        key: key.to_owned(),
        value: Vec::new(),
        flags: 0,
        session: None,
        lock_index: 0,
        created_at_index: Index(0),
        modified_at_index: Index(0),
    }
}
