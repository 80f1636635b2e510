//! Turns a stored value into what Consul would return for it. This happens at each read, so that it also applies to
//! entries that an older release has stored.

use super::{Field, InReply, Type};
use serde_json::{Map, Value};

pub(crate) fn convert(value: &mut Value, expected: Type) {
    match (expected, value) {
        (Type::Object(fields) | Type::Open(fields), Value::Object(object)) => {
            for field in fields {
                convert_field(object, field);
            }
        }
        (Type::List(item) | Type::LongList(item), Value::Array(items)) => {
            for value in items {
                convert(value, *item);
            }
        }
        (Type::Map(_, item), Value::Object(object)) => {
            for value in object.values_mut() {
                convert(value, *item);
            }
        }
        _ => {}
    }
}

fn convert_field(object: &mut Map<String, Value>, field: &Field) {
    if field.reply == InReply::AlwaysPresent {
        object.entry(field.name).or_insert_with(|| Map::new().into());
    }
    let Some(value) = object.get_mut(field.name) else { return };
    if field.reply != InReply::Nanoseconds {
        convert(value, field.value);
    } else if let Some(duration) = value.as_str().and_then(|text| scalar::go_duration(text).ok()) {
        *value = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX).into();
    }
}
