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
    if text.trim_start().starts_with(['{', '[']) {
        match serde_json::from_str(&text) {
            Ok(UniqueKeys(value)) => Ok(value),
            Err(error) => {
                let message = error.to_string();
                let reason = message.rsplit_once(" at line ").map_or(message.as_str(), |(reason, _)| reason);
                Err(syntax_error(&text, error.line(), error.column(), format!("invalid JSON: {reason}")))
            }
        }
    } else {
        match hcl1::parse(&text) {
            Ok(file) => Ok(from_object(file)),
            Err(error) => Err(syntax_error(&text, error.position.line, error.position.column, error.to_string())),
        }
    }
}

fn syntax_error(text: &str, line: usize, column: usize, mut reason: String) -> EntryError {
    if let Some(hint) = text.lines().nth(line.saturating_sub(1)).and_then(usertext::encoding::lookalike_hint) {
        reason = format!("{reason}; {hint}");
    }
    EntryError::Syntax { line, column, reason }
}

/// A label abbreviates a nested object, and a repeated key a list.
fn from_object(object: hcl1::Object) -> Value {
    let mut by_key: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for item in object.items {
        let mut value = from_hcl(item.value);
        for label in item.labels.into_iter().rev() {
            value = Value::Object(Map::from_iter([(label.name, value)]));
        }
        by_key.entry(item.key.name).or_default().push(value);
    }
    let mut members = Map::new();
    for (key, mut values) in by_key {
        let value = if values.len() == 1 { values.remove(0) } else { Value::Array(values) };
        members.insert(key, value);
    }
    Value::Object(members)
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
