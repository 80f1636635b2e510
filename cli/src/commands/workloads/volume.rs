//! `meshctl volume` and `meshctl plugin`: CSI volumes, and the storage plugins that provide them.

use crate::client::{Endpoint, encode};
use crate::commands::workloads::job::file::{read, write_example};
use crate::output::json::{entries, list, number, print_json, text};
use crate::output::table::{columns, key_values, row, short_id};
use anyhow::{Result, bail};
use clap::Subcommand;
use model::VolumeSpec;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

#[derive(Subcommand)]
pub enum Command {
    /// Create an example of a volume's description
    Init {
        /// The file to create
        #[arg(default_value = "volume.hcl")]
        file: PathBuf,
    },
    /// Register an existing volume, so that jobs can use it
    Register {
        /// A file with the volume's description
        file: PathBuf,
    },
    /// Create a volume through its plugin, and register it
    Create {
        /// A file with the volume's description
        file: PathBuf,
    },
    /// Remove a volume from the catalog; its data stay
    Deregister {
        /// Even if allocations use it or it is attached to nodes; its plugin will not detach it any more
        #[arg(long)]
        force: bool,
        /// The volume's id
        id: String,
    },
    /// Delete a volume through its plugin, with all its data
    Delete {
        /// The volume's id
        id: String,
    },
    /// Detach a volume from a node where no allocation uses it; the leader normally does this by itself
    Detach {
        /// The volume's id
        volume: String,
        /// The node's id, or its first characters
        node: String,
    },
    /// List the volumes, or show one
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// For scripts written for Nomad: there is only one type
        #[arg(long = "type", hide = true, value_parser = ["csi"])]
        kind: Option<String>,
        /// The id of the one to show [default: list all]
        id: Option<String>,
    },
}

#[derive(Subcommand)]
pub enum PluginCommand {
    /// List the storage plugins, or show where one runs
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// For scripts written for Nomad: there is only one type
        #[arg(long = "type", hide = true, value_parser = ["csi"])]
        kind: Option<String>,
        /// The id of the one to show [default: list all]
        id: Option<String>,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    let at = |id: &str| format!("/v1/volume/csi/{}", encode(id));
    match command {
        Command::Init { file } => {
            write_example(&file, include_bytes!("../../../../examples/volume.hcl"))?;
            println!("Example volume specification written to {}", file.display());
        }
        Command::Register { file } => {
            let (spec, endpoint) = described(endpoint, &file)?;
            let _: Value = endpoint.put(&at(&spec.volume.id), &body(&spec))?;
            println!("Volume {:?} registered", spec.volume.id);
        }
        Command::Create { file } => {
            let (spec, endpoint) = described(endpoint, &file)?;
            let made: Value = endpoint.put(&format!("{}/create", at(&spec.volume.id)), &body(&spec))?;
            println!("Created external volume {} with ID {}", text(&made["Volumes"][0], "ExternalID"), spec.volume.id);
        }
        Command::Deregister { force, id } => {
            let _: Value = endpoint.delete(&format!("{}?force={force}", at(&id)))?;
            println!("Successfully deregistered volume {id:?}!");
        }
        Command::Delete { id } => {
            let _: Value = endpoint.delete(&format!("{}/delete", at(&id)))?;
            println!("Successfully deleted volume {id:?}!");
        }
        Command::Detach { volume, node } => {
            let _: Value = endpoint.delete(&format!("{}/detach?node={}", at(&volume), encode(&node)))?;
            println!("Volume {volume:?} is detached from node {node}");
        }
        Command::Status { json, id, .. } => {
            let path = id.as_ref().map_or_else(|| "/v1/volumes?type=csi".to_owned(), |id| at(id));
            let answer: Value = endpoint.get(&path)?;
            match id {
                _ if json => print_json(&answer),
                Some(_) => println!("{}", shown(&answer)),
                None => println!("{}", volume_table(&answer)),
            }
        }
    }
    Ok(())
}

pub fn run_plugin(endpoint: &Endpoint, command: PluginCommand) -> Result<()> {
    let PluginCommand::Status { json, id, .. } = command;
    let one = id.as_ref().map(|id| format!("/v1/plugin/csi/{}", encode(id)));
    let answer: Value = endpoint.get(one.as_deref().unwrap_or("/v1/plugins?type=csi"))?;
    match one {
        _ if json => print_json(&answer),
        Some(_) => println!("{}", shown_plugin(&answer)),
        None => println!("{}", plugin_table(&answer)),
    }
    Ok(())
}

/// The volume in the file, and the endpoint for its namespace, which the file may name.
fn described(endpoint: &Endpoint, file: &Path) -> Result<(VolumeSpec, Endpoint)> {
    let (name, text) = read(file)?;
    match jobspec::parse_volume(&name, &text) {
        Ok((spec, Some(namespace))) => Ok((spec, endpoint.with_namespace(&namespace))),
        Ok((spec, None)) => Ok((spec, endpoint.clone())),
        Err(refusal) => bail!("the volume is refused:\n{refusal}"),
    }
}

fn body(spec: &VolumeSpec) -> Value {
    json!({ "Volumes": [nomad_api::Volume::from(spec)] })
}

fn volume_table(volumes: &Value) -> String {
    if list(volumes).is_empty() {
        return "No CSI volumes".to_owned();
    }
    let mut rows = vec![row(["ID", "Name", "Plugin ID", "Schedulable", "Access Mode"])];
    rows.extend(list(volumes).iter().map(|volume| {
        let mode = Some(text(volume, "AccessMode")).filter(|mode| !mode.is_empty());
        vec![
            text(volume, "ID"),
            text(volume, "Name"),
            text(volume, "PluginID"),
            text(volume, "Schedulable"),
            mode.unwrap_or_else(|| "<none>".to_owned()),
        ]
    }));
    columns(&rows)
}

fn shown(volume: &Value) -> String {
    let modes = list(&volume["RequestedCapabilities"]).iter().map(|capability| text(capability, "AccessMode"));
    let summary = key_values(&[
        ("ID", text(volume, "ID")),
        ("Name", text(volume, "Name")),
        ("External ID", text(volume, "ExternalID")),
        ("Plugin ID", text(volume, "PluginID")),
        ("Provider", text(volume, "Provider")),
        ("Version", text(volume, "ProviderVersion")),
        ("Schedulable", text(volume, "Schedulable")),
        ("Controllers", healthy(volume, "Controllers")),
        ("Nodes", healthy(volume, "Nodes")),
        ("Access Modes", modes.collect::<Vec<_>>().join(", ")),
        ("In Use As", text(volume, "AccessMode")),
    ]);
    let mut allocs = vec![row(["ID", "Node", "Job", "Task Group", "Access", "Status"])];
    allocs.extend(list(&volume["Allocations"]).iter().map(|alloc| {
        let writes = volume["WriteAllocs"].get(text(alloc, "ID")).is_some();
        vec![
            short_id(&text(alloc, "ID")),
            text(alloc, "NodeName"),
            text(alloc, "JobID"),
            text(alloc, "TaskGroup"),
            if writes { "write" } else { "read" }.to_owned(),
            text(alloc, "ClientStatus"),
        ]
    }));
    let mut attached = vec![row(["Node ID", "Node", "State"])];
    attached.extend(list(&volume["Attached"]).iter().map(|here| {
        let leaving = here["Leaving"].as_bool().unwrap_or(false);
        let state = if leaving { "being detached" } else { "attached" };
        vec![short_id(&text(here, "NodeID")), text(here, "NodeName"), state.to_owned()]
    }));
    let tables = [("Allocations", allocs), ("Attached to Nodes", attached)];
    let tables = tables.iter().filter(|(_, rows)| rows.len() > 1);
    tables.fold(summary, |all, (title, rows)| format!("{all}\n\n{title}\n{}", columns(rows)))
}

/// Healthy and expected number, such as `2/3`.
fn healthy(value: &Value, of: &str) -> String {
    let count = |what: &str| number(value, &format!("{of}{what}"));
    format!("{}/{} healthy", count("Healthy"), count("Expected"))
}

fn plugin_table(plugins: &Value) -> String {
    if list(plugins).is_empty() {
        return "No CSI plugins".to_owned();
    }
    let mut rows = vec![row(["ID", "Provider", "Controllers", "Nodes"])];
    rows.extend(list(plugins).iter().map(|plugin| {
        vec![text(plugin, "ID"), text(plugin, "Provider"), healthy(plugin, "Controllers"), healthy(plugin, "Nodes")]
    }));
    columns(&rows)
}

fn shown_plugin(plugin: &Value) -> String {
    let summary = key_values(&[
        ("ID", text(plugin, "ID")),
        ("Provider", text(plugin, "Provider")),
        ("Version", text(plugin, "Version")),
        ("Controllers", healthy(plugin, "Controllers")),
        ("Nodes", healthy(plugin, "Nodes")),
    ]);
    let mut rows = vec![row(["Node ID", "Node", "Serves", "Healthy"])];
    for (field, serves) in [("Nodes", "mounts"), ("Controllers", "controls")] {
        rows.extend(
            entries(&plugin[field])
                .map(|(id, here)| vec![short_id(id), text(here, "NodeName"), serves.to_owned(), text(here, "Healthy")]),
        );
    }
    format!("{summary}\n\n{}", columns(&rows))
}
