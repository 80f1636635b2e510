//! Reads and writes the objects within `Connect` that `model`'s table describes, and the `Config` of proxies.

use super::driver_config::{as_bool, as_integer, as_string, text_map, to_json};
use crate::job::UnknownFields;
use crate::reader::{Reader, is_default};
use model::ConfigValue;
use model::service::connect::schema::{Field, FieldKind, Fields, is_unset};
use ordered::CollectMap;
use serde_json::Value;

impl Reader {
    pub(super) fn mesh_block(&mut self, object: &UnknownFields, schema: &'static [Field], path: &str) -> Fields {
        let mut fields = Fields::new();
        for (name, value) in object.iter().filter(|(_, value)| !value.is_null()) {
            let path = format!("{path}.{name}");
            match schema.iter().find(|field| field.json.eq_ignore_ascii_case(name)) {
                Some(field) => {
                    fields.extend(self.mesh_value(value, field.kind, &path).map(|read| (field.json.to_owned(), read)))
                }
                None if is_default(value, &Value::Null) => {}
                None => self.unsupported(path),
            }
        }
        fields.retain(|_, value| !is_unset(value));
        fields
    }

    fn mesh_value(&mut self, value: &Value, kind: FieldKind, path: &str) -> Option<ConfigValue> {
        let integer =
            |value: &Value, max: i64| as_integer(value).filter(|n| (0..=max).contains(n)).map(ConfigValue::Integer);
        let text = |value: &Value| as_string(value).map(ConfigValue::Text);
        let mut block = |value: &Value, schema, path: &str| {
            Some(ConfigValue::Map(self.mesh_block(value.as_object()?, schema, path)))
        };
        let (read, expected) = match kind {
            FieldKind::Bool => (as_bool(value).map(ConfigValue::Bool), "true or false".to_owned()),
            FieldKind::Integer(max) => (integer(value, max.into()), format!("an integer from 0 to {max}")),
            FieldKind::Duration => (integer(value, i64::MAX), "nanoseconds".to_owned()),
            FieldKind::Text => (text(value), "a string".to_owned()),
            FieldKind::Texts => (list(value, |_, item| text(item)), "a list of strings".to_owned()),
            FieldKind::Ports => (list(value, |_, item| integer(item, u16::MAX.into())), "a list of ports".to_owned()),
            FieldKind::TextMap => (text_map(value), "a map of strings".to_owned()),
            FieldKind::Opaque => (value.as_object().map(opaque_fields).map(ConfigValue::Map), "an object".to_owned()),
            FieldKind::Block(schema) => (block(value, schema, path), "an object".to_owned()),
            FieldKind::Blocks(schema) => {
                (list(value, |at, item| block(item, schema, &format!("{path}[{at}]"))), "a list of objects".to_owned())
            }
            FieldKind::Labeled(schema) => {
                let labeled = |(label, item): (&String, &Value)| {
                    // Nomad's clients repeat the label.
                    let mut item = item.clone();
                    item.as_object_mut()?.remove("Name");
                    Some((label.clone(), block(&item, schema, &format!("{path}.{label}"))?))
                };
                let read = value.as_object().and_then(|by_label| by_label.iter().map(labeled).collect());
                (read.map(ConfigValue::Map), "a map of objects".to_owned())
            }
        };
        if read.is_none() {
            self.invalid(path, format!("expected {expected}"));
        }
        read
    }
}

fn list(value: &Value, mut read: impl FnMut(usize, &Value) -> Option<ConfigValue>) -> Option<ConfigValue> {
    let items = value.as_array()?.iter().enumerate();
    items.map(|(at, item)| read(at, item)).collect::<Option<_>>().map(ConfigValue::List)
}

pub(super) fn opaque_fields(object: &UnknownFields) -> Fields {
    object.iter().filter_map(|(key, value)| Some((key.clone(), opaque(value)?))).collect_map()
}

/// Fractions become text; no key that is acted on takes one.
fn opaque(value: &Value) -> Option<ConfigValue> {
    match value {
        Value::Null => None,
        Value::Bool(flag) => Some(ConfigValue::Bool(*flag)),
        Value::Number(_) => {
            as_integer(value).map(ConfigValue::Integer).or_else(|| as_string(value).map(ConfigValue::Text))
        }
        Value::String(text) => Some(ConfigValue::Text(text.clone())),
        Value::Array(items) => Some(ConfigValue::List(items.iter().filter_map(opaque).collect())),
        Value::Object(object) => Some(ConfigValue::Map(opaque_fields(object))),
    }
}

/// A block in the form of Nomad's JSON.
pub fn block_to_json(fields: &Fields) -> UnknownFields {
    fields.iter().map(|(key, value)| (key.clone(), to_json(value))).collect()
}
