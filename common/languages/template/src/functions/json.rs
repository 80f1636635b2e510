//! Parses and formats JSON and YAML; formats TOML.

use super::args::{expected, string, text};
use super::{CallResult, Cost, Table};
use crate::eval::budget::check_value_size;
use crate::eval::context::{Context, EvalError};
use crate::eval::format;
use crate::eval::value::{Entries, Value};
use serde_json::Value as Json;

pub const TABLES: &[Table] = &[(
    Cost::Scan,
    &[
        ("parseJSON", 1, 1, parse),
        ("parseYAML", 1, 1, parse_yaml),
        ("toJSON", 1, 1, |_, args| to_json(&args[0], COMPACT)),
        ("toJSONPretty", 1, 1, |_, args| to_json(&args[0], PRETTY)),
        ("toUnescapedJSON", 1, 1, |_, args| to_json(&args[0], UNESCAPED)),
        ("toUnescapedJSONPretty", 1, 1, |_, args| to_json(&args[0], Style { escape: false, ..PRETTY })),
        ("toYAML", 1, 1, |_, args| {
            let mut out = String::new();
            yaml(&mut out, &args[0], 0)?;
            text(out.trim_end())
        }),
        ("toTOML", 1, 1, |_, args| {
            let mut out = String::new();
            toml(&mut out, &args[0], &mut Vec::new())?;
            text(out.trim_end())
        }),
    ],
)];

pub const COMPACT: Style = Style { escape: true, indent: None };
pub const PRETTY: Style = Style { escape: true, indent: Some(0) };
pub const UNESCAPED: Style = Style { escape: false, indent: None };

/// What a YAML document may become, if each of its values counts as [`YAML_VALUE_BYTES`].
const YAML_BYTES_MAX: usize = 32 << 20;
const YAML_VALUE_BYTES: usize = 256;

/// Parses JSON. An empty text yields an empty map, because missing data appears as one.
pub fn parse(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let source = string(&args[0])?;
    if source.is_empty() {
        return Ok(Value::map(Entries::new())?);
    }
    // Each value exists twice for a moment, and even a small map takes a whole node of a tree.
    let cost = |byte: u8| match byte {
        b'{' => 1280,
        b'[' | b':' => 192,
        b',' => 96,
        _ => 2,
    };
    context.budget.allocate(source.bytes().map(cost).sum())?;
    let parsed = serde_json::from_str(source).map_err(|error| EvalError(format!("invalid JSON: {error}")))?;
    value_of(&parsed, |json| json.as_f64().map(Value::Float))
}

/// Parses YAML. As with JSON, an empty text yields an empty map.
fn parse_yaml(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let source = string(&args[0])?;
    if source.is_empty() {
        return Ok(Value::map(Entries::new())?);
    }
    context.budget.step(100 + source.len() * 4)?;
    let (parsed, size) = crate::yaml::parse_within(
        source,
        crate::yaml::legacy_scalar,
        YAML_BYTES_MAX,
        YAML_VALUE_BYTES,
    )
    .ok_or_else(|| {
        EvalError(format!("invalid YAML, or it exceeds the limit of {} values", YAML_BYTES_MAX / YAML_VALUE_BYTES))
    })?;
    context.budget.allocate(size)?;
    context.budget.step(size / 32)?;
    value_of(&parsed, |json| json.as_i64().map(Value::Int).or_else(|| json.as_f64().map(Value::Float)))
}

/// Converts parsed JSON. `number` recognises and converts numbers: Go reads them as floats or keeps their text.
pub fn value_of(json: &Json, number: fn(&Json) -> Option<Value>) -> CallResult {
    match json {
        _ if let Some(number) = number(json) => Ok(number),
        Json::Null | Json::Number(_) => Ok(Value::Nil),
        Json::Bool(truth) => Ok(Value::Bool(*truth)),
        Json::String(text) => Ok(Value::text(text)),
        Json::Array(items) => {
            Ok(Value::list(items.iter().map(|item| value_of(item, number)).collect::<Result<_, _>>()?)?)
        }
        Json::Object(fields) => {
            let entries = fields.iter().map(|(key, value)| Ok((key.clone(), value_of(value, number)?)));
            Ok(Value::map(entries.collect::<Result<_, EvalError>>()?)?)
        }
    }
}

#[derive(Clone, Copy)]
pub struct Style {
    /// Whether to write `<`, `>` and `&` as `\u003c` etc., like Go's `encoding/json`.
    escape: bool,
    /// Current depth, with two spaces each; `None` for compact output.
    indent: Option<usize>,
}

impl Style {
    fn deeper(self) -> Self {
        Self { indent: self.indent.map(|depth| depth + 1), ..self }
    }

    fn line(self, out: &mut String) {
        if let Some(depth) = self.indent {
            out.push('\n');
            out.extend(std::iter::repeat_n("  ", depth));
        }
    }
}

pub fn to_json(value: &Value, style: Style) -> CallResult {
    let mut out = String::new();
    write(&mut out, value, style)?;
    text(out)
}

fn write(out: &mut String, value: &Value, style: Style) -> Result<(), EvalError> {
    check_value_size(out.len())?;
    match value {
        _ if let Some(spelling) = value.as_exact_number() => out.push_str(&String::from_utf8_lossy(spelling)),
        _ if let Some(time) = super::time::rfc3339(value) => quoted(out, &time, false),
        Value::Nil => out.push_str("null"),
        Value::Bool(truth) => out.push_str(&truth.to_string()),
        Value::Int(number) => out.push_str(&number.to_string()),
        Value::Float(number) => out.push_str(&number_text(*number)?),
        Value::Text(text) => quoted(out, &String::from_utf8_lossy(text), style.escape),
        Value::List(list) => {
            let items = &mut list.items().iter().map(|item| (None, item));
            enclosed(out, ('[', ']'), items, style)?;
        }
        Value::Map(map) => {
            let entries = map.entries();
            let items = &mut entries.iter().map(|(key, value)| (Some(key.as_str()), value));
            enclosed(out, ('{', '}'), items, style)?;
        }
        Value::Record(record) => match &record.shown_as {
            Some(shown) => write(out, shown, style)?,
            None => {
                let items = &mut record.fields.iter().map(|(key, value)| (Some(*key), value));
                enclosed(out, ('{', '}'), items, style)?;
            }
        },
        Value::Scratch(_) => return Err(expected("data", value)),
    }
    Ok(())
}

fn enclosed<'a>(
    out: &mut String,
    (open, close): (char, char),
    items: &mut dyn Iterator<Item = (Option<&'a str>, &'a Value)>,
    style: Style,
) -> Result<(), EvalError> {
    out.push(open);
    let mut any = false;
    for (key, value) in items {
        if any {
            out.push(',');
        }
        any = true;
        style.deeper().line(out);
        if let Some(key) = key {
            quoted(out, key, style.escape);
            out.push_str(if style.indent.is_some() { ": " } else { ":" });
        }
        write(out, value, style.deeper())?;
    }
    if any {
        style.line(out);
    }
    out.push(close);
    Ok(())
}

/// Formats a number like Go's `encoding/json`: without an exponent between 1e-6 and 1e21.
fn number_text(number: f64) -> Result<String, EvalError> {
    if !number.is_finite() {
        return Err(EvalError::new("NaN and infinity cannot be represented in JSON"));
    }
    let magnitude = number.abs();
    if magnitude != 0.0 && !(1e-6..1e21).contains(&magnitude) {
        let text = format!("{number:e}");
        return Ok(if text.contains("e-") { text } else { text.replace('e', "e+") });
    }
    Ok(format!("{number}"))
}

fn quoted(out: &mut String, text: &str, escape: bool) {
    out.push('"');
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            '<' | '>' | '&' if !escape => out.push(c),
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' | '\0'..' ' => push_escape(out, c),
            c => out.push(c),
        }
    }
    out.push('"');
}

/// Appends `\uXXXX`.
fn push_escape(out: &mut String, c: char) {
    out.push_str("\\u");
    out.extend([12, 8, 4, 0].into_iter().filter_map(|shift| char::from_digit(u32::from(c) >> shift & 15, 16)));
}

/// Formats YAML in block style. Ambiguous texts are quoted as JSON strings, which are valid YAML.
fn yaml(out: &mut String, value: &Value, depth: usize) -> Result<(), EvalError> {
    check_value_size(out.len())?;
    // The first line of a list's item follows its dash.
    let pad = |out: &mut String| {
        if !out.ends_with("- ") {
            out.extend(std::iter::repeat_n("  ", depth));
        }
    };
    match value {
        Value::List(list) if !list.items().is_empty() => {
            for item in list.items() {
                check_value_size(out.len())?;
                pad(out);
                out.push_str("- ");
                yaml(out, item, depth + 1)?;
            }
        }
        Value::Map(map) if !map.entries().is_empty() => {
            for (key, item) in map.entries().iter() {
                pad(out);
                yaml_text(out, key);
                let nested = matches!(item, Value::List(list) if !list.items().is_empty())
                    || matches!(item, Value::Map(map) if !map.entries().is_empty());
                out.push_str(if nested { ":\n" } else { ": " });
                yaml(out, item, depth + 1)?;
            }
        }
        Value::Text(text) => {
            yaml_text(out, &String::from_utf8_lossy(text));
            out.push('\n');
        }
        other => {
            write(out, other, UNESCAPED)?;
            out.push('\n');
        }
    }
    Ok(())
}

fn yaml_text(out: &mut String, text: &str) {
    let starts = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/' || c == '_');
    let inside = text.chars().all(|c| c.is_ascii_alphanumeric() || "/_-. ".contains(c)) && !text.ends_with(' ');
    let word =
        ["true", "false", "null", "yes", "no", "on", "off", "y", "n"].contains(&text.to_ascii_lowercase().as_str());
    if starts && inside && !word {
        return out.push_str(text);
    }
    let mut json = String::new();
    quoted(&mut json, text, false);
    for c in json.chars() {
        // JSON allows these in a string. YAML forbids them, or takes them for a line break.
        if matches!(c, '\u{7f}'..='\u{9f}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}') {
            push_escape(out, c)
        } else {
            out.push(c)
        }
    }
}

/// Formats TOML: first plain values, then a table for each map.
fn toml(out: &mut String, value: &Value, path: &mut Vec<String>) -> Result<(), EvalError> {
    check_value_size(out.len())?;
    let Value::Map(map) = value else { return Err(expected("a map", value)) };
    for (key, item) in map.entries().iter().filter(|(_, item)| !matches!(item, Value::Map(_) | Value::Nil)) {
        toml_key(out, key);
        out.push_str(" = ");
        toml_value(out, item)?;
        out.push('\n');
    }
    for (key, item) in map.entries().iter().filter(|(_, item)| matches!(item, Value::Map(_))) {
        path.push(key.clone());
        if !out.is_empty() {
            out.push('\n');
        }
        out.push('[');
        for (number, part) in path.iter().enumerate() {
            out.push_str(if number > 0 { "." } else { "" });
            toml_key(out, part);
        }
        out.push_str("]\n");
        toml(out, item, path)?;
        path.pop();
    }
    Ok(())
}

fn toml_key(out: &mut String, key: &str) {
    let bare = !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-');
    if bare { out.push_str(key) } else { quoted(out, key, false) }
}

fn toml_value(out: &mut String, value: &Value) -> Result<(), EvalError> {
    check_value_size(out.len())?;
    match value {
        Value::Float(number) if number.is_finite() => {
            let text = format::float_general(*number, None);
            let whole = !text.contains(['.', 'e']);
            out.push_str(&text);
            out.push_str(if whole { ".0" } else { "" });
        }
        Value::List(list) => {
            out.push('[');
            for (number, item) in list.items().iter().enumerate() {
                out.push_str(if number > 0 { ", " } else { "" });
                toml_value(out, item)?;
            }
            out.push(']');
        }
        Value::Map(_) | Value::Nil => {
            return Err(EvalError::new("lists of maps or nil are not supported in TOML output"));
        }
        plain => write(out, plain, UNESCAPED)?,
    }
    Ok(())
}
