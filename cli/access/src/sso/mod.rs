//! Single sign-on: `meshctl login` and `logout`, and `meshctl acl auth-method` and `binding-rule`.

pub mod callback;
pub mod login;
pub(crate) mod methods;
pub(crate) mod rules;

use anyhow::{Context, Result};
use cli_base::input::read_text_argument;
use serde_json::Value;

/// The value of `-config`: JSON, `@FILE` or `-`.
pub fn read_config(argument: &str) -> Result<Value> {
    let config = usertext::json::parse(&read_text_argument(argument)?);
    config.context("invalid -config: expected a JSON object, @FILE or -")
}

/// Sets the fields that have a value.
fn with_fields<const N: usize>(mut object: Value, fields: [(&str, Option<String>); N]) -> Value {
    for (field, text) in fields.into_iter().filter(|(_, text)| text.is_some()) {
        object[field] = text.into();
    }
    object
}

/// A field of a reply for a table: a list with commas, a map as pairs.
fn show(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(show).collect::<Vec<_>>().join(","),
        Value::Object(map) => {
            map.iter().map(|(key, to)| format!("{{{key}: {}}}", show(to))).collect::<Vec<_>>().join("; ")
        }
        other => other.to_string(),
    }
}
