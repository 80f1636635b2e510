//! Functions that read the key/value store and the task's files.

use super::query::Query;
use crate::data::{Content, Dependency, KeyValue};
use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;
use crate::functions::args::{list_of, string, text};
use crate::functions::{CallResult, Cost, Table};
use std::sync::Arc;

pub const TABLES: &[Table] = &[(
    Cost::Query,
    &[
        ("file", 1, 1, file),
        ("key", 1, 1, key),
        ("keyOrDefault", 2, 2, |c, args| {
            Ok(optional_key(c, &args[0])?.filter(Value::is_true).unwrap_or_else(|| args[1].clone()))
        }),
        ("keyExists", 1, 1, |c, args| Ok(Value::Bool(optional_key(c, &args[0])?.is_some()))),
        ("ls", 1, 1, |c, args| list_of(pairs(c, &args[0], is_child)?.1)),
        ("safeLs", 1, 1, |c, args| required_pairs(c, &args[0], is_child)),
        ("tree", 1, 1, |c, args| list_of(pairs(c, &args[0], is_descendant)?.1)),
        ("safeTree", 1, 1, |c, args| required_pairs(c, &args[0], is_descendant)),
    ],
)];

fn file(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let path = string(&args[0])?;
    let wanted = Dependency::File(path.to_owned());
    match context.fetch(&wanted)? {
        Some(Content::Bytes(bytes)) => text(bytes),
        Some(_) => Err(EvalError::unexpected_content()),
        None if context.pending.contains(&wanted) => text(""),
        None => Err(EvalError(format!("file {path:?} not found in the task's directory"))),
    }
}

/// Parses `path?ns=default@datacenter`. All datacenters of a cluster share its keys.
fn path_of<'a>(context: &mut Context<'_>, value: &'a Value) -> Result<&'a str, EvalError> {
    let text = string(value)?;
    // A `?` without a parameter after it is part of the key.
    let has_parameters = text.split_once('?').is_some_and(|(_, rest)| rest.contains('='));
    let query = Query::parse(text, if has_parameters { "?@" } else { "@" })?;
    query.check_no_namespace("keys")?;
    query.check_datacenter(context)?;
    match query.subject.trim_start_matches('/') {
        "" => Err(EvalError::new("the path is empty")),
        path => Ok(path),
    }
}

fn keys_of(content: Option<Content>) -> Result<Vec<KeyValue>, EvalError> {
    match content {
        Some(Content::Keys(keys)) => Ok(keys),
        Some(_) => Err(EvalError::unexpected_content()),
        None => Ok(Vec::new()),
    }
}

/// The value of a key. If it does not exist, rendering waits for it, as in consul-template.
fn key(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let wanted = Dependency::Key(path_of(context, &args[0])?.to_owned());
    let found = keys_of(context.fetch(&wanted)?)?.pop();
    if found.is_none() {
        context.wait_for(&wanted);
    }
    text(found.unwrap_or_default().value)
}

fn optional_key(context: &mut Context<'_>, path: &Value) -> Result<Option<Value>, EvalError> {
    let wanted = Dependency::Key(path_of(context, path)?.to_owned());
    Ok(keys_of(context.fetch(&wanted)?)?.pop().map(|key| Value::text(key.value)))
}

fn is_child(name: &str) -> bool {
    !name.is_empty() && !name.contains('/')
}

fn is_descendant(name: &str) -> bool {
    !name.is_empty() && !name.ends_with('/')
}

/// The keys below a prefix whose names relative to it are wanted.
fn pairs(
    context: &mut Context<'_>,
    path: &Value,
    is_wanted: fn(&str) -> bool,
) -> Result<(Dependency, Vec<Value>), EvalError> {
    let prefix = path_of(context, path)?.trim_end_matches('/');
    let wanted = Dependency::KeyPrefix(prefix.to_owned());
    let source = Arc::new(wanted.clone());
    let record = |key: &KeyValue| {
        let name = key.path.strip_prefix(prefix)?.strip_prefix('/').filter(|name| is_wanted(name))?;
        let fields =
            vec![("Path", Value::text(&key.path)), ("Key", Value::text(name)), ("Value", Value::text(&key.value))];
        Some(Value::record("KeyPair", fields).with_source(&source))
    };
    let records = keys_of(context.fetch(&wanted)?)?.iter().filter_map(record).collect();
    Ok((wanted, records))
}

/// Like [`pairs`], but rendering waits while there are none, so that deleted keys do not empty a file.
fn required_pairs(context: &mut Context<'_>, path: &Value, is_wanted: fn(&str) -> bool) -> CallResult {
    let (wanted, records) = pairs(context, path, is_wanted)?;
    if records.is_empty() {
        context.wait_for(&wanted);
    }
    list_of(records)
}
