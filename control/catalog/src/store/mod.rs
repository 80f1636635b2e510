//! The key-value store, variables and autopilot settings, which change only at the request of a user or a task.

pub(crate) mod lock_timers;
pub(crate) mod locks;
pub(crate) mod transactions;

use crate::{ApplyContext, Catalog};
use model::store::lock::{VARIABLE_LOCK_PREFIX, variable_key};
use model::store::{KV_VALUE_BYTES_MAX, VARIABLE_BYTES_MAX, key_problem, path_problem};
use model::{Autopilot, Index, KvChange, KvEntry, Refusal, Table, Variable, VariableChange};
use std::ops::Bound;
use std::sync::Arc;

/// Overhead of encrypting a variable's items.
const SEAL_BYTES_MAX: usize = 256;
/// Maximum number of keys, so that a runaway script cannot fill every server's memory.
const KEYS_MAX: usize = 1 << 20;

impl Catalog {
    pub fn kv(&self, key: &str) -> Option<&Arc<KvEntry>> {
        self.kv.get(key)
    }

    /// All entries whose key begins with `prefix`, ordered by key.
    pub fn kv_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Arc<KvEntry>> + 'a {
        let from = self.kv.range::<_, str>((Bound::Included(prefix), Bound::Unbounded));
        from.take_while(move |(key, _)| key.starts_with(prefix)).map(|(_, entry)| entry)
    }

    /// The index at which the result of [`Catalog::kv_prefix`] last changed. A deletion raises it
    /// for every prefix.
    pub fn kv_prefix_index(&self, prefix: &str) -> Index {
        let newest = self.kv_prefix(prefix).map(|entry| entry.modified_at_index).max();
        newest.unwrap_or_default().max(self.kv_deleted)
    }

    pub fn variable(&self, namespace: &str, path: &str) -> Option<&Arc<Variable>> {
        self.variables.get(&(namespace.to_owned(), path.to_owned()))
    }

    /// Ordered by namespace and path.
    pub fn variables(&self) -> impl Iterator<Item = &Arc<Variable>> {
        self.variables.values()
    }

    /// The variables of a namespace whose path begins with `prefix`, ordered by path.
    pub fn variables_below<'a>(
        &'a self,
        namespace: &'a str,
        prefix: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Variable>> + 'a {
        let from = self.variables.range((namespace.to_owned(), prefix.to_owned())..).map(|(_, variable)| variable);
        from.take_while(move |variable| variable.namespace == namespace && variable.path.starts_with(prefix))
    }

    pub fn autopilot(&self) -> &Autopilot {
        &self.autopilot
    }

    pub(crate) fn change_kv(&mut self, at: ApplyContext, change: &KvChange) -> Result<(), Refusal> {
        match change {
            KvChange::Set { key, value, flags, cas } => self.set_key(at, key, value, *flags, *cas)?,
            // As in Consul, a key that is gone already needs no deletion, whatever its index was.
            KvChange::Delete { key, .. } if self.kv(key).is_none() => {}
            KvChange::Delete { key, cas } => {
                check_cas(key, *cas, self.kv(key).map(|entry| entry.modified_at_index))?;
                self.delete_keys(at, vec![key.clone()]);
            }
            KvChange::DeletePrefix { prefix } => {
                // The locks of variables are not keys to clients.
                let keys = self.kv_prefix(prefix).map(|entry| &entry.key);
                let keys = keys.filter(|key| !key.starts_with(VARIABLE_LOCK_PREFIX)).cloned().collect();
                self.delete_keys(at, keys);
            }
        }
        Ok(())
    }

    fn set_key(
        &mut self,
        at: ApplyContext,
        key: &str,
        value: &[u8],
        flags: u64,
        cas: Option<Index>,
    ) -> Result<(), Refusal> {
        check_cas(key, cas, self.kv(key).map(|entry| entry.modified_at_index))?;
        let entry = self.written_key(at, key, value, flags)?;
        self.put_key(at, entry);
        Ok(())
    }

    /// The entry of the key with a new value; its lock holder stays the same.
    pub(crate) fn written_key(
        &self,
        at: ApplyContext,
        key: &str,
        value: &[u8],
        flags: u64,
    ) -> Result<KvEntry, Refusal> {
        if let Some(problem) = key_problem(key) {
            return Err(invalid(key, problem));
        }
        if value.len() > KV_VALUE_BYTES_MAX {
            // Vault looks for "Value exceeds".
            return Err(invalid(key, "cannot be set: Value exceeds 512 KiB"));
        }
        let existing = self.kv.get(key);
        if existing.is_none() && self.kv.len() >= KEYS_MAX {
            return Err(invalid(key, "reached the limit of 1048576 keys; delete some first"));
        }
        Ok(KvEntry {
            key: key.to_owned(),
            value: value.to_vec(),
            flags,
            session: existing.and_then(|entry| entry.session),
            lock_index: existing.map_or(0, |entry| entry.lock_index),
            created_at_index: existing.map_or(at.index, |entry| entry.created_at_index),
            modified_at_index: at.index,
        })
    }

    pub(crate) fn put_key(&mut self, at: ApplyContext, entry: KvEntry) {
        self.kv.insert(entry.key.as_str().into(), Arc::new(entry));
        self.touch(Table::Kv, at);
    }

    pub(crate) fn delete_keys(&mut self, at: ApplyContext, keys: Vec<String>) {
        let before = self.kv.len();
        for key in keys {
            if let Some(session) = self.kv.remove(key.as_str()).and_then(|entry| entry.session) {
                self.unindex_lock(session, &key);
            }
        }
        if self.kv.len() < before {
            self.kv_deleted = at.index;
            self.touch(Table::Kv, at);
        }
    }

    pub(crate) fn change_variable(&mut self, at: ApplyContext, change: &VariableChange) -> Result<(), Refusal> {
        let (VariableChange::Set { namespace, path, cas, .. } | VariableChange::Delete { namespace, path, cas }) =
            change;
        let key = (namespace.clone(), path.clone());
        let existing = self.variables.get(&key);
        self.check_variable_lock(change)?;
        if let VariableChange::Set { path, .. } = change
            && model::store::is_job_template(path)
            && self.feature_level() < model::features::JOB_TEMPLATE_VARIABLES
        {
            return Err(invalid(path, "is reserved until every server is upgraded"));
        }
        check_cas(path, *cas, existing.map(|variable| variable.modified_at_index))?;
        match change {
            VariableChange::Set { sealed, .. } => {
                self.check_namespace(namespace).map_err(|why| invalid(path, &format!("cannot be set: {why}")))?;
                let variable = written(at, &key, sealed, existing.map(AsRef::as_ref))?;
                self.variables.insert(key, Arc::new(variable));
            }
            VariableChange::Delete { .. } if existing.is_none() => return Ok(()),
            VariableChange::Delete { .. } => drop(self.variables.remove(&key)),
        }
        self.touch(Table::Variables, at);
        Ok(())
    }

    /// Checks that the change comes from the holder of the variable's lock. Only when the command
    /// is applied is it certain who that is.
    fn check_variable_lock(&self, change: &VariableChange) -> Result<(), Refusal> {
        let (namespace, path, claimed) = match change {
            VariableChange::Set { namespace, path, lock, .. } => (namespace, path, *lock),
            VariableChange::Delete { namespace, path, .. } => (namespace, path, None),
        };
        let key = variable_key(namespace, path);
        let holder = self.kv(&key).and_then(|entry| entry.session);
        if holder == claimed { Ok(()) } else { Err(Refusal::KeyLocked { key }) }
    }

    pub(crate) fn set_autopilot(
        &mut self,
        at: ApplyContext,
        wanted: &Autopilot,
        cas: Option<Index>,
    ) -> Result<(), Refusal> {
        check_cas("autopilot", cas, Some(self.autopilot.modified_at_index))?;
        self.autopilot = Autopilot { modified_at_index: at.index, ..wanted.clone() };
        self.touch(Table::Cluster, at);
        Ok(())
    }
}

pub(crate) fn keyed(variable: Arc<Variable>) -> ((String, String), Arc<Variable>) {
    ((variable.namespace.clone(), variable.path.clone()), variable)
}

fn written(
    at: ApplyContext,
    key: &(String, String),
    sealed: &[u8],
    existing: Option<&Variable>,
) -> Result<Variable, Refusal> {
    let (namespace, path) = key;
    if let Some(problem) = key_problem(namespace) {
        return Err(invalid(namespace, problem));
    }
    if let Some(problem) = path_problem(path) {
        return Err(invalid(path, problem));
    }
    if sealed.len() > VARIABLE_BYTES_MAX + SEAL_BYTES_MAX {
        return Err(invalid(path, "items exceed the limit of 64 KiB"));
    }
    Ok(Variable {
        namespace: namespace.clone(),
        path: path.clone(),
        sealed: sealed.to_vec(),
        created_at: existing.map_or(at.time, |existing| existing.created_at),
        modified_at: at.time,
        created_at_index: existing.map_or(at.index, |existing| existing.created_at_index),
        modified_at_index: at.index,
        history: Default::default(),
    })
}

/// Checks a compare-and-set index. `current` is `None` if the entry does not exist, which counts as 0.
pub(crate) fn check_cas(name: &str, cas: Option<Index>, current: Option<Index>) -> Result<(), Refusal> {
    let current = current.unwrap_or_default();
    match cas {
        Some(expected) if expected != current => Err(Refusal::CasMismatch { name: name.to_owned(), expected, current }),
        _ => Ok(()),
    }
}

pub(crate) fn invalid(name: &str, reason: &str) -> Refusal {
    let shown = name.chars().take(80).collect();
    Refusal::StoreInvalid { name: shown, reason: reason.to_owned() }
}
