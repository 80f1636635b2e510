//! Conversions of task drivers and their configuration.

use crate::convert::{Result, ToModel, ToPb, all, all_by_name, enum_pairs, list, map, message, present};
use crate::pb;
use model::{ConfigValue, ExecConfig, Plugin, PluginConfig, TaskDriver};
use ordered::CollectMap;

impl ToPb<pb::task::Driver> for TaskDriver {
    fn to_pb(&self) -> pb::task::Driver {
        match self {
            TaskDriver::Exec(config) => pb::task::Driver::Exec(config.to_pb()),
            TaskDriver::RawExec(config) => pb::task::Driver::RawExec(config.to_pb()),
            TaskDriver::Plugin(config) => pb::task::Driver::Plugin(config.to_pb()),
        }
    }
}

impl ToModel<TaskDriver> for pb::task::Driver {
    fn to_model(self) -> Result<TaskDriver> {
        Ok(match self {
            pb::task::Driver::Exec(config) => TaskDriver::Exec(config.to_model()?),
            pb::task::Driver::RawExec(config) => TaskDriver::RawExec(config.to_model()?),
            pb::task::Driver::Plugin(config) => TaskDriver::Plugin(config.to_model()?),
        })
    }
}

message! {
    ExecConfig = pb::ExecConfig { command, args, work_dir, cap_add, cap_drop, cpu_hard_limit, pids_max }
    to_pb(config) { ulimits: config.ulimits.clone().into_iter().collect_map() }
    to_model(stored) { ulimits: stored.ulimits.into_iter().collect_map() }
}

message! { PluginConfig = pb::PluginConfig { driver, config } }

/// Recursive, but only as deep as the drivers' schemas, which stay below protobuf's own limit.
impl ToPb<pb::ConfigValue> for ConfigValue {
    fn to_pb(&self) -> pb::ConfigValue {
        use pb::config_value::Kind;
        let kind = match self {
            ConfigValue::Bool(value) => Kind::Flag(*value),
            ConfigValue::Integer(value) => Kind::Integer(*value),
            ConfigValue::Text(text) => Kind::Text(text.clone()),
            ConfigValue::List(items) => Kind::List(pb::ConfigList { items: all(items) }),
            ConfigValue::Map(fields) => Kind::Map(pb::ConfigMap { fields: all_by_name(fields) }),
        };
        pb::ConfigValue { kind: Some(kind) }
    }
}

impl ToModel<ConfigValue> for pb::ConfigValue {
    fn to_model(self) -> Result<ConfigValue> {
        use pb::config_value::Kind;
        Ok(match present(self.kind, "kind")? {
            Kind::Flag(value) => ConfigValue::Bool(value),
            Kind::Integer(value) => ConfigValue::Integer(value),
            Kind::Text(text) => ConfigValue::Text(text),
            Kind::List(inner) => ConfigValue::List(list(inner.items, "items")?),
            Kind::Map(inner) => ConfigValue::Map(map(inner.fields, "fields")?),
        })
    }
}

enum_pairs!(Plugin, pb::Plugin, Docker, Podman, Java, Qemu);
