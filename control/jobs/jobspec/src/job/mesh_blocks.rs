//! Reads the blocks within `connect` that `model`'s table describes, and the `config` of proxies.

use super::Reader;
use crate::section::nearest;
use hcl_edit::expr::Expression;
use hcl_edit::structure::{Block, Structure};
use model::ConfigValue;
use model::service::connect::schema::{Field, FieldKind, Fields, is_unset};
use ordered::CollectMap;
use serde_json::{Map, Value};
use std::time::Duration;

impl Reader<'_, '_, '_> {
    pub(super) fn mesh_block(&mut self, block: &Block, schema: &'static [Field]) -> Fields {
        let mut fields = Fields::new();
        for structure in &block.body {
            let name = match structure {
                Structure::Attribute(attribute) => &attribute.key,
                Structure::Block(inner) => &inner.ident,
            };
            let Some(field) = schema.iter().find(|field| field.hcl == name.as_str()) else {
                let message = format!("unknown key `{}` in `{}`", name.as_str(), block.ident.as_str());
                match nearest(name.as_str(), schema.iter().map(|field| field.hcl)) {
                    Some(similar) => self.source.problem_with_hint(name, message, format!("did you mean `{similar}`?")),
                    None => self.source.problem(name, message),
                }
                continue;
            };
            let value = match structure {
                Structure::Attribute(attribute) => self.mesh_attribute(&attribute.value, field),
                Structure::Block(inner) => self.inner_mesh_block(inner, field, fields.remove(field.json)),
            };
            fields.extend(value.map(|value| (field.json.to_owned(), value)));
        }
        fields.retain(|_, value| !is_unset(value));
        fields
    }

    fn mesh_attribute(&mut self, at: &Expression, field: &Field) -> Option<ConfigValue> {
        Some(match field.kind {
            FieldKind::Bool => ConfigValue::Bool(self.flag(Some(at), false)),
            FieldKind::Integer(max) => ConfigValue::Integer(self.number(Some(at), 0, max.into(), 0)),
            FieldKind::Duration => {
                ConfigValue::Integer(self.duration(Some(at), Duration::ZERO).as_nanos().try_into().unwrap_or(i64::MAX))
            }
            FieldKind::Text => ConfigValue::Text(self.shared_text(Some(at))?),
            FieldKind::Texts => ConfigValue::List(self.texts(Some(at)).into_iter().map(ConfigValue::Text).collect()),
            FieldKind::Ports => {
                let mut ports = Vec::new();
                for text in self.texts(Some(at)) {
                    let Ok(port) = text.parse::<u16>() else {
                        self.source.problem(at, "must be a list of port numbers");
                        return None;
                    };
                    ports.push(ConfigValue::Integer(port.into()));
                }
                ConfigValue::List(ports)
            }
            FieldKind::TextMap => text_map(self.text_map(at)),
            FieldKind::Opaque => ConfigValue::Map(self.opaque_value(at)),
            FieldKind::Block(_) | FieldKind::Blocks(_) | FieldKind::Labeled(_) => {
                self.source.problem(at, format!("`{0}` is a block: write `{0} {{ … }}` without `=`", field.hcl));
                return None;
            }
        })
    }

    /// The field's value with this block added to the `earlier` ones of its name.
    fn inner_mesh_block(&mut self, block: &Block, field: &Field, earlier: Option<ConfigValue>) -> Option<ConfigValue> {
        let name = field.hcl;
        match (field.kind, earlier) {
            (FieldKind::Blocks(schema), earlier) => {
                let mut items = if let Some(ConfigValue::List(items)) = earlier { items } else { Vec::new() };
                items.push(ConfigValue::Map(self.mesh_block(block, schema)));
                Some(ConfigValue::List(items))
            }
            (FieldKind::Labeled(schema), earlier) => {
                let mut by_label =
                    if let Some(ConfigValue::Map(by_label)) = earlier { by_label } else { Fields::new() };
                by_label.insert(self.label(block), ConfigValue::Map(self.mesh_block(block, schema)));
                Some(ConfigValue::Map(by_label))
            }
            (_, Some(earlier)) => {
                self.source.problem(&block.ident, format!("block `{name}` may appear only once here"));
                Some(earlier)
            }
            (FieldKind::Block(schema), None) => Some(ConfigValue::Map(self.mesh_block(block, schema))),
            (FieldKind::TextMap, None) => Some(text_map(self.strings_of(&block.body, name))),
            (FieldKind::Opaque, None) => Some(ConfigValue::Map(opaque_fields(self.fields(&block.body)))),
            _ => {
                self.source.problem(&block.ident, format!("`{name}` is an attribute: write `{name} = …`"));
                None
            }
        }
    }

    /// A `config` that is written with `=`.
    pub(super) fn opaque_value(&mut self, at: &Expression) -> Fields {
        match self.value(at).map(|value| crate::functions::to_json(&value)) {
            Some(Value::Object(fields)) => opaque_fields(fields),
            None => Fields::new(),
            Some(_) => {
                self.source.problem(at, "must be a map or a block");
                Fields::new()
            }
        }
    }
}

fn text_map(texts: impl IntoIterator<Item = (String, String)>) -> ConfigValue {
    ConfigValue::Map(texts.into_iter().map(|(key, text)| (key, ConfigValue::Text(text))).collect_map())
}

pub(super) fn opaque_fields(fields: Map<String, Value>) -> Fields {
    fields.into_iter().filter_map(|(key, value)| Some((key, opaque(value)?))).collect_map()
}

/// Fractions become text; no key that is acted on takes one.
fn opaque(value: Value) -> Option<ConfigValue> {
    Some(match value {
        Value::Null => return None,
        Value::Bool(flag) => ConfigValue::Bool(flag),
        Value::Number(number) => {
            let text =
                number.as_f64().filter(|_| number.is_f64()).map_or(number.to_string(), |float| float.to_string());
            text.parse().map_or(ConfigValue::Text(text), ConfigValue::Integer)
        }
        Value::String(text) => ConfigValue::Text(text),
        Value::Array(items) => ConfigValue::List(items.into_iter().filter_map(opaque).collect()),
        Value::Object(fields) => ConfigValue::Map(opaque_fields(fields)),
    })
}

pub(super) fn to_json(value: ConfigValue) -> Value {
    match value {
        ConfigValue::Bool(flag) => flag.into(),
        ConfigValue::Integer(number) => number.into(),
        ConfigValue::Text(text) => text.into(),
        ConfigValue::List(items) => items.into_iter().map(to_json).collect(),
        ConfigValue::Map(fields) => {
            Value::Object(fields.into_iter().map(|(key, value)| (key, to_json(value))).collect())
        }
    }
}
