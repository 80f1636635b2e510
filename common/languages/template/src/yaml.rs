//! Reads YAML, for templates and job files. A short text may ask for a lot of memory, so the size of what it becomes
//! is limited.

use serde_json::{Map, Value};
use usertext::yaml::{Kind, Limits, Node};

/// Maximum number of values and bytes of text that a document may become.
const SIZE_MAX: usize = 1 << 20;

/// Parses a single document; `None` if it is invalid or becomes too large.
pub fn parse(text: &str) -> Option<Value> {
    parse_within(text, core_scalar, SIZE_MAX, 1).map(|(value, _)| value)
}

/// Like [`parse`], for a caller with its own schema and limit. Each value counts as `value_bytes` bytes beside its text.
/// Also returns the size that the document has become.
pub(crate) fn parse_within(text: &str, schema: Schema, size_max: usize, value_bytes: usize) -> Option<(Value, usize)> {
    match usertext::yaml::parse(text, Limits { value_bytes, copied_bytes_max: size_max }).ok()?.as_slice() {
        [] => Some((Value::Null, 0)),
        [document] if document.size <= size_max => Some((to_value(document, schema)?, document.size)),
        _ => None,
    }
}

/// Decides the type of a scalar without quotes.
pub(crate) type Schema = fn(&str) -> Value;

fn to_value(node: &Node, schema: Schema) -> Option<Value> {
    match &node.kind {
        Kind::Plain(text) => Some(schema(text)),
        Kind::Text(text) => Some(text.as_str().into()),
        Kind::List(items) => items.iter().map(|item| to_value(item, schema)).collect(),
        Kind::Map { entries, merged } => {
            let mut fields = Map::new();
            for (key, value) in entries {
                fields.insert(to_key(key)?, to_value(value, schema)?);
            }
            for (key, value) in merged {
                fields.entry(to_key(key)?).or_insert(to_value(value, schema)?);
            }
            Some(fields.into())
        }
    }
}

/// Keys become text in any case, so `on` and `n` stay as they are.
fn to_key(node: &Node) -> Option<String> {
    match to_value(node, core_scalar)? {
        Value::String(key) => Some(key),
        Value::Array(_) | Value::Object(_) => None,
        plain => Some(plain.to_string()),
    }
}

/// A scalar without quotes, by the core schema of YAML 1.2.
fn core_scalar(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" => true.into(),
        "false" | "False" | "FALSE" => false.into(),
        _ => core_number(text).unwrap_or_else(|| text.into()),
    }
}

fn core_number(text: &str) -> Option<Value> {
    for (prefix, radix) in [("0x", 16), ("0o", 8), ("", 10)] {
        if let Some(digits) = text.strip_prefix(prefix)
            && let Ok(whole) = i64::from_str_radix(digits, radix)
        {
            return Some(whole.into());
        }
    }
    if !text.bytes().all(|byte| byte.is_ascii_digit() || b"+-.eE".contains(&byte)) {
        return None;
    }
    let number: f64 = text.parse().ok()?;
    number.is_finite().then(|| number.into())
}

/// A scalar without quotes as consul-template reads it: with the booleans and integers of YAML 1.1.
pub(crate) fn legacy_scalar(text: &str) -> Value {
    match text {
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => true.into(),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => false.into(),
        _ if text.starts_with('_') => text.into(),
        _ => crate::syntax::literal::signed_integer(text).map_or_else(|| core_scalar(text), Value::from),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn documents_are_read_by_the_core_schema() {
        let text = "one: &o {x: 1, y: true}\ntwo:\n  <<: *o\n  y: no\n'3':\n- 0x10\n- 1.5\n- \"1\"\n- ~\n- 1.2.3\n";
        let expect =
            json!({ "one": { "x": 1, "y": true }, "two": { "x": 1, "y": "no" }, "3": [16, 1.5, "1", null, "1.2.3"] });
        assert_eq!(parse(text), Some(expect));
        assert_eq!(parse(""), Some(Value::Null));
    }

    #[test]
    fn hostile_documents_are_refused() {
        let bomb: String = (1..40).map(|at| format!("a{at}: &a{at} [*a{0}, *a{0}]\n", at - 1)).collect();
        for text in
            [format!("a0: &a0 x\n{bomb}"), "[".repeat(100_000), "a: *b".into(), "a: b: c".into(), "--- a\n--- b".into()]
        {
            assert_eq!(parse(&text), None);
        }
    }
}
