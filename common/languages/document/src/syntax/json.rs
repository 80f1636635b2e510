//! Builds the tree of a JSON document. serde_json checks the syntax and decodes strings and numbers; this adds the
//! positions, which it does not keep.

use super::SyntaxError;
use crate::syntax::tree::{Entry, Kind, Position, Value};
use serde_json::Value as Json;

/// Parses a whole file.
pub fn parse(file: usize, text: &str) -> Result<Value, SyntaxError> {
    let invalid = |error: serde_json::Error| {
        let line_start: usize = text.split_inclusive('\n').take(error.line().saturating_sub(1)).map(str::len).sum();
        let offset = text.floor_char_boundary(line_start + error.column().saturating_sub(1));
        let message = error.to_string();
        let reason = message.rsplit_once(" at line ").map_or(message.as_str(), |(reason, _)| reason);
        SyntaxError { at: Position { file, offset }, message: format!("invalid JSON: {reason}") }
    };
    // This also limits the depth, and with it the recursion below.
    serde_json::from_str::<Json>(text).map_err(invalid)?;
    Cursor { file, text, offset: 0 }.value().map_err(invalid)
}

/// A position in a document that is known to be valid.
struct Cursor<'t> {
    file: usize,
    text: &'t str,
    offset: usize,
}

impl Cursor<'_> {
    fn value(&mut self) -> serde_json::Result<Value> {
        let at = self.next_token();
        let kind = if self.accept('{') {
            Kind::Map(self.entries()?)
        } else if self.accept('[') {
            Kind::List(self.items()?)
        } else {
            match self.scalar()? {
                Json::String(text) => Kind::Text(text),
                Json::Bool(flag) => Kind::Bool(flag),
                Json::Number(_) => Kind::Number(self.text[at.offset..self.offset].to_owned()),
                _ => Kind::Computed,
            }
        };
        Ok(Value { at, kind })
    }

    fn entries(&mut self) -> serde_json::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        while !self.accept('}') {
            let at = self.next_token();
            let key = serde_json::from_value(self.scalar()?)?;
            let value = self.value()?;
            // As in Go, a field that is null is not set.
            if !matches!(value.kind, Kind::Computed) {
                entries.push(Entry { key, at, value, ignores_case: true });
            }
        }
        Ok(entries)
    }

    fn items(&mut self) -> serde_json::Result<Vec<Value>> {
        let mut items = Vec::new();
        while !self.accept(']') {
            items.push(self.value()?);
        }
        Ok(items)
    }

    fn scalar(&mut self) -> serde_json::Result<Json> {
        let mut values = serde_json::Deserializer::from_str(&self.text[self.offset..]).into_iter();
        let value = values.next().transpose()?;
        self.offset += values.byte_offset();
        Ok(value.unwrap_or_default())
    }

    /// Skips whitespace and separators.
    fn next_token(&mut self) -> Position {
        let rest = self.text[self.offset..].trim_start_matches([' ', '\t', '\r', '\n', ',', ':']);
        self.offset = self.text.len() - rest.len();
        Position { file: self.file, offset: self.offset }
    }

    fn accept(&mut self, bracket: char) -> bool {
        self.next_token();
        let is_next = self.text[self.offset..].starts_with(bracket);
        self.offset += usize::from(is_next);
        is_next
    }
}
