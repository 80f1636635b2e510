//! What groups and tasks take from the blocks around them while a file is converted.

use super::{Object, Purpose, Reader};
use crate::budget::STEP;
use hcl_edit::structure::Block;
use job_validation::SharedValues;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// The job, group or task that is being read.
#[derive(Default)]
pub(super) struct Enclosing {
    /// Numbers and flags may refer to these values. JSON has no way to write such a reference.
    pub(super) shared: SharedValues,
    /// The work of copying what each group or task within it inherits.
    copy_work: usize,
}

/// Whether what is nested in a block may depend on this key or block in it.
pub(super) fn is_shared(block: &str, name: &str) -> bool {
    match block {
        "job" => name != "group",
        "group" | "task" => matches!(name, "meta" | "env" | "secret" | "vault"),
        _ => false,
    }
}

impl Reader<'_, '_, '_> {
    /// Begins a job, group or task, whose object has the fields of [`is_shared`]. Returns what to restore after it.
    pub(super) fn enter(&mut self, block: &Block, object: &Object) -> Option<Enclosing> {
        let kind = block.ident.as_str();
        if !matches!(kind, "job" | "group" | "task")
            || !self.scope.try_charge(self.enclosing.copy_work, &block.ident, self.source)
        {
            return None;
        }
        let name = object.get("Name").and_then(Value::as_str).unwrap_or_default();
        let outer = &self.enclosing.shared;
        let shared = match (self.purpose, kind) {
            (Purpose::Display, _) => SharedValues::default(),
            (_, "group") => outer.in_group(name, &texts(object, "Meta")),
            (_, "task") => outer.in_task(name, &texts(object, "Meta"), &texts(object, "Env")),
            _ => self.typed_job(object.clone()).unwrap_or_default().shared_values(),
        };
        let own_work: usize =
            ["Meta", "Secrets", "Vault"].iter().filter_map(|field| object.get(*field)).map(copy_work).sum();
        let inner = Enclosing { shared, copy_work: self.enclosing.copy_work + own_work };
        Some(std::mem::replace(&mut self.enclosing, inner))
    }
}

/// In JSON only tasks have `Vault`. They inherit it setting by setting.
pub(super) fn pass_vault_to_tasks(job: &mut Object) {
    let of_job = job.remove("Vault");
    for group in objects(job, "TaskGroups") {
        inherit_vault(group, of_job.as_ref());
        let of_group = group.remove("Vault");
        objects(group, "Tasks").for_each(|task| inherit_vault(task, of_group.as_ref()));
    }
}

fn inherit_vault(inner: &mut Object, outer: Option<&Value>) {
    let Some(Value::Object(mut settings)) = outer.cloned() else { return };
    if let Some(Value::Object(own)) = inner.remove("Vault") {
        settings.extend(own);
    }
    inner.insert("Vault".to_owned(), settings.into());
}

fn objects<'o>(object: &'o mut Object, list: &str) -> impl Iterator<Item = &'o mut Object> {
    object.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten().filter_map(Value::as_object_mut)
}

fn texts(object: &Object, field: &str) -> BTreeMap<String, String> {
    object.get(field).and_then(|map| BTreeMap::deserialize(map).ok()).unwrap_or_default()
}

fn copy_work(value: &Value) -> usize {
    match value {
        Value::Object(fields) => fields.iter().map(|(key, value)| 2 * (STEP + key.len()) + copy_work(value)).sum(),
        Value::Array(items) => items.iter().map(copy_work).sum(),
        other => 2 * other.as_str().map_or(0, str::len),
    }
}
