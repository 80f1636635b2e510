//! Converts a task's driver `Config` to and from JSON.

use crate::job::UnknownFields;
use crate::reader::suggestion;
use model::{ConfigKey, ConfigKind, ConfigValue, ExecConfig, Plugin, PluginConfig, TaskDriver};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

/// The `Config` of a task in the form that clients read.
pub(super) fn from_driver(driver: &TaskDriver) -> Map<String, Value> {
    match driver {
        TaskDriver::Exec(config) | TaskDriver::RawExec(config) => from_exec(config),
        TaskDriver::Plugin(plugin) => plugin.config.iter().map(|(key, value)| (key.clone(), to_json(value))).collect(),
    }
}

fn from_exec(config: &ExecConfig) -> Map<String, Value> {
    let optional = [
        ("work_dir", config.work_dir.as_ref().map(|dir| json!(dir))),
        ("cap_add", (!config.cap_add.is_empty()).then(|| json!(config.cap_add))),
        ("cap_drop", (!config.cap_drop.is_empty()).then(|| json!(config.cap_drop))),
        ("cpu_hard_limit", config.cpu_hard_limit.then_some(json!(true))),
        ("ulimit", (!config.ulimits.is_empty()).then(|| json!(config.ulimits))),
        ("pids_limit", (config.pids_max > 0).then(|| json!(config.pids_max))),
    ];
    let always = [("command", json!(config.command)), ("args", json!(config.args))];
    let present = optional.into_iter().filter_map(|(key, value)| Some((key, value?)));
    always.into_iter().chain(present).map(|(key, value)| (key.to_owned(), value)).collect()
}

pub(super) fn to_json(value: &ConfigValue) -> Value {
    match value {
        ConfigValue::Bool(value) => json!(value),
        ConfigValue::Integer(value) => json!(value),
        ConfigValue::Text(text) => json!(text),
        ConfigValue::List(items) => items.iter().map(to_json).collect(),
        ConfigValue::Map(fields) => {
            Value::Object(fields.iter().map(|(key, value)| (key.clone(), to_json(value))).collect())
        }
    }
}

/// A problem in a driver's `Config`, with its path there.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ConfigProblem {
    Missing(String),
    Invalid(String, String),
}

/// Reads a driver's `Config` by its schema, and reports every problem.
pub(super) fn plugin(driver: Plugin, config: &UnknownFields, problems: &mut Vec<ConfigProblem>) -> PluginConfig {
    let config = fields(config, driver.schema(), "", problems);
    PluginConfig::read(driver, config).unwrap_or_else(|invalid| {
        problems.push(ConfigProblem::Invalid(invalid.key.to_owned(), invalid.reason.to_owned()));
        PluginConfig { driver, config: BTreeMap::new() }
    })
}

fn fields(
    config: &UnknownFields,
    schema: &[ConfigKey],
    path: &str,
    problems: &mut Vec<ConfigProblem>,
) -> BTreeMap<String, ConfigValue> {
    for key in schema.iter().filter(|key| key.required && config.get(key.name).is_none_or(Value::is_null)) {
        problems.push(ConfigProblem::Missing(format!("{path}{}", key.name)));
    }
    let mut parsed = BTreeMap::new();
    for (name, value) in config.iter().filter(|(_, value)| !value.is_null()) {
        let at = format!("{path}{name}");
        match schema.iter().find(|key| key.name == name) {
            None => {
                let similar = suggestion(name, schema.iter().map(|key| key.name));
                problems.push(ConfigProblem::Invalid(at, format!("unknown key `{name}` for this driver{similar}")));
            }
            Some(key) if key.kind.is_unset_when_empty() && is_empty(value) => {}
            Some(key) => {
                if let Some(value) = self::value(value, key.kind, &at, problems) {
                    parsed.insert(name.clone(), value);
                }
            }
        }
    }
    parsed
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().all(|item| item.as_object().is_some_and(Map::is_empty)),
        Value::Object(fields) => fields.is_empty(),
        other => *other == false || *other == "",
    }
}

fn value(value: &Value, kind: ConfigKind, at: &str, problems: &mut Vec<ConfigProblem>) -> Option<ConfigValue> {
    let invalid = |reason: &str| ConfigProblem::Invalid(at.to_owned(), reason.to_owned());
    let scalar = match (kind, value) {
        (ConfigKind::Unsupported(reason), _) => Err(invalid(reason)),
        (ConfigKind::Block(schema), _) => return block(value, schema, at, problems),
        (ConfigKind::Blocks(schema), _) => return Some(blocks(value, schema, at, problems)),
        (ConfigKind::BlocksOrList(schema), _) => {
            return text_list(value).or_else(|| Some(blocks(value, schema, at, problems)));
        }
        (ConfigKind::TextOrList, value) => text_list(value)
            .or_else(|| text(value).map(|word| ConfigValue::List(vec![word])))
            .ok_or(invalid("must be a string")),
        (ConfigKind::Bool, value) => as_bool(value).map(ConfigValue::Bool).ok_or(invalid("must be true or false")),
        (ConfigKind::Integer, value) => {
            as_integer(value).map(ConfigValue::Integer).ok_or(invalid("must be an integer"))
        }
        (ConfigKind::Text, value) => text(value).ok_or(invalid("must be a string")),
        (ConfigKind::TextList, value) => text_list(value).ok_or(invalid("must be a list of strings")),
        (ConfigKind::TextMap, value) => text_map(value).ok_or(invalid("must be a map of strings")),
    };
    scalar.map_err(|problem| problems.push(problem)).ok()
}

/// A block. Clients that parse Nomad's HCL send it as a list with one element.
fn block(value: &Value, schema: &[ConfigKey], at: &str, problems: &mut Vec<ConfigProblem>) -> Option<ConfigValue> {
    let only = match value {
        Value::Array(items) if items.len() == 1 => items.first(),
        other => Some(other),
    };
    match only {
        Some(Value::Object(inner)) => Some(ConfigValue::Map(fields(inner, schema, &format!("{at}."), problems))),
        _ => {
            problems.push(ConfigProblem::Invalid(at.to_owned(), "must be one block".to_owned()));
            None
        }
    }
}

fn blocks(value: &Value, schema: &[ConfigKey], at: &str, problems: &mut Vec<ConfigProblem>) -> ConfigValue {
    let items = match value {
        Value::Array(items) => items.as_slice(),
        other => std::slice::from_ref(other),
    };
    let parsed = |(position, item)| block(item, schema, &format!("{at}[{position}]"), problems);
    ConfigValue::List(items.iter().enumerate().filter_map(parsed).collect())
}

/// A string. Numbers and booleans are converted, as in HCL.
pub(super) fn as_string(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        // Nomad's servers write 80 as `80.0`.
        Value::Number(number) if number.is_f64() => number.as_f64().map(|number| number.to_string()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

/// A boolean, which may be written as text, as in HCL.
pub(super) fn as_bool(value: &Value) -> Option<bool> {
    as_string(value)?.parse().ok()
}

/// An integer, which may be written as a string, as in HCL.
pub(super) fn as_integer(value: &Value) -> Option<i64> {
    as_string(value)?.parse().ok()
}

fn text(value: &Value) -> Option<ConfigValue> {
    as_string(value).map(ConfigValue::Text)
}

fn text_list(value: &Value) -> Option<ConfigValue> {
    value.as_array()?.iter().map(text).collect::<Option<Vec<_>>>().map(ConfigValue::List)
}

/// A map of strings. HCL1 turns a block of keys into `[{a = "1"}, {b = "2"}]`.
pub(super) fn text_map(value: &Value) -> Option<ConfigValue> {
    let objects = match value {
        Value::Array(items) => items.iter().map(Value::as_object).collect::<Option<Vec<_>>>()?,
        other => vec![other.as_object()?],
    };
    let pairs = objects
        .into_iter()
        .flatten()
        .filter(|(_, value)| !value.is_null())
        .map(|(key, value)| Some((key.clone(), text(value)?)));
    pairs.collect::<Option<BTreeMap<_, _>>>().map(ConfigValue::Map)
}
