//! Transactions over keys and external services: every operation takes effect, or none.

use crate::services::external::record_bytes;
use crate::store::check_cas;
use crate::{ApplyContext, Catalog};
use model::store::READ_BYTES_MAX;
use model::{ExternalId, ExternalOp, Index, KvChange, KvEntry, LockSessionId, Refusal, Timestamp, TxnOp, TxnResult};
use std::sync::Arc;

/// Counted for each result, beside its texts.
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
    #[error("key {key:?} was last modified at index {current}, not at {expected}")]
    IndexMismatch { key: String, current: Index, expected: Index },
    #[error("key {key:?} is held by no session, not by session {expected}")]
    NotLocked { key: String, expected: LockSessionId },
    #[error("key {key:?} is held by session {holder}, not by session {expected}")]
    WrongHolder { key: String, holder: LockSessionId, expected: LockSessionId },
    #[error("{0} is not registered through the catalog")]
    ExternalNotFound(ExternalId),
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
        self.clone().apply_transaction(ApplyContext { index: self.index, time: Timestamp::default() }, ops)
    }

    /// Applies all operations, also after one has failed, so that the caller learns of every failure. The caller
    /// discards this catalog if there is any.
    pub(crate) fn apply_transaction(&mut self, at: ApplyContext, ops: &[TxnOp]) -> Result<Vec<TxnResult>, Refusal> {
        let (mut results, mut failures) = (TxnResults::default(), Vec::new());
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
                self.change_kv(at, change)?;
                match change {
                    KvChange::Set { key, .. } => self.add_key_metadata(key, results),
                    KvChange::Delete { .. } | KvChange::DeletePrefix { .. } => Ok(()),
                }
            }
            TxnOp::Acquire(write) => {
                self.acquire(at, write)?;
                self.add_key_metadata(&write.key, results)
            }
            TxnOp::Release(write) => {
                self.release(at, write)?;
                self.add_key_metadata(&write.key, results)
            }
            TxnOp::Read { key, must_exist } => match self.kv(key) {
                Some(entry) => results.add(entry),
                None if *must_exist => Err(TxnError::KeyNotFound(key.clone())),
                None => results.add(&Arc::new(absent(key))),
            },
            TxnOp::ReadPrefix { prefix } => self.kv_prefix(prefix).try_for_each(|entry| results.add(entry)),
            TxnOp::CheckIndex { key, index } => {
                let current = self.existing(key)?.modified_at_index;
                if current == *index {
                    self.add_key_metadata(key, results)
                } else {
                    Err(TxnError::IndexMismatch { key: key.clone(), current, expected: *index })
                }
            }
            TxnOp::CheckSession { key, session } => match self.existing(key)?.session {
                Some(holder) if holder == *session => self.add_key_metadata(key, results),
                Some(holder) => Err(TxnError::WrongHolder { key: key.clone(), holder, expected: *session }),
                None => Err(TxnError::NotLocked { key: key.clone(), expected: *session }),
            },
            TxnOp::CheckAbsent { key } => match self.kv(key) {
                Some(_) => Err(TxnError::KeyExists(key.clone())),
                None => Ok(()),
            },
            TxnOp::External(op) => match &**op {
                ExternalOp::Change { change, cas } => {
                    let (name, modified) = self.last_external_change(change);
                    check_cas(&name, *cas, modified)?;
                    self.change_external(at, change)?;
                    change.written_id().map_or(Ok(()), |id| self.add_external(&id, results))
                }
                ExternalOp::Get(id) => self.add_external(id, results),
            },
        }
    }

    fn existing(&self, key: &str) -> Result<&Arc<KvEntry>, TxnError> {
        self.kv(key).ok_or_else(|| TxnError::KeyNotFound(key.to_owned()))
    }

    /// Adds a key without its value, which the caller knows or did not ask for.
    fn add_key_metadata(&self, key: &str, results: &mut TxnResults) -> Result<(), TxnError> {
        let entry = KvEntry { value: Vec::new(), ..KvEntry::clone(self.existing(key)?) };
        results.add(&Arc::new(entry))
    }

    fn add_external(&self, id: &ExternalId, results: &mut TxnResults) -> Result<(), TxnError> {
        let record = self.external_record(id).ok_or_else(|| TxnError::ExternalNotFound(id.clone()))?;
        results.push(record_bytes(&record), TxnResult::External(record))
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
