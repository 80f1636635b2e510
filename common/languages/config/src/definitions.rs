//! Consul's service and check definitions. HCL cannot tell one block from a list of them, and Consul converts between
//! strings and numbers; this settles both, so that a definition has the shape of a registration in the HTTP API.

use document::syntax::tree::{Entry, Kind, Position, Value};
use serde_json::Value as Json;
use std::collections::BTreeMap;

/// Fields whose blocks repeat.
const LISTS: [&str; 4] = ["checks", "ports", "upstreams", "paths"];
/// Fields that map names to strings.
const STRING_MAPS: [&str; 2] = ["meta", "header"];
const NUMBERS: [&str; 7] = [
    "port",
    "passing",
    "warning",
    "success_before_passing",
    "failures_before_warning",
    "failures_before_critical",
    "output_max_size",
];
const FLAGS: [&str; 7] = [
    "enable_tag_override",
    "tls_skip_verify",
    "disable_redirects",
    "grpc_use_tls",
    "tcp_use_tls",
    "h2ping_use_tls",
    "native",
];

/// The definitions in the value of `service`, `services`, `check` or `checks`, each a map with unique keys. The error
/// is the position of a value that is not a block, or that is computed.
pub(crate) fn normalize(value: Value) -> Result<Vec<Value>, Position> {
    match value.kind {
        Kind::Map(entries) => Ok(vec![Value { at: value.at, kind: Kind::Map(fields(entries, "")?) }]),
        Kind::List(items) => {
            Ok(items.into_iter().map(normalize).collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect())
        }
        _ => Err(value.at),
    }
}

pub(crate) fn to_json(value: &Value) -> Json {
    match &value.kind {
        Kind::Text(text) | Kind::Template(text) => text.as_str().into(),
        Kind::Number(text) => serde_json::from_str(text).unwrap_or_else(|_| text.as_str().into()),
        Kind::Bool(flag) => (*flag).into(),
        Kind::List(items) => items.iter().map(to_json).collect(),
        Kind::Map(entries) => entries.iter().map(|entry| (entry.key.clone(), to_json(&entry.value))).collect(),
        Kind::Computed => Json::Null,
    }
}

/// The fields of the block `parent`, with those of one name combined.
fn fields(entries: Vec<Entry>, parent: &str) -> Result<Vec<Entry>, Position> {
    let mut by_key: BTreeMap<String, (Position, Vec<Value>)> = BTreeMap::new();
    for entry in entries {
        by_key.entry(entry.key).or_insert((entry.at, Vec::new())).1.push(entry.value);
    }
    let combine = |(key, (at, values)): (String, (Position, Vec<Value>))| {
        let kind = field(&key.to_ascii_lowercase(), parent, values)?;
        Ok(Entry { key, at, value: Value { at, kind }, ignores_case: false })
    };
    by_key.into_iter().map(combine).collect()
}

fn field(key: &str, parent: &str, mut values: Vec<Value>) -> Result<Kind, Position> {
    if !values.iter().all(has_blocks) {
        return match values.pop() {
            Some(last) => plain(key, parent, last),
            None => Ok(Kind::List(Vec::new())),
        };
    }
    let mut blocks = Vec::new();
    for value in values {
        match value.kind {
            Kind::List(items) => blocks.extend(items),
            _ => blocks.push(value),
        }
    }
    if LISTS.contains(&key) || (key == "check" && blocks.len() > 1) {
        return normalize(Value { at: Position::default(), kind: Kind::List(blocks) }).map(Kind::List);
    }
    let mut entries = Vec::new();
    for block in blocks {
        let Kind::Map(more) = block.kind else { return Err(block.at) };
        entries.extend(more);
    }
    fields(entries, key).map(Kind::Map)
}

/// Whether the value is a block, or a list that begins with one.
fn has_blocks(value: &Value) -> bool {
    match &value.kind {
        Kind::List(items) => items.first().is_some_and(|item| matches!(item.kind, Kind::Map(_))),
        kind => matches!(kind, Kind::Map(_)),
    }
}

/// A scalar or a list of them, converted to the field's type.
fn plain(key: &str, parent: &str, value: Value) -> Result<Kind, Position> {
    let is_text = STRING_MAPS.contains(&parent) || matches!(key, "id" | "name" | "tags" | "args");
    if let Kind::List(items) = value.kind {
        let mut converted = Vec::new();
        for item in items {
            converted.push(Value { at: item.at, kind: plain(key, parent, item)? });
        }
        return Ok(Kind::List(converted));
    }
    let text = value.scalar().ok_or(value.at)?;
    if is_text {
        Ok(Kind::Text(text.to_owned()))
    } else if NUMBERS.contains(&key)
        && let Ok(number) = text.parse::<u32>()
    {
        Ok(Kind::Number(number.to_string()))
    } else if FLAGS.contains(&key)
        && let Ok(flag) = usertext::scalar::go_bool(text)
    {
        Ok(Kind::Bool(flag))
    } else {
        Ok(value.kind)
    }
}
