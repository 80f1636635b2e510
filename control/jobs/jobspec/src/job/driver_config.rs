//! A driver's `config` block, read according to the driver's schema.

use super::Reader;
use crate::eval::{EXACT_MAX, Value};
use crate::section::nearest;
use hcl_edit::expr::Expression;
use hcl_edit::structure::{Attribute, Block, Body, Structure};
use model::{ConfigKey, ConfigKind, ConfigValue, Plugin, PluginConfig};
use std::collections::BTreeMap;

impl Reader<'_, '_, '_> {
    pub(super) fn plugin_config(&mut self, driver: Plugin, block: &Block) -> PluginConfig {
        let fields = self.config_fields(block, driver.schema());
        let config = PluginConfig::read(driver, fields).unwrap_or_else(|error| {
            self.source.problem(&block.ident, format!("config: `{}` {}", error.key, error.reason));
            PluginConfig { driver, config: BTreeMap::new() }
        });
        self.check_rule(&block.ident, "config:", job_validation::plugin(&config));
        config
    }

    fn config_fields(&mut self, block: &Block, schema: &'static [ConfigKey]) -> BTreeMap<String, ConfigValue> {
        let body = &block.body;
        let mut fields = BTreeMap::new();
        for structure in body {
            match structure {
                Structure::Attribute(attribute) => self.config_attribute(attribute, schema, &mut fields),
                Structure::Block(inner) => self.config_block(inner, schema, &mut fields),
            }
        }
        for key in schema.iter().filter(|key| key.required && !mentions(body, key.name)) {
            self.source.problem(&block.ident, format!("`{}` needs `{}`", block.ident.as_str(), key.name));
        }
        fields
    }

    fn config_attribute(
        &mut self,
        attribute: &Attribute,
        schema: &'static [ConfigKey],
        fields: &mut BTreeMap<String, ConfigValue>,
    ) {
        let name = attribute.key.as_str();
        if may_be_empty(name, schema) && self.value(&attribute.value).is_none_or(|value| is_empty(&value)) {
            return;
        }
        let Some(kind) = self.config_key(&attribute.key, name, schema) else { return };
        if let Some(value) = self.config_value(&attribute.value, kind) {
            fields.insert(name.to_owned(), value);
        }
    }

    fn config_block(
        &mut self,
        block: &Block,
        schema: &'static [ConfigKey],
        fields: &mut BTreeMap<String, ConfigValue>,
    ) {
        let name = block.ident.as_str();
        if may_be_empty(name, schema) && block.body.is_empty() {
            return;
        }
        let Some(kind) = self.config_key(&block.ident, name, schema) else { return };
        match kind {
            ConfigKind::Block(_) if fields.contains_key(name) => {
                self.source.problem(&block.ident, format!("block `{name}` may appear only once here"));
            }
            ConfigKind::Block(inner) => {
                fields.insert(name.to_owned(), ConfigValue::Map(self.config_fields(block, inner)));
            }
            ConfigKind::Blocks(inner) | ConfigKind::BlocksOrList(inner) => {
                let value = ConfigValue::Map(self.config_fields(block, inner));
                match fields.entry(name.to_owned()).or_insert_with(|| ConfigValue::List(Vec::new())) {
                    ConfigValue::List(items) => items.push(value),
                    _ => self
                        .source
                        .problem(&block.ident, format!("`{name}` is set both as an attribute and as a block")),
                }
            }
            ConfigKind::TextMap => {
                let texts = self.strings_of(&block.body, name).into_iter();
                let texts = texts.map(|(key, text)| (key, ConfigValue::Text(text)));
                match fields.entry(name.to_owned()).or_insert_with(|| ConfigValue::Map(BTreeMap::new())) {
                    ConfigValue::Map(known) => known.extend(texts),
                    _ => self
                        .source
                        .problem(&block.ident, format!("`{name}` is set both as an attribute and as a block")),
                }
            }
            _ => self.source.problem(&block.ident, format!("`{name}` is an attribute: write `{name} = …`")),
        }
    }

    /// The kind of a key. Unknown and rejected keys are reported.
    fn config_key(&mut self, at: &impl hcl_edit::Span, name: &str, schema: &'static [ConfigKey]) -> Option<ConfigKind> {
        match schema.iter().find(|key| key.name == name).map(|key| key.kind) {
            Some(ConfigKind::Unsupported(why)) => {
                self.source.problem(at, format!("`{name}` {why}"));
                None
            }
            Some(kind) => Some(kind),
            None => {
                let message = format!("unknown key `{name}` in this driver's `config`");
                match nearest(name, schema.iter().map(|key| key.name)) {
                    Some(similar) => self.source.problem_with_hint(at, message, format!("did you mean `{similar}`?")),
                    None => self.source.problem(at, message),
                }
                None
            }
        }
    }

    fn config_value(&mut self, at: &Expression, kind: ConfigKind) -> Option<ConfigValue> {
        let value = self.value(at)?;
        self.config_of(at, &value, kind)
    }

    fn config_of(&mut self, at: &Expression, value: &Value, kind: ConfigKind) -> Option<ConfigValue> {
        let items = match value {
            Value::List(items) => items.as_slice(),
            other => std::slice::from_ref(other),
        };
        let (read, expected) = match kind {
            ConfigKind::Bool => (flag(&self.resolved(value)), "true or false"),
            ConfigKind::Integer => (exact_integer(&self.resolved(value)).map(ConfigValue::Integer), "an integer"),
            ConfigKind::Text => (value.text().map(ConfigValue::Text), "a string"),
            ConfigKind::TextList => (text_list(value), "a list of strings"),
            ConfigKind::TextOrList => {
                (text_list(value).or_else(|| text_list(&Value::List(vec![value.clone()]))), "a string")
            }
            ConfigKind::BlocksOrList(schema) => match text_list(value) {
                None => return self.config_of(at, value, ConfigKind::Blocks(schema)),
                texts => (texts, "a list"),
            },
            ConfigKind::TextMap => (text_map(value), "a map of strings"),
            ConfigKind::Blocks(schema) => {
                return items
                    .iter()
                    .map(|item| self.config_map(at, item, schema))
                    .collect::<Option<_>>()
                    .map(ConfigValue::List);
            }
            ConfigKind::Block(schema) if items.len() == 1 => return self.config_map(at, &items[0], schema),
            ConfigKind::Block(_) | ConfigKind::Unsupported(_) => (None, "one block"),
        };
        if read.is_none() {
            self.source.problem(at, format!("must be {expected}, not {}", value.kind()));
        }
        read
    }

    /// Reads a block that is written as a value: `devices = [{ host_path = "/dev/sda" }]`.
    fn config_map(&mut self, at: &Expression, value: &Value, schema: &'static [ConfigKey]) -> Option<ConfigValue> {
        let Value::Map(fields) = value else {
            self.source.problem(at, format!("must be written as a block, not as {}", value.kind()));
            return None;
        };
        for key in schema.iter().filter(|key| key.required && !fields.contains_key(key.name)) {
            self.source.problem(at, format!("`{}` is missing", key.name));
        }
        let is_set =
            |name: &str, value: &Value| *value != Value::Null && !(may_be_empty(name, schema) && is_empty(value));
        let mut read = BTreeMap::new();
        for (name, value) in fields.iter().filter(|(name, value)| is_set(name, value)) {
            let kind = self.config_key(at, name, schema)?;
            read.insert(name.clone(), self.config_of(at, value, kind)?);
        }
        Some(ConfigValue::Map(read))
    }

    /// Reads an integer, which may be negative.
    pub(super) fn integer(&mut self, at: &Expression) -> Option<i64> {
        let value = self.value(at)?;
        let number = exact_integer(&value);
        if number.is_none() {
            self.source.problem(at, format!("must be an integer, not {}", value.kind()));
        }
        number
    }
}

fn may_be_empty(name: &str, schema: &[ConfigKey]) -> bool {
    schema.iter().any(|key| key.name == name && key.kind.is_unset_when_empty())
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::List(items) => items.iter().all(|item| matches!(item, Value::Map(fields) if fields.is_empty())),
        Value::Map(fields) => fields.is_empty(),
        Value::Text(text) => text.is_empty(),
        other => *other == Value::Bool(false),
    }
}

fn mentions(body: &Body, name: &str) -> bool {
    body.iter().any(|structure| match structure {
        Structure::Attribute(attribute) => attribute.key.as_str() == name,
        Structure::Block(block) => block.ident.as_str() == name,
    })
}

fn flag(value: &Value) -> Option<ConfigValue> {
    value.bool().map(ConfigValue::Bool)
}

fn exact_integer(value: &Value) -> Option<i64> {
    let number = value.number()?;
    (number.fract() == 0.0 && number.abs() <= EXACT_MAX).then_some(number as i64)
}

fn text_list(value: &Value) -> Option<ConfigValue> {
    match value {
        Value::List(items) => {
            let texts = items.iter().map(|item| item.text().map(ConfigValue::Text));
            texts.collect::<Option<Vec<_>>>().map(ConfigValue::List)
        }
        _ => None,
    }
}

/// Reads a map of texts. Files in the older syntax have lists of maps instead.
fn text_map(value: &Value) -> Option<ConfigValue> {
    let maps = match value {
        Value::List(items) => items.as_slice(),
        other => std::slice::from_ref(other),
    };
    let mut texts = BTreeMap::new();
    for map in maps {
        let Value::Map(fields) = map else { return None };
        for (key, value) in fields {
            texts.insert(key.clone(), ConfigValue::Text(value.text()?));
        }
    }
    Some(ConfigValue::Map(texts))
}
