//! Rewrites legacy syntax before anything else is read.
//!
//! Until Nomad 0.12 each task had its own ports: `resources { network { port "http" {} } }`, and
//! `port_map { http = 80 }` in its container's `config`. They become ports of the group's network,
//! which all of its tasks share. A task directly in the job gets a group of its own.

mod port_conflicts;

use crate::eval::Scope;
use crate::source::Source;
use hcl_edit::expr::{Expression, ObjectKey};
use hcl_edit::structure::{Attribute, Block, Body, Structure};
use hcl_edit::{Ident, Span};
use job_validation::legacy::{PortNames, refers_to_own_port};
use std::collections::BTreeMap;

const WORK_PER_SEARCHED_BYTE: usize = 8;

/// Gives each task that is directly in a job's body a group.
pub(crate) fn group_tasks(job: &mut Body) {
    let tasks = take_blocks(job, "task");
    job.extend(tasks.into_iter().map(group_of));
}

/// Moves the ports of a job's tasks to their groups, with warnings.
pub(crate) fn move_ports_to_groups(job: &mut Body, scope: &mut Scope<'_>, source: &mut Source<'_>) {
    for group in job.get_blocks_mut("group") {
        move_ports_to_group(&mut group.body, scope, source);
    }
}

/// Removes and returns the blocks of one type, in one pass: the library's `remove_blocks` takes quadratic time.
fn take_blocks(body: &mut Body, name: &str) -> Vec<Block> {
    if !body.has_blocks(name) {
        return Vec::new();
    }
    let mut removed = Vec::new();
    let mut kept = Vec::new();
    for structure in std::mem::take(body) {
        match structure {
            Structure::Block(block) if block.ident.as_str() == name => removed.push(block),
            other => kept.push(other),
        }
    }
    *body = Body::from(kept);
    removed
}

/// Wraps a task in a group with the same name.
fn group_of(task: Block) -> Block {
    let mut group = task.clone();
    group.body = Body::new();
    *group.ident.value_mut() = Ident::new_unchecked("group");
    group.body.push(task);
    group
}

fn move_ports_to_group(group: &mut Body, scope: &mut Scope<'_>, source: &mut Source<'_>) {
    let mut networks = Vec::new();
    let mut names = PortNames::default();
    let of_group = group.get_blocks("network").flat_map(|network| network.body.get_blocks("port"));
    for label in of_group.flat_map(|port| &port.labels) {
        names.reserve(label.as_str());
    }
    for task in group.get_blocks_mut("task") {
        // For each port, the whole task may be searched for references to it.
        let ports = port_count(&task.body);
        let bytes = task.span().map_or(0, |span| span.len());
        if !scope.try_charge(ports.saturating_mul(bytes).saturating_mul(WORK_PER_SEARCHED_BYTE), &task.ident, source) {
            return;
        }
        let mut own = take_networks(&mut task.body, source);
        port_conflicts::rename(task, &mut own, &mut names);
        networks.append(&mut own);
    }

    // Merge them into the group's first network. If it has none, the first of theirs becomes that.
    let mut networks = networks.into_iter();
    if !group.has_blocks("network") {
        group.extend(networks.next());
    }
    if let Some(shared) = group.get_blocks_mut("network").next() {
        shared.body.extend(networks.flat_map(|network| network.body.into_blocks()));
    }
}

fn port_count(task: &Body) -> usize {
    let networks = task.get_blocks("resources").flat_map(|resources| resources.body.get_blocks("network"));
    networks.map(|network| network.body.get_blocks("port").count()).sum()
}

/// Removes and returns a task's networks, after moving the port settings of its `config` into them.
/// Networks that only set a bandwidth are dropped.
fn take_networks(task: &mut Body, source: &mut Source<'_>) -> Vec<Block> {
    let mut networks = Vec::new();
    for resources in task.get_blocks_mut("resources") {
        networks.extend(take_blocks(&mut resources.body, "network"));
    }
    for network in &mut networks {
        let hint = "write `network { port \"http\" { to = 80 } }` in the group, and `ports = [\"http\"]` in a container's `config`";
        source.warn(
            &network.ident,
            "`network` in `resources` is deprecated: it is treated as the group's network",
            hint,
        );
        network.body.remove_attribute("mbits");
    }
    if !networks.is_empty() && is_container(task) {
        let variables = variables(task);
        for config in task.get_blocks_mut("config") {
            publish(&mut config.body, &mut networks, &variables, source);
        }
    }
    networks.retain(|network| !network.body.is_empty());
    networks
}

/// The expressions of the task's own `env` and `meta`, by the references to them.
fn variables(task: &Body) -> BTreeMap<String, Expression> {
    let mut variables = BTreeMap::new();
    for (name, prefix) in [("meta", "NOMAD_META_"), ("env", "")] {
        for attribute in task.get_blocks(name).flat_map(|block| block.body.attributes()) {
            variables.insert(format!("${{{prefix}{}}}", attribute.key.as_str()), attribute.value.clone());
        }
        let Some(map) = task.get_attribute(name) else { continue };
        for (key, value) in entries(&map.value).unwrap_or_default() {
            variables.insert(format!("${{{prefix}{key}}}"), value);
        }
    }
    variables
}

fn is_container(task: &Body) -> bool {
    task.get_attribute("driver").is_some_and(|driver| matches!(driver.value.as_str(), Some("docker" | "podman")))
}

/// Publishes all ports of the task to its container. Those in `port_map` lead to a different port there.
fn publish(
    config: &mut Body,
    networks: &mut [Block],
    variables: &BTreeMap<String, Expression>,
    source: &mut Source<'_>,
) {
    let mut map = port_map(config);
    let mut labels = Vec::new();
    for port in networks.iter_mut().flat_map(|network| network.body.get_blocks_mut("port")) {
        let Some(label) = port.labels.first().map(|label| label.as_str().to_owned()) else { continue };
        if let Some(at) = map.iter().position(|(mapped, _)| *mapped == label) {
            let to = map.swap_remove(at).1;
            let written = to.as_str().unwrap_or_else(|| source.slice(to.span().unwrap_or_default()).trim_matches('"'));
            if !refers_to_own_port(written, &label) {
                let target = variables.get(written).unwrap_or(&to);
                port.body.push(Attribute::new(Ident::new_unchecked("to"), target.clone()));
            }
        }
        labels.push(label);
    }
    for (label, to) in map {
        source.warn(
            &to,
            format!("`port_map`: `{label}` has no effect, as the task's `network` has no such port"),
            "remove it",
        );
    }
    add_to_ports(config, labels);
}

/// Adds the labels that the config's `ports` lacks. A computed `ports` stays as it is.
fn add_to_ports(config: &mut Body, mut labels: Vec<String>) {
    let listed = config.remove_attribute("ports").map(|ports| ports.value);
    let ports = match listed {
        None if labels.is_empty() => return,
        None => labels.into(),
        Some(Expression::Array(mut listed)) => {
            labels.retain(|label| listed.iter().all(|port| port.as_str() != Some(label)));
            listed.extend(labels);
            Expression::Array(listed)
        }
        Some(computed) => computed,
    };
    config.push(Attribute::new(Ident::new_unchecked("ports"), ports));
}

/// Removes and returns `port_map { http = 80 }`, which may also be a map or a list of maps. Any
/// other form is left in place and rejected later.
fn port_map(config: &mut Body) -> Vec<(String, Expression)> {
    let blocks = take_blocks(config, "port_map").into_iter().flat_map(|block| block.body.into_attributes());
    let mut map: Vec<_> = blocks.map(|port| (port.key.as_str().to_owned(), port.value)).collect();
    let written = config.get_attribute("port_map").and_then(|written| entries(&written.value));
    if let Some(entries) = written {
        config.remove_attribute("port_map");
        map.extend(entries);
    }
    map
}

fn entries(written: &Expression) -> Option<Vec<(String, Expression)>> {
    match written {
        Expression::Array(maps) => Some(maps.iter().map(entries).collect::<Option<Vec<_>>>()?.concat()),
        Expression::Object(map) => map.iter().map(|(key, to)| Some((name(key)?, to.expr().clone()))).collect(),
        _ => None,
    }
}

fn name(key: &ObjectKey) -> Option<String> {
    match key {
        ObjectKey::Ident(name) => Some(name.as_str().to_owned()),
        ObjectKey::Expression(text) => text.as_str().map(str::to_owned),
    }
}
