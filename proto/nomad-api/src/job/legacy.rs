//! Upgrades legacy jobs. Until Nomad 0.12 each task had its own ports, and a container mapped them with `port_map`. They
//! become ports of the group's network, which all of its tasks share.

use super::driver_config::text_map;
use crate::job::{NetworkResource, Port, Task, TaskGroup};
use crate::reader::Reader;
use job_validation::SharedValues;
use job_validation::legacy::{PortNames, RenamedPort, refers_to_own_port};
use model::ConfigValue;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

impl Reader {
    pub(super) fn move_ports_to_group(&mut self, group: &mut TaskGroup, values: &SharedValues, path: &str) {
        let mut moved = Vec::new();
        let mut names = PortNames::default();
        let of_group = group.networks.iter_mut().flatten().flat_map(ports_of);
        of_group.filter_map(|port| port.label.as_deref()).for_each(|label| names.reserve(label));
        for (at, task) in group.tasks.iter_mut().flatten().enumerate() {
            let mut networks = networks_of(task);
            if is_container(task) && !networks.is_empty() {
                self.publish(task, &mut networks, values, &format!("{path}.Tasks[{at}].Config.port_map"));
            }
            networks.retain_mut(has_settings);
            networks.iter_mut().flat_map(ports_of).for_each(|port| rename(task, port, &mut names));
            moved.append(&mut networks);
        }
        add_networks(group, moved);
    }

    /// Publishes all ports. Those in `port_map`, which is at `path`, lead to a different port in the container.
    fn publish(&mut self, task: &mut Task, networks: &mut [NetworkResource], group: &SharedValues, path: &str) {
        let none = BTreeMap::new();
        let meta = task.meta.as_ref().unwrap_or(&none);
        let env = task.env.as_ref().unwrap_or(&none);
        let values = group.in_task(task.name.as_deref().unwrap_or_default(), meta, env);
        let config = task.config.get_or_insert_default();
        let mut map = match config.remove("port_map").filter(|map| !map.is_null()).as_ref().map(text_map) {
            Some(Some(ConfigValue::Map(map))) => map,
            Some(_) => return self.invalid(path, "must be a map of port labels to numbers"),
            None => BTreeMap::new(),
        };

        let mut labels = Vec::new();
        for port in networks.iter_mut().flat_map(ports_of) {
            let Some(label) = port.label.clone() else { continue };
            let to = map.remove(&label);
            if let Some(to) = to.as_ref().and_then(ConfigValue::as_text).filter(|to| !refers_to_own_port(to, &label)) {
                port.to = values.resolve(to).parse().ok();
                if port.to.is_none() {
                    let expected = "expected a number, or a reference to one in the task's env or meta";
                    self.invalid(path, format!("invalid port {to:?} for {label:?}: {expected}"));
                }
            }
            labels.push(label);
        }
        for label in map.keys() {
            let message = format!("`port_map`: `{label}` has no effect, as the task's `network` has no such port");
            self.warn(path, message, "remove it");
        }

        if !labels.is_empty()
            && let Value::Array(listed) = config.entry("ports").or_insert(Value::Array(Vec::new()))
        {
            let known: BTreeSet<&str> = listed.iter().filter_map(Value::as_str).collect();
            labels.retain(|label| !known.contains(label.as_str()));
            listed.extend(labels.into_iter().map(Value::from));
        }
    }
}

/// Merges the networks into the group's first. If it has none, the first of them becomes that.
fn add_networks(group: &mut TaskGroup, moved: Vec<NetworkResource>) {
    for own in moved {
        let networks = group.networks.get_or_insert_default();
        let Some(first) = networks.first_mut() else {
            networks.push(own);
            continue;
        };
        first.dynamic_ports.get_or_insert_default().extend(own.dynamic_ports.into_iter().flatten());
        first.reserved_ports.get_or_insert_default().extend(own.reserved_ports.into_iter().flatten());
    }
}

fn ports_of(network: &mut NetworkResource) -> impl Iterator<Item = &mut Port> {
    network.reserved_ports.iter_mut().chain(&mut network.dynamic_ports).flatten()
}

/// Removes and returns the networks of a task.
fn networks_of(task: &mut Task) -> Vec<NetworkResource> {
    let Some(resources) = &mut task.resources else { return Vec::new() };
    let parsed = resources.others.get("Networks").cloned().map(serde_json::from_value::<Vec<NetworkResource>>);
    // Malformed networks stay in place and are rejected later.
    let Some(Ok(networks)) = parsed else { return Vec::new() };
    resources.others.remove("Networks");
    networks
}

/// Whether the network sets more than a bandwidth.
fn has_settings(network: &mut NetworkResource) -> bool {
    let has_text = [&network.mode, &network.hostname].into_iter().flatten().any(|text| !text.is_empty());
    has_text || network.dns.is_some() || ports_of(network).next().is_some()
}

fn is_container(task: &Task) -> bool {
    matches!(task.driver.as_deref(), Some("docker" | "podman"))
}

/// Renames a port whose name an earlier task has taken, wherever its task mentions it.
fn rename(task: &mut Task, port: &mut Port, names: &mut PortNames) {
    let (Some(name), Some(label)) = (task.name.clone(), port.label.clone()) else { return };
    let Some(renamed_port) = names.take(&name, &label) else { return };
    let mut json = serde_json::json!(task);
    for_each_text(&mut json, &mut |text| renamed_port.replace_in(text));
    if let Ok(renamed) = serde_json::from_value(json) {
        *task = renamed;
    }
    for service in task.services.iter_mut().flatten() {
        let checks = service.checks.iter_mut().flatten().map(|check| &mut check.port_label);
        checks.chain([&mut service.port_label]).for_each(|port| rename_port(port, &label, &renamed_port));
    }
    let published = task.config.iter_mut().filter_map(|config| config.get_mut("ports")?.as_array_mut()).flatten();
    published.filter(|port| **port == label).for_each(|port| *port = renamed_port.label.as_str().into());
    task.env.get_or_insert_default().extend(renamed_port.env());
    port.label = Some(renamed_port.label);
}

fn rename_port(port: &mut Option<String>, from: &str, to: &RenamedPort) {
    if port.as_deref() == Some(from) {
        *port = Some(to.label.clone());
    }
}

fn for_each_text(value: &mut Value, change: &mut impl FnMut(&mut String)) {
    match value {
        Value::String(text) => change(text),
        Value::Array(items) => items.iter_mut().for_each(|item| for_each_text(item, change)),
        Value::Object(fields) => fields.values_mut().for_each(|field| for_each_text(field, change)),
        _ => {}
    }
}
