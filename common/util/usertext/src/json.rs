//! Reads JSON files as Go's `encoding/json` does: field names match in any case, and a wrong type is an error.

use crate::encoding::normalize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use thiserror::Error;

/// Whether the text starts as a JSON object does. No HCL file starts that way.
pub fn is_object(text: &str) -> bool {
    text.trim_start_matches('\u{feff}').trim_start().starts_with('{')
}

/// Parses a whole file. The error has the line and column.
pub fn parse(text: &str) -> serde_json::Result<Value> {
    serde_json::from_str(&normalize(text))
}

#[derive(Debug, Error)]
pub enum FieldError {
    #[error("expected a JSON object")]
    NotAnObject,
    #[error("field `{0}` is given twice, in different case; remove one")]
    Duplicate(&'static str),
    #[error("invalid field `{0}`")]
    Invalid(&'static str, #[source] serde_json::Error),
}

/// The fields of an object that have not been read yet.
pub struct Fields(Map<String, Value>);

impl Fields {
    pub fn new(value: Value) -> Result<Self, FieldError> {
        match value {
            Value::Object(fields) => Ok(Self(fields)),
            _ => Err(FieldError::NotAnObject),
        }
    }

    /// Removes and converts a field. `None` if it is missing or null.
    pub fn take<T: DeserializeOwned>(&mut self, name: &'static str) -> Result<Option<T>, FieldError> {
        let keys: Vec<String> = self.0.keys().filter(|key| key.eq_ignore_ascii_case(name)).cloned().collect();
        let value = match keys.as_slice() {
            [] => return Ok(None),
            [key] => self.0.remove(key).unwrap_or_default(),
            _ => return Err(FieldError::Duplicate(name)),
        };
        serde_json::from_value(value).map_err(|source| FieldError::Invalid(name, source))
    }

    /// The names of the remaining fields, except the `expected` ones.
    pub fn unknown(self, expected: &[&str]) -> Vec<String> {
        let names = self.0.into_iter().map(|(name, _)| name);
        names.filter(|name| !expected.iter().any(|known| known.eq_ignore_ascii_case(name))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(text: &str) -> Fields {
        Fields::new(parse(text).unwrap()).unwrap()
    }

    #[test]
    fn fields_match_in_any_case() {
        let mut fields = fields("\u{feff}\r\n {\"KEY\": \"a\\/b\", \"flags\": null, \"index\": 1, \"other\": 2}");
        assert_eq!(fields.take::<String>("Key").unwrap().as_deref(), Some("a/b"));
        assert_eq!(fields.take::<u64>("Flags").unwrap(), None);
        assert_eq!(fields.unknown(&["Index"]), ["other"]);
    }

    #[test]
    fn wrong_types_and_ambiguous_fields_are_errors() {
        assert!(matches!(fields(r#"{"a": "7"}"#).take::<u64>("a"), Err(FieldError::Invalid("a", _))));
        assert!(matches!(fields(r#"{"a": 1, "A": 2}"#).take::<u64>("a"), Err(FieldError::Duplicate("a"))));
        assert!(matches!(Fields::new(Value::Null), Err(FieldError::NotAnObject)));
    }
}
