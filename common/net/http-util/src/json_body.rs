//! JSON bodies. They are read the way Go's `encoding/json` does, on which clients of Nomad and Consul rely:
//! field names match in any case, and `null` is the same as leaving a field out.

use crate::HttpError;
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, IntoDeserializer, Visitor};
use serde::{Deserializer, Serialize};
use serde_json::{Error, Value};

/// Deserializes a request body. The error has status 400 and says what is wrong.
pub fn read_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, HttpError> {
    let read = serde_json::from_slice(body).and_then(|value| T::deserialize(Lenient(value)));
    read.map_err(|error| HttpError::bad_request(format!("invalid JSON in the request body: {error}")))
}

/// Serializes a response body; `pretty` is the parameter of that name.
pub fn encode_json(value: &impl Serialize, pretty: bool) -> Result<Vec<u8>, HttpError> {
    let text = if pretty {
        serde_json::to_vec_pretty(value).map(|mut text| {
            text.push(b'\n');
            text
        })
    } else {
        serde_json::to_vec(value)
    };
    text.map_err(|error| HttpError::internal(error.to_string()))
}

struct Lenient(Value);

/// The field in `fields` that `name` means, compared without regard to case. An exact match comes first.
fn canonical_field(fields: &'static [&'static str], name: String) -> String {
    if fields.contains(&name.as_str()) {
        return name;
    }
    fields.iter().find(|field| field.eq_ignore_ascii_case(&name)).map_or(name, |field| (*field).to_owned())
}

impl<'de> Deserializer<'de> for Lenient {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Array(items) => visitor.visit_seq(SeqDeserializer::new(items.into_iter().map(Lenient))),
            Value::Object(fields) => {
                visitor.visit_map(MapDeserializer::new(fields.into_iter().map(|(name, value)| (name, Lenient(value)))))
            }
            plain => plain.deserialize_any(visitor),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Value::Object(object) = self.0 else { return self.0.deserialize_struct(name, fields, visitor) };
        let present = object.into_iter().filter(|(_, value)| !value.is_null());
        visitor.visit_map(MapDeserializer::new(
            present.map(|(name, value)| (canonical_field(fields, name), Lenient(value))),
        ))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0.deserialize_enum(name, variants, visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct seq tuple
        tuple_struct map identifier ignored_any
    }
}

impl IntoDeserializer<'_, Error> for Lenient {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;
    use std::collections::BTreeMap;

    #[derive(Debug, Default, Deserialize, PartialEq)]
    #[serde(default, deny_unknown_fields, rename_all = "PascalCase")]
    struct Session {
        name: String,
        #[serde(rename = "TTL")]
        ttl: Option<String>,
        checks: Vec<Session>,
        meta: BTreeMap<String, String>,
    }

    fn check(body: &str, expected: Session) {
        assert_eq!(read_body::<Session>(body.as_bytes()).unwrap(), expected, "{body}");
    }

    #[test]
    fn names_match_in_any_case() {
        let inner = Session { name: "b".to_owned(), ..Session::default() };
        let ttl = Some("20s".to_owned());
        check(
            r#"{"name": "a", "ttl": "20s", "CHECKS": [{"NAME": "b"}]}"#,
            Session { name: "a".to_owned(), ttl, checks: vec![inner], ..Session::default() },
        );
    }

    #[test]
    fn null_equals_a_missing_field() {
        check(r#"{"Name": null, "TTL": null, "Checks": null, "Meta": null}"#, Session::default());
    }

    #[test]
    fn keys_of_maps_stay_as_they_are() {
        let meta = [("Name".to_owned(), "x".to_owned()), ("name".to_owned(), "y".to_owned())].into();
        check(r#"{"Meta": {"Name": "x", "name": "y"}}"#, Session { meta, ..Session::default() });
    }

    #[test]
    fn errors_name_the_problem() {
        for (body, word) in [("{", "EOF"), (r#"{"Nam": "a"}"#, "`Nam`"), (r#"{"Name": 1}"#, "string")] {
            let text = read_body::<Session>(body.as_bytes()).unwrap_err().text().to_owned();
            assert!(text.contains(word), "{body}: {text}");
        }
    }
}
