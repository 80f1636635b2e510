//! Reads fields of the API's answers by name. A server of another version may leave out a field; tables then
//! show an empty cell.

use serde_json::Value;
use std::time::{SystemTime, UNIX_EPOCH};

/// A field as text: strings, numbers and booleans; empty for anything else.
pub fn text(value: &Value, field: &str) -> String {
    match &value[field] {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        Value::Bool(flag) => flag.to_string(),
        _ => String::new(),
    }
}

pub fn number(value: &Value, field: &str) -> u64 {
    value[field].as_u64().unwrap_or(0)
}

pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The entries of an object, sorted by key.
pub fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// A list of strings, joined.
pub fn joined(value: &Value) -> String {
    list(value).iter().filter_map(Value::as_str).collect::<Vec<_>>().join(",")
}

/// The current time in nanoseconds since the epoch.
pub fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

/// Prints the value as JSON, or through the template that was given with `-t`.
pub fn print_json(value: &Value) {
    match crate::output::go_template::render_if_set(value) {
        None => println!("{value:#}"),
        Some(Ok(text)) => crate::output::print_document(&text),
        Some(Err(error)) => {
            eprintln!("Error: {error:#}");
            std::process::exit(1);
        }
    }
}
