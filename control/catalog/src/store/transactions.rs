//! Transactions over keys and machines without an agent: every step takes effect, or none.

use crate::services::external::record_bytes;
use crate::store::check_cas;
use crate::{ApplyContext, Catalog};
use model::store::READ_BYTES_MAX;
use model::{ExternalId, ExternalOp, Index, KvChange, KvEntry, LockSessionId, Refusal, Timestamp, TxnOp, TxnResult};
use std::sync::Arc;

/// Counted for each result, beside its texts.
const RESULT_BYTES: usize = 64;

/// What the steps so far have read, within the limit for one transaction.
#[derive(Default)]
struct TxnResults {
    results: Vec<TxnResult>,
    bytes: usize,
}

impl TxnResults {
    fn add(&mut self, entry: &Arc<KvEntry>) -> Result<(), String> {
        self.push(entry.key.len() + entry.value.len(), TxnResult::Key(Arc::clone(entry)))
    }

    fn push(&mut self, bytes: usize, result: TxnResult) -> Result<(), String> {
        self.bytes += bytes + RESULT_BYTES;
        if self.bytes > READ_BYTES_MAX {
            return Err("this and the operations before it read more than 2 MiB; read less at once".to_owned());
        }
        self.results.push(result);
        Ok(())
    }
}

impl Catalog {
    /// What a transaction finds that changes nothing.
    pub fn read_transaction(&self, ops: &[TxnOp]) -> Result<Vec<TxnResult>, Refusal> {
        self.clone().apply_transaction(ApplyContext { index: self.index, time: Timestamp::default() }, ops)
    }

    /// Takes all steps, also after one has failed, so that the caller learns of every failure. The caller discards
    /// this catalog if there is any.
    pub(crate) fn apply_transaction(&mut self, at: ApplyContext, ops: &[TxnOp]) -> Result<Vec<TxnResult>, Refusal> {
        let (mut results, mut failures) = (TxnResults::default(), Vec::new());
        for (position, op) in (0..).zip(ops) {
            if let Err(reason) = self.apply_op(at, op, &mut results) {
                failures.push((position, reason));
            }
        }
        if failures.is_empty() { Ok(results.results) } else { Err(Refusal::TransactionFailed { failures }) }
    }

    fn apply_op(&mut self, at: ApplyContext, op: &TxnOp, results: &mut TxnResults) -> Result<(), String> {
        let text = |refusal: Refusal| refusal.to_string();
        match op {
            TxnOp::Change(change) => {
                self.change_kv(at, change).map_err(text)?;
                match change {
                    KvChange::Set { key, .. } => self.add_key_metadata(key, results),
                    KvChange::Delete { .. } | KvChange::DeletePrefix { .. } => Ok(()),
                }
            }
            TxnOp::Acquire(write) => {
                self.acquire(at, write).map_err(text)?;
                self.add_key_metadata(&write.key, results)
            }
            TxnOp::Release(write) => {
                self.release(at, write).map_err(text)?;
                self.add_key_metadata(&write.key, results)
            }
            TxnOp::Read { key, must_exist } => match self.kv(key) {
                Some(entry) => results.add(entry),
                None if *must_exist => Err(format!("key {key:?} doesn't exist")),
                None => results.add(&Arc::new(absent(key))),
            },
            TxnOp::ReadPrefix { prefix } => self.kv_prefix(prefix).try_for_each(|entry| results.add(entry)),
            TxnOp::CheckIndex { key, index } => {
                let current = self.existing(key)?.modified_at_index;
                match current == *index {
                    true => self.add_key_metadata(key, results),
                    false => Err(format!("key {key:?} changed last at index {current}, not at {index}")),
                }
            }
            TxnOp::CheckSession { key, session } => match self.existing(key)?.session {
                Some(holder) if holder == *session => self.add_key_metadata(key, results),
                holder => Err(wrong_holder(key, holder, *session)),
            },
            TxnOp::CheckAbsent { key } => match self.kv(key) {
                Some(_) => Err(format!("key {key:?} exists")),
                None => Ok(()),
            },
            TxnOp::External(op) => match &**op {
                ExternalOp::Change { change, cas } => {
                    let (name, modified) = self.last_external_change(change);
                    check_cas(&name, *cas, modified).map_err(text)?;
                    self.change_external(at, change).map_err(text)?;
                    change.written_id().map_or(Ok(()), |id| self.add_external(&id, results))
                }
                ExternalOp::Get(id) => self.add_external(id, results),
            },
        }
    }

    fn existing(&self, key: &str) -> Result<&Arc<KvEntry>, String> {
        self.kv(key).ok_or_else(|| format!("key {key:?} doesn't exist"))
    }

    /// Adds a key without its value, which the caller knows or did not ask for.
    fn add_key_metadata(&self, key: &str, results: &mut TxnResults) -> Result<(), String> {
        let entry = KvEntry { value: Vec::new(), ..KvEntry::clone(self.existing(key)?) };
        results.add(&Arc::new(entry))
    }

    fn add_external(&self, id: &ExternalId, results: &mut TxnResults) -> Result<(), String> {
        let record = self.external_record(id).ok_or_else(|| format!("{id} is not registered through the catalog"))?;
        results.push(record_bytes(&record), TxnResult::External(record))
    }
}

fn wrong_holder(key: &str, holder: Option<LockSessionId>, wanted: LockSessionId) -> String {
    let holder = holder.map_or_else(|| "no session".to_owned(), |holder| format!("session {holder}"));
    format!("key {key:?} is held by {holder}, not by session {wanted}")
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
