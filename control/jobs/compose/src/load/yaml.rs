//! Turns YAML into the values of a Compose file.

use crate::node::{Map, Node, Tag, Value};
use crate::problem::{Position, Result};
use usertext::yaml::{self, Entry, Kind, Limits};

const LIMITS: Limits = Limits { value_bytes: size_of::<Node>(), copied_bytes_max: 16 << 20 };

/// The documents of a file.
pub(super) fn parse(file: &str, text: &str) -> Result<Vec<Node>> {
    let documents =
        yaml::parse(text, LIMITS).map_err(|error| Position::new(file, error.line).problem(error.message))?;
    let start = Position::new(file, 1);
    let documents: Vec<Node> = documents.iter().map(|document| to_node(document, &start)).collect::<Result<_>>()?;
    Ok(documents.into_iter().filter(Node::is_set).collect())
}

fn to_node(node: &yaml::Node, parent: &Position) -> Result<Node> {
    let at = Position { line: node.line, ..parent.clone() };
    let tag = match node.tag.as_deref() {
        Some("reset") => Some(Tag::Reset),
        Some("override") => Some(Tag::Override),
        None | Some("str" | "int" | "float" | "bool" | "null" | "seq" | "map") => None,
        Some(_) => return Err(at.problem("unknown YAML tag; put a value that begins with `!` in quotes")),
    };
    let value = match &node.kind {
        Kind::Plain(text) => plain_scalar(text),
        Kind::Text(text) => Value::Text(text.clone()),
        Kind::List(items) => Value::List(items.iter().map(|item| to_node(item, &at)).collect::<Result<_>>()?),
        Kind::Map { entries, merged } => Value::Map(to_map(entries, merged, &at)?),
    };
    Ok(Node { value, at, tag, is_private: false })
}

fn to_map(entries: &[Entry], merged: &[Entry], parent: &Position) -> Result<Map> {
    let mut map = Map::new();
    for (index, (key, value)) in entries.iter().chain(merged).enumerate() {
        let at = Position { line: key.line, ..parent.clone() };
        let (Kind::Plain(key) | Kind::Text(key)) = &key.kind else {
            return Err(at.problem("expected a single value; put text that contains `: ` in quotes"));
        };
        match map.get(key) {
            Some(_) if index >= entries.len() => {}
            Some(earlier) => return Err(at.problem(format!("`{key}` is already defined in line {}", earlier.at.line))),
            None => {
                let value = to_node(value, &at)?;
                map.insert(key.clone(), Node { at, ..value });
            }
        }
    }
    Ok(map)
}

/// Compose reads unquoted numbers and prints them again, so that a container gets `1.1` for `1.10`. A database that was
/// set up under Docker has such a password.
fn plain_scalar(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "True" | "TRUE" | "False" | "FALSE" => Value::Text(text.to_lowercase()),
        _ => Value::Text(reprinted_number(text).unwrap_or_else(|| text.to_owned())),
    }
}

fn reprinted_number(text: &str) -> Option<String> {
    if !text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) {
        return None;
    }
    let digits = text.replace('_', "");
    for (prefix, radix) in [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8)] {
        if let Some(rest) = digits.strip_prefix(prefix)
            && let Ok(integer) = u64::from_str_radix(rest, radix)
        {
            return Some(integer.to_string());
        }
    }
    if let Ok(integer) = digits.parse::<i128>() {
        return Some(integer.to_string());
    }
    let number: f64 = digits.parse().ok()?;
    (number.abs() < 1e21).then(|| number.to_string())
}
