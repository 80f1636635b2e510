//! Nomad's variables. Their items arrive encrypted, and the catalog never reads them.

use super::Store;
use crate::features;
use crate::refusals::{check_cas, invalid};
use crate::watch::modify_indexes::ModifyIndexes;
use crate::{ApplyContext, Namespaces};
use cluster_state::store::lock::variable_key;
use cluster_state::store::variable_history::VariableHistory;
use cluster_state::store::{VARIABLE_BYTES_MAX, key_problem, path_problem};
use cluster_state::{Refusal, Table, Variable, VariableChange};
use model::attribution::Actor;
use std::sync::Arc;

/// Overhead of encrypting a variable's items.
const SEAL_BYTES_MAX: usize = 256;

impl Store {
    pub fn variable(&self, namespace: &str, path: &str) -> Option<&Arc<Variable>> {
        self.variables.get(&(namespace.to_owned(), path.to_owned()))
    }

    /// All variables, ordered by namespace and path.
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

    pub(crate) fn change_variable(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        namespaces: &Namespaces,
        change: &VariableChange,
    ) -> Result<(), Refusal> {
        let (VariableChange::Set { namespace, path, cas, .. } | VariableChange::Delete { namespace, path, cas }) =
            change;
        let key = (namespace.clone(), path.clone());
        let existing = self.variables.get(&key);

        self.check_variable_lock(change)?;
        if let VariableChange::Set { path, .. } = change
            && cluster_state::store::is_job_template(path)
            && at.feature_level < features::JOB_TEMPLATE_VARIABLES
        {
            return Err(invalid(path, "is reserved until every server is upgraded"));
        }
        check_cas(path, *cas, existing.map(|variable| variable.modified_at_index))?;

        match change {
            VariableChange::Set { sealed, .. } => {
                namespaces.check_exists(namespace).map_err(|why| invalid(path, &format!("cannot be set: {why}")))?;
                let variable = written(at, &key, sealed, existing.map(AsRef::as_ref))?;
                self.variables.insert(key, Arc::new(variable));
            }
            VariableChange::Delete { .. } if existing.is_none() => return Ok(()),
            VariableChange::Delete { .. } => {
                self.variables.remove(&key);
            }
        }
        indexes.touch(Table::Variables, at);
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

    /// Records who wrote the variable. `older` is the store as it was before the command.
    pub(crate) fn record_variable_author(&mut self, older: &Self, key: &(String, String), author: Option<&Arc<Actor>>) {
        if let Some(variable) = self.variables.get_mut(key).map(Arc::make_mut) {
            let replaced = older.variables.get(key).map(AsRef::as_ref);
            variable.history = VariableHistory::after(replaced, author.cloned());
        }
    }
}

pub(super) fn keyed(variable: Arc<Variable>) -> ((String, String), Arc<Variable>) {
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
