//! The keys of `client {}` that say what the node offers to the scheduler.

use super::backups::{BackupStore, backup_policy, backup_stores};
use document::{Reader, Section};
use model::{BackupPolicy, HostVolume, NodePorts};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

#[derive(Clone, Debug, PartialEq)]
pub struct NodeConfig {
    pub class: String,
    pub pool: String,
    pub meta: BTreeMap<String, String>,
    pub limits: NodeLimits,
    /// Cores that tasks cannot reserve.
    pub reserved_cores: BTreeSet<u16>,
    /// Ports of the node that tasks may use.
    pub ports: NodePorts,
    /// Directories of the node that tasks may mount, by their names in job files.
    pub host_volumes: BTreeMap<String, HostVolume>,
    /// The `backup` blocks of those volumes.
    pub volume_backups: BTreeMap<String, BackupPolicy>,
    pub backup_stores: BTreeMap<String, BackupStore>,
}

impl Default for NodeConfig {
    fn default() -> Self {
        Self {
            class: String::new(),
            pool: "default".to_owned(),
            meta: BTreeMap::new(),
            limits: NodeLimits::default(),
            reserved_cores: BTreeSet::new(),
            ports: NodePorts::default(),
            host_volumes: BTreeMap::new(),
            volume_backups: BTreeMap::new(),
            backup_stores: BTreeMap::new(),
        }
    }
}

/// How much of the machine tasks may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeLimits {
    /// Replaces the detected value.
    pub cpu_mhz: Option<u64>,
    pub memory_mb: Option<u64>,
    pub reserved_cpu_mhz: u64,
    pub reserved_memory_mb: u64,
    pub reserved_disk_mb: u64,
}

impl Default for NodeLimits {
    /// By default, reserves enough memory that tasks cannot starve the agent and the system.
    fn default() -> Self {
        Self { cpu_mhz: None, memory_mb: None, reserved_cpu_mhz: 0, reserved_memory_mb: 128, reserved_disk_mb: 0 }
    }
}

pub(super) fn node(client: &mut Section, reader: &mut Reader<'_>) -> NodeConfig {
    let default = NodeConfig::default();
    let mut node = NodeConfig {
        class: reader.text(client, "node_class").unwrap_or(default.class),
        pool: reader.text(client, "node_pool").unwrap_or(default.pool),
        meta: reader.text_map(client, "meta"),
        limits: NodeLimits {
            cpu_mhz: reader.number(client, "cpu_total_compute", 1, u64::MAX),
            memory_mb: reader.number(client, "memory_total_mb", 1, u64::MAX),
            ..default.limits
        },
        backup_stores: backup_stores(client, reader),
        ports: NodePorts { dynamic: dynamic_ports(client, reader, default.ports.dynamic), ..default.ports },
        ..default
    };
    add_host_volumes(&mut node, client, reader);
    if let Some(section) = reader.section(client, "reserved") {
        reserve(&mut node, section, reader);
    }
    node
}

/// Applies `reserved {}`: the resources that the node keeps for itself.
fn reserve(node: &mut NodeConfig, mut section: Section, reader: &mut Reader<'_>) {
    let limits = &mut node.limits;
    limits.reserved_cpu_mhz = reader.number(&mut section, "cpu", 0, u64::MAX).unwrap_or(limits.reserved_cpu_mhz);
    limits.reserved_memory_mb = reader.number(&mut section, "memory", 0, u64::MAX).unwrap_or(limits.reserved_memory_mb);
    limits.reserved_disk_mb = reader.number(&mut section, "disk", 0, u64::MAX).unwrap_or(limits.reserved_disk_mb);
    let hint = Some("for example \"0-1,7\"".to_owned());
    let cores = reader.parsed(&mut section, "cores", "a list of cores", hint, parse_number_ranges);
    node.reserved_cores = cores.unwrap_or_default();
    node.ports = NodePorts::new(node.ports.dynamic.clone(), &reserved_ports(&mut section, reader));
    reader.finish(section, &[]);
}

fn dynamic_ports(client: &mut Section, reader: &mut Reader<'_>, default: RangeInclusive<u16>) -> RangeInclusive<u16> {
    let first = reader.number(client, "min_dynamic_port", 1, u16::MAX).unwrap_or(*default.start());
    let last = reader.number(client, "max_dynamic_port", 1, u16::MAX).unwrap_or(*default.end());
    if first > last {
        let text = format!("invalid dynamic port range from {first} to {last}");
        reader.problem(client.at, text, Some("set both `min_dynamic_port` and `max_dynamic_port`".to_owned()));
    }
    first..=last
}

pub(super) fn reserved_ports(section: &mut Section, reader: &mut Reader<'_>) -> BTreeSet<u16> {
    port_list(section, reader, "reserved_ports")
}

pub(super) fn port_list(section: &mut Section, reader: &mut Reader<'_>, key: &'static str) -> BTreeSet<u16> {
    let hint = Some("for example \"22,8000-8100\"".to_owned());
    reader.parsed(section, key, "a list of ports", hint, parse_number_ranges).unwrap_or_default()
}

/// Parses a list of numbers and ranges such as `1,5-7`.
fn parse_number_ranges(text: &str) -> Option<BTreeSet<u16>> {
    let mut all = BTreeSet::new();
    for part in text.split(',').map(str::trim) {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first: u16 = first.trim().parse().ok()?;
        let last: u16 = last.trim().parse().ok()?;
        if first > last {
            return None;
        }
        all.extend(first..=last);
    }
    Some(all)
}

fn add_host_volumes(node: &mut NodeConfig, section: &mut Section, reader: &mut Reader<'_>) {
    for (name, mut section) in reader.labelled(section, "host_volume") {
        let at = section.at;
        let path = reader.path(&mut section, "path");
        let read_only = reader.flag(&mut section, "read_only").unwrap_or(false);
        if let Some(policy) = backup_policy(&mut section, reader) {
            if !node.backup_stores.contains_key(&policy.store) {
                let text = format!(
                    "host_volume \"{name}\" is backed up to the store \"{}\", which does not exist",
                    policy.store
                );
                reader.problem(at, text, Some("add a `backup_store` block".to_owned()));
            }
            node.volume_backups.insert(name.clone(), policy);
        }
        reader.finish(section, &[]);
        match path {
            Some(path) => {
                node.host_volumes.insert(name, HostVolume { path: path.to_string_lossy().into_owned(), read_only });
            }
            None => reader.problem(at, format!("host_volume \"{name}\" requires `path`"), None),
        }
    }
}
