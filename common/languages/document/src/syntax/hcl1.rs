//! Builds the tree of an HCL1 document.

use super::SyntaxError;
use super::tree::{Entry, Kind, Position, Value};

/// Parses a whole file.
pub(super) fn parse(file: usize, text: &str) -> Result<Vec<Entry>, SyntaxError> {
    match ::hcl1::parse(text) {
        Ok(object) => Ok(entries(file, object)),
        Err(error) => Err(SyntaxError { at: position(file, error.position), message: error.to_string() }),
    }
}

fn entries(file: usize, object: ::hcl1::Object) -> Vec<Entry> {
    let keyed =
        |key: ::hcl1::Key, value| Entry { key: key.name, at: position(file, key.position), value, ignores_case: false };
    let entry = |item: ::hcl1::Item| {
        let nest = |inner, label| {
            let entry = keyed(label, inner);
            Value { at: entry.at, kind: Kind::Map(vec![entry]) }
        };
        keyed(item.key, item.labels.into_iter().rev().fold(value(file, item.value), nest))
    };
    object.items.into_iter().map(entry).collect()
}

fn value(file: usize, parsed: ::hcl1::Value) -> Value {
    let kind = match parsed.kind {
        ::hcl1::Kind::Bool(flag) => Kind::Bool(flag),
        ::hcl1::Kind::Int(number) => Kind::Number(number.to_string()),
        ::hcl1::Kind::Float(number) => Kind::Number(number.to_string()),
        ::hcl1::Kind::String(text) => Kind::Text(text),
        ::hcl1::Kind::List(items) => Kind::List(items.into_iter().map(|item| value(file, item)).collect()),
        ::hcl1::Kind::Object(object) => Kind::Map(entries(file, object)),
    };
    Value { at: position(file, parsed.position), kind }
}

fn position(file: usize, at: ::hcl1::Position) -> Position {
    Position { file, offset: at.offset }
}
