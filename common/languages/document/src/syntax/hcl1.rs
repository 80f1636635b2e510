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
    let mut entries = Vec::with_capacity(object.items.len());
    for item in object.items {
        // Each label becomes a map with one key, from the innermost outwards.
        let mut nested = value(file, item.value);
        for label in item.labels.into_iter().rev() {
            let inner = entry(file, label, nested);
            nested = Value { at: inner.at, kind: Kind::Map(vec![inner]) };
        }
        entries.push(entry(file, item.key, nested));
    }
    entries
}

fn entry(file: usize, key: ::hcl1::Key, value: Value) -> Entry {
    Entry { key: key.name, at: position(file, key.position), value, ignores_case: false }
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
