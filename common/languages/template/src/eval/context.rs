//! The state of a rendering that functions can access: inputs, budget, dependencies and caches.

use crate::Inputs;
use crate::data::{Content, Dependency, Fetched};
use crate::eval::budget::Budget;
use crate::eval::value::{Entries, Map, NestingError, Value};
use crate::pattern::Pattern;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

/// An error without its position; the caller knows the current line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EvalError(pub String);

impl EvalError {
    pub fn new(reason: impl Into<String>) -> Self {
        EvalError(reason.into())
    }

    /// The data source returned another kind of data than requested, which is a bug in it.
    pub fn unexpected_content() -> Self {
        EvalError::new("the data source returned an unexpected kind of data")
    }
}

impl From<NestingError> for EvalError {
    fn from(NestingError(reason): NestingError) -> Self {
        EvalError::new(reason)
    }
}

/// The name of a function and its arguments.
type Call = (&'static str, Vec<Arc<[u8]>>);

pub struct Context<'a> {
    pub inputs: &'a Inputs<'a>,
    pub budget: Budget,
    pub dependencies: BTreeSet<Dependency>,
    pub pending: BTreeSet<Dependency>,
    /// The last key that a map did not have.
    pub absent_key: Option<String>,
    /// The scratch map, shared by the whole rendering.
    pub scratch: Value,
    /// Results of the functions that request data.
    pub query_results: BTreeMap<Call, Value>,
    /// The cluster's datacenters, once they have been fetched.
    pub datacenters: Option<Vec<String>>,
    /// Data that is read again for each of many records.
    shared: BTreeMap<Dependency, Option<Rc<Content>>>,
    patterns: BTreeMap<String, Rc<Pattern>>,
    undo_log: UndoLog,
}

/// The modified maps with their original entries, by address.
///
/// Modifications can create cycles, which would leak, and chains that are too long to be dropped recursively. So the
/// log keeps these maps alive, and restores them when the rendering ends.
#[derive(Default)]
struct UndoLog(BTreeMap<*const Map, (Arc<Map>, Arc<Entries>)>);

impl Drop for UndoLog {
    fn drop(&mut self) {
        for (map, original) in self.0.values() {
            map.modify(|entries| *entries = Arc::clone(original));
        }
    }
}

impl<'a> Context<'a> {
    pub fn note_absent_key(&mut self, key: &str) {
        const KEY_CHARS_MAX: usize = 64;
        self.absent_key = Some(key.chars().take(KEY_CHARS_MAX).collect());
    }

    pub fn new(inputs: &'a Inputs<'a>) -> Self {
        Self {
            inputs,
            budget: Budget::default(),
            dependencies: BTreeSet::new(),
            pending: BTreeSet::new(),
            absent_key: None,
            scratch: Value::Scratch(Arc::default()),
            query_results: BTreeMap::new(),
            datacenters: None,
            shared: BTreeMap::new(),
            patterns: BTreeMap::new(),
            undo_log: UndoLog::default(),
        }
    }

    /// Requests data and records the dependency. `None` if it does not exist, or is not available yet. In the latter
    /// case rendering continues only to find other missing data, and its result is discarded.
    pub fn fetch(&mut self, dependency: &Dependency) -> Result<Option<Content>, EvalError> {
        self.budget.step(dependency.steps())?;
        let fetched = self.inputs.data.fetch(dependency);
        self.dependencies.insert(dependency.clone());
        match fetched {
            Fetched::Found(content) => self.budget.step(content.steps()).map(|()| Some(content)),
            Fetched::Absent => Ok(None),
            Fetched::Pending => {
                self.wait_for(dependency);
                Ok(None)
            }
            Fetched::Refused(reason) => Err(EvalError(reason)),
        }
    }

    /// Like [`Self::fetch`], but the rendering also waits for data that does not exist.
    pub fn require(&mut self, dependency: &Dependency) -> Result<Option<Content>, EvalError> {
        let content = self.fetch(dependency)?;
        if content.is_none() {
            self.wait_for(dependency);
        }
        Ok(content)
    }

    /// Like [`Self::fetch`], but requests and charges for the data only once per rendering.
    pub fn fetch_shared(&mut self, dependency: &Dependency) -> Result<Option<Rc<Content>>, EvalError> {
        if let Some(known) = self.shared.get(dependency) {
            return Ok(known.clone());
        }
        let content = self.fetch(dependency)?.map(Rc::new);
        self.shared.insert(dependency.clone(), content.clone());
        Ok(content)
    }

    pub fn wait_for(&mut self, missing: &Dependency) {
        self.pending.insert(missing.clone());
    }

    /// Compiles a regular expression, once per rendering.
    pub fn pattern(&mut self, source: &str) -> Result<Rc<Pattern>, EvalError> {
        if let Some(pattern) = self.patterns.get(source) {
            return Ok(Rc::clone(pattern));
        }
        let pattern = Rc::new(Pattern::compile(source, &mut self.budget)?);
        self.patterns.insert(source.to_owned(), Rc::clone(&pattern));
        Ok(pattern)
    }

    /// Sets or removes an entry in place, as in Go: every reference to the map sees the change.
    pub fn set_entry(&mut self, map: &Arc<Map>, key: &str, value: Option<Value>) -> Result<(), EvalError> {
        value.iter().try_for_each(Value::check_storable)?;
        self.budget.step(12)?;
        self.budget.allocate(key.len() + 96)?;
        self.undo_log.0.entry(Arc::as_ptr(map)).or_insert_with(|| (Arc::clone(map), map.entries()));
        map.modify(|entries| {
            // The log, or a loop over the map, keeps the entries that it has seen.
            if Arc::strong_count(entries) > 1 {
                self.budget.allocate(Map::weight_of(entries))?;
            }
            match value {
                Some(value) => Arc::make_mut(entries).insert(key.to_owned(), value),
                None => Arc::make_mut(entries).remove(key),
            };
            Ok(())
        })
    }
}
