//! Reads request bodies as Go's clients write them: names in any case, and unset fields as zero values.

use crate::error::{InvalidInput, excerpt, require};
use cluster_state::acl::sso::Revision;
use model::acl::Api;
use nomad_api::rfc3339;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::time::Duration;
use usertext::json::Fields;

/// What clients send back because they have read it.
const READ_ONLY: [&str; 5] = ["Hash", "CreateTime", "ModifyTime", "CreateIndex", "ModifyIndex"];
const DESCRIPTION_BYTES_MAX: usize = 256;

/// The fields of an object that are set and have not been read yet.
pub(crate) struct Body {
    fields: Fields,
    /// Objects with nothing but zero values. Go's clients send a struct that they do not use like this.
    blank: Vec<String>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum OneOrMany {
    One(String),
    Many(Vec<String>),
}

impl Body {
    pub fn new(value: Value) -> Result<Self, InvalidInput> {
        let value = without_zeros(value);
        let entries = value.as_object().into_iter().flatten();
        let blank = entries.filter(|(_, value)| is_blank(value)).map(|(name, _)| name.clone()).collect();
        Ok(Self { fields: Fields::new(value)?, blank })
    }

    pub fn optional<T: DeserializeOwned>(&mut self, name: &'static str) -> Result<Option<T>, InvalidInput> {
        Ok(self.fields.take(name)?)
    }

    pub fn take<T: DeserializeOwned + Default>(&mut self, name: &'static str) -> Result<T, InvalidInput> {
        Ok(self.optional(name)?.unwrap_or_default())
    }

    /// A list, for which a single text may stand.
    pub fn list(&mut self, name: &'static str) -> Result<Vec<String>, InvalidInput> {
        Ok(match self.optional(name)? {
            None => Vec::new(),
            Some(OneOrMany::One(text)) => vec![text],
            Some(OneOrMany::Many(texts)) => texts,
        })
    }

    /// A duration as text or in nanoseconds. Zero is `None`, and a negative one is zero, as for Nomad's leeways.
    pub fn duration(&mut self, name: &'static str) -> Result<Option<Duration>, InvalidInput> {
        let parsed = match self.optional::<Value>(name)? {
            None => return Ok(None),
            Some(Value::String(text)) => {
                scalar::go_duration(text.trim_start_matches('-')).ok().map(|span| (text.starts_with('-'), span))
            }
            Some(other) => other.as_i64().map(|nanos| (nanos < 0, Duration::from_nanos(nanos.unsigned_abs()))),
        };
        let invalid = || InvalidInput(format!("invalid {name}: expected a duration such as \"8h\""));
        let (is_negative, span) = parsed.ok_or_else(invalid)?;
        Ok((!span.is_zero()).then_some(if is_negative { Duration::ZERO } else { span }))
    }

    /// Refuses the fields that nobody has read.
    pub fn finish(mut self) -> Result<(), InvalidInput> {
        for scope in ["Namespace", "Partition"] {
            let is_default = self.optional::<String>(scope)?.is_none_or(|name| name == "default");
            require(is_default, &format!("the field {scope} is not supported; remove it"))?;
        }
        match self.fields.unknown(&READ_ONLY).iter().find(|name| !self.blank.contains(name)) {
            Some(name) => Err(InvalidInput(format!("the field {:?} is not supported; remove it", excerpt(name)))),
            None => Ok(()),
        }
    }
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

fn is_blank(value: &Value) -> bool {
    value.as_object().map_or_else(|| is_zero(value), |fields| fields.values().all(is_blank))
}

/// Whether it may name an auth method, a role or a policy.
pub(crate) fn is_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    (1..=128).contains(&name.len()) && name.bytes().all(is_allowed)
}

pub(crate) fn check_text(field: &str, text: &str) -> Result<(), InvalidInput> {
    let is_valid = text.len() <= DESCRIPTION_BYTES_MAX && !text.chars().any(char::is_control);
    require(is_valid, &format!("{field} must not exceed 256 bytes or contain control characters"))
}

/// Adds the fields that the catalog has set. Consul's records have no times.
pub(crate) fn with_revision(mut view: Value, api: Api, revision: Revision) -> Value {
    if api == Api::Nomad {
        view["CreateTime"] = json!(rfc3339(revision.created_at));
        view["ModifyTime"] = json!(rfc3339(revision.modified_at));
    }
    view["CreateIndex"] = json!(revision.created_at_index.0);
    view["ModifyIndex"] = json!(revision.modified_at_index.0);
    view
}

/// Leaves out the fields that are not set, as Consul does.
pub(crate) fn without_zeros(mut view: Value) -> Value {
    if let Value::Object(fields) = &mut view {
        fields.retain(|_, value| !is_zero(value));
    }
    view
}
