//! Reads JSON or HCL into a value. The schema decides later whether a block is an object or an item of a list.

use crate::error::{EntryError, quoted};
use serde::de::{self, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::fmt;

/// Leaves room for comments and indentation around the largest entry.
const TEXT_BYTES_MAX: usize = 512 << 10;

pub(crate) fn parse(text: &str) -> Result<Value, EntryError> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(EntryError::TooLarge { bytes_max: TEXT_BYTES_MAX });
    }
    let text = usertext::encoding::normalize(text);
    let syntax = |line: usize, column, reason: String| {
        let hint = text.lines().nth(line.saturating_sub(1)).and_then(usertext::encoding::lookalike_hint);
        let reason = hint.map_or_else(|| reason.clone(), |hint| format!("{reason}; {hint}"));
        EntryError::Syntax { line, column, reason }
    };
    if text.trim_start().starts_with(['{', '[']) {
        serde_json::from_str(&text).map(|UniqueKeys(value)| value).map_err(|error| {
            let message = error.to_string();
            let reason = message.rsplit_once(" at line ").map_or(message.as_str(), |(reason, _)| reason);
            syntax(error.line(), error.column(), format!("invalid JSON: {reason}"))
        })
    } else {
        let file = hcl1::parse(&text);
        file.map(from_object).map_err(|error| syntax(error.position.line, error.position.column, error.to_string()))
    }
}

/// A label abbreviates a nested object, and a repeated key a list.
fn from_object(object: hcl1::Object) -> Value {
    let mut by_key: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for item in object.items {
        let wrap = |inner, label: hcl1::Key| Value::Object(Map::from_iter([(label.name, inner)]));
        let value = item.labels.into_iter().rev().fold(from_hcl(item.value), wrap);
        by_key.entry(item.key.name).or_default().push(value);
    }
    let single = |values: Vec<Value>| <[Value; 1]>::try_from(values).map_or_else(Value::Array, |[only]| only);
    Value::Object(by_key.into_iter().map(|(key, values)| (key, single(values))).collect())
}

fn from_hcl(value: hcl1::Value) -> Value {
    match value.kind {
        hcl1::Kind::Bool(value) => value.into(),
        hcl1::Kind::Int(number) => number.into(),
        hcl1::Kind::Float(number) => number.into(),
        hcl1::Kind::String(text) => text.into(),
        hcl1::Kind::List(items) => items.into_iter().map(from_hcl).collect(),
        hcl1::Kind::Object(object) => from_object(object),
    }
}

/// JSON in which no object has a key twice. `Value` would keep the last one and drop the others unseen.
struct UniqueKeys(Value);

struct UniqueKeysVisitor;

impl<'de> Deserialize<'de> for UniqueKeys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(UniqueKeysVisitor).map(Self)
    }
}

macro_rules! visit_scalars {
    ($($method:ident: $scalar:ty),*) => {
        $(fn $method<E>(self, value: $scalar) -> Result<Value, E> {
            Ok(value.into())
        })*
    };
}

impl<'de> Visitor<'de> for UniqueKeysVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    visit_scalars!(visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_f64: f64, visit_str: &str);

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(UniqueKeys(item)) = access.next_element()? {
            items.push(item);
        }
        Ok(items.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some((key, UniqueKeys(value))) = access.next_entry::<String, _>()? {
            if object.contains_key(&key) {
                return Err(de::Error::custom(format!("key {} is set twice; remove one", quoted(&key))));
            }
            object.insert(key, value);
        }
        Ok(object.into())
    }
}
