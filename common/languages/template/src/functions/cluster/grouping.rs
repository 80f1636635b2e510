//! Functions that group keys and instances.

use crate::eval::context::{Context, EvalError};
use crate::eval::value::{Entries, Map, Record, Value};
use crate::functions::args::{field, int, list, map, string};
use crate::functions::{CallResult, Cost, Table};
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::sync::Arc;

pub const TABLES: &[Table] = &[(
    Cost::Shallow,
    &[("byKey", 1, 1, by_key), ("byTag", 1, 1, by_tag), ("byPort", 1, 1, by_port), ("byMeta", 2, 2, by_meta)],
)];

#[derive(Default)]
struct Groups(BTreeMap<String, Vec<Value>>);

impl Groups {
    fn add(&mut self, context: &mut Context<'_>, name: &str, item: Value) -> Result<(), EvalError> {
        context.budget.step(6)?;
        context.budget.allocate(name.len() + 96)?;
        self.0.entry(name.to_owned()).or_default().push(item);
        Ok(())
    }

    fn into_lists(self) -> Result<Entries, EvalError> {
        self.0.into_iter().map(|(name, items)| Ok((name, Value::list(items)?))).try_collect_map()
    }
}

/// Groups pairs by the first part of their keys. Within each group, the rest is the key.
fn by_key(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let mut groups: BTreeMap<&str, Entries> = BTreeMap::new();
    for pair in list(&args[0])? {
        let key = string(field(pair, "Key")?)?;
        context.budget.allocate(2 * key.len() + 1024)?;
        if let Some((group, rest)) = key.split_once('/') {
            let path = field(pair, "Path")?.clone();
            let value = field(pair, "Value")?.clone();
            let fields = vec![("Path", path), ("Key", Value::text(rest)), ("Value", value)];
            let source = if let Value::Record(record) = pair { record.source.clone() } else { None };
            let pair = Value::Record(Arc::new(Record { name: "KeyPair", fields, shown_as: None, source }));
            groups.entry(group).or_default().insert(rest.to_owned(), pair);
        }
    }
    let groups = groups.into_iter().map(|(group, pairs)| Ok((group.to_owned(), Value::map(pairs)?)));
    Ok(Value::map(groups.collect::<Result<_, EvalError>>()?)?)
}

fn by_tag(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let mut groups = Groups::default();
    for service in list(&args[0])? {
        for tag in list(field(service, "Tags")?)? {
            groups.add(context, string(tag)?, service.clone())?;
        }
    }
    Ok(Value::map(groups.into_lists()?)?)
}

fn by_port(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let mut groups = Groups::default();
    for service in list(&args[0])? {
        groups.add(context, &int(field(service, "Port")?)?.to_string(), service.clone())?;
    }
    Ok(Value::integer_map(groups.into_lists()?)?)
}

/// Groups services by one or more metadata keys: `byMeta "version,rank|int"`, where `|int` sorts
/// numerically.
fn by_meta(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let mut groups = Groups::default();
    for service in list(&args[1])? {
        let meta = map(field(service, "ServiceMeta")?)?;
        let mut parts = Vec::new();
        for key in string(&args[0])?.split(',') {
            let part = group_part(meta, key)?;
            context.budget.step(8 + (key.len() + part.len()) / 2)?;
            parts.push(part);
        }
        groups.add(context, &parts.join("_"), service.clone())?;
    }
    Ok(Value::map(groups.into_lists()?)?)
}

/// Part of a group's name, in consul-template's format.
fn group_part(meta: &Map, key: &str) -> Result<String, EvalError> {
    let (name, is_number) = match key.strip_suffix("|int") {
        Some(name) => (name, true),
        None => (key, false),
    };
    let Some(value) = meta.get(name).filter(Value::is_true) else {
        return Ok(if is_number { "00000".to_owned() } else { sanitized(&format!("_no_{name}_")) });
    };
    let value = string(&value)?;
    if !is_number {
        return Ok(sanitized(value));
    }
    match value.parse::<i64>() {
        Ok(number) => Ok(format!("{number:05}")),
        Err(_) => Err(EvalError(format!("invalid meta {name} {value:?}: expected an integer"))),
    }
}

fn sanitized(text: &str) -> String {
    text.replace(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-', "_")
}
