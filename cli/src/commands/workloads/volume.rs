//! `meshctl volume` and `meshctl plugin`: CSI volumes, and the storage plugins that provide them.

use crate::client::{Endpoint, encode};
use crate::commands::input::{read_file, write_example};
use crate::output::{Reply, key_values, or_empty, or_placeholder, short_id, table};
use anyhow::{Result, bail};
use clap::Subcommand;
use model::VolumeSpec;
use nomad_api::replies::{CsiPlugin, CsiVolume, CsiVolumeCreateResponse};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

#[derive(Subcommand)]
pub enum Command {
    /// Create an example volume specification
    Init {
        /// The file to create
        #[arg(default_value = "volume.hcl")]
        file: PathBuf,
    },
    /// Register an existing volume, so that jobs can use it
    Register {
        /// A volume specification file
        file: PathBuf,
    },
    /// Create a volume through its plugin, and register it
    Create {
        /// A volume specification file
        file: PathBuf,
    },
    /// Remove a volume from the catalog; its data stay
    Deregister {
        /// Deregister it even if it is claimed or attached; its plugin will then not detach it
        #[arg(long)]
        force: bool,
        /// The volume ID
        id: String,
    },
    /// Delete a volume through its plugin, with all its data
    Delete {
        /// The volume ID
        id: String,
    },
    /// Detach a volume from a node where no allocation uses it; the leader normally does this by itself
    Detach {
        /// The volume ID
        volume: String,
        /// The node ID or a prefix of it
        node: String,
    },
    /// List the volumes, or show one
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// For compatibility with Nomad: `csi` is the only type
        #[arg(long = "type", hide = true, value_parser = ["csi"])]
        kind: Option<String>,
        /// The ID [default: list all]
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
        /// For compatibility with Nomad: `csi` is the only type
        #[arg(long = "type", hide = true, value_parser = ["csi"])]
        kind: Option<String>,
        /// The ID [default: list all]
        id: Option<String>,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    let path_of = |id: &str| format!("/v1/volume/csi/{}", encode(id));
    match command {
        Command::Init { file } => {
            write_example(&file, include_bytes!("../../../../examples/volume.hcl"))?;
            println!("Example volume specification written to {}", file.display());
        }
        Command::Register { file } => {
            let (spec, endpoint) = read_spec(endpoint, &file)?;
            endpoint.put::<IgnoredAny>(&path_of(&spec.volume.id), &request(&spec))?;
            println!("Volume \"{}\" registered", spec.volume.id);
        }
        Command::Create { file } => {
            let (spec, endpoint) = read_spec(endpoint, &file)?;
            let path = format!("{}/create", path_of(&spec.volume.id));
            let reply: CsiVolumeCreateResponse = endpoint.put(&path, &request(&spec))?;
            let external_id = or_empty(reply.volumes.first().map(|volume| &volume.external_id));
            println!("Created external volume {external_id} with ID {}", spec.volume.id);
        }
        Command::Deregister { force, id } => {
            endpoint.delete::<IgnoredAny>(&format!("{}?force={force}", path_of(&id)))?;
            println!("Successfully deregistered volume \"{id}\"!");
        }
        Command::Delete { id } => {
            endpoint.delete::<IgnoredAny>(&format!("{}/delete", path_of(&id)))?;
            println!("Successfully deleted volume \"{id}\"!");
        }
        Command::Detach { volume, node } => {
            endpoint.delete::<IgnoredAny>(&format!("{}/detach?node={}", path_of(&volume), encode(&node)))?;
            println!("Volume \"{volume}\" is detached from node {node}");
        }
        Command::Status { json, id: Some(id), .. } => {
            endpoint.get::<Reply<CsiVolume>>(&path_of(&id))?.print(json, |volume| describe(&volume))?;
        }
        Command::Status { json, id: None, .. } => {
            endpoint.get::<Reply<Vec<CsiVolume>>>("/v1/volumes?type=csi")?.print(json, |all| volume_table(&all))?;
        }
    }
    Ok(())
}

pub fn run_plugin(endpoint: &Endpoint, command: PluginCommand) -> Result<()> {
    let PluginCommand::Status { json, id, .. } = command;
    let Some(id) = id else {
        return endpoint.get::<Reply<Vec<CsiPlugin>>>("/v1/plugins?type=csi")?.print(json, |all| plugin_table(&all));
    };
    let reply: Reply<CsiPlugin> = endpoint.get(&format!("/v1/plugin/csi/{}", encode(&id)))?;
    reply.print(json, |plugin| describe_plugin(&plugin))
}

/// The volume in the file, and the endpoint for its namespace, which the file may set.
fn read_spec(endpoint: &Endpoint, file: &Path) -> Result<(VolumeSpec, Endpoint)> {
    let (name, text) = read_file(file)?;
    match jobspec::parse_volume(&name, &text) {
        Ok((spec, Some(namespace))) => Ok((spec, endpoint.with_namespace(&namespace))),
        Ok((spec, None)) => Ok((spec, endpoint.clone())),
        Err(error) => bail!("invalid volume specification:\n{error}"),
    }
}

fn request(spec: &VolumeSpec) -> Value {
    json!({ "Volumes": [nomad_api::Volume::from(spec)] })
}

fn volume_table(volumes: &[CsiVolume]) -> String {
    if volumes.is_empty() {
        return "No CSI volumes".to_owned();
    }
    let rows = volumes.iter().map(|CsiVolume { id, name, plugin_id, schedulable, access_mode, .. }| {
        cells![id, name, plugin_id, schedulable, or_placeholder(access_mode, "<none>")]
    });
    table(["ID", "Name", "Plugin ID", "Schedulable", "Access Mode"], rows)
}

fn describe(volume: &CsiVolume) -> String {
    let modes = volume.requested_capabilities.iter().map(|capability| or_empty(capability.access_mode.as_ref()));
    let mut text = key_values(&fields![
        "ID" => volume.id,
        "Name" => volume.name,
        "External ID" => volume.external_id,
        "Plugin ID" => volume.plugin_id,
        "Provider" => volume.provider,
        "Version" => volume.provider_version,
        "Schedulable" => volume.schedulable,
        "Controllers" => health(volume.controllers_healthy, volume.controllers_expected),
        "Nodes" => health(volume.nodes_healthy, volume.nodes_expected),
        "Capabilities" => modes.collect::<Vec<_>>().join(", "),
        "Access Mode" => volume.access_mode,
    ]);
    if let Some(allocs) = volume.allocations.as_ref().filter(|allocs| !allocs.is_empty()) {
        let rows = allocs.iter().map(|alloc| {
            let access = if volume.write_allocs.contains_key(&alloc.id) { "write" } else { "read" };
            cells![short_id(&alloc.id), alloc.node_name, alloc.job_id, alloc.task_group, access, alloc.client_status]
        });
        text += &format!("\n\nAllocations\n{}", table(["ID", "Node", "Job", "Task Group", "Access", "Status"], rows));
    }
    if !volume.attached.is_empty() {
        let rows = volume.attached.iter().map(|node| {
            cells![short_id(&node.node_id), node.node_name, if node.leaving { "detaching" } else { "attached" }]
        });
        text += &format!("\n\nAttached to Nodes\n{}", table(["Node ID", "Node", "State"], rows));
    }
    text
}

fn health(healthy: usize, expected: usize) -> String {
    format!("{healthy}/{expected} healthy")
}

fn plugin_table(plugins: &[CsiPlugin]) -> String {
    if plugins.is_empty() {
        return "No CSI plugins".to_owned();
    }
    let rows = plugins.iter().map(|plugin| {
        let controllers = health(plugin.controllers_healthy, plugin.controllers_expected);
        cells![plugin.id, plugin.provider, controllers, health(plugin.nodes_healthy, plugin.nodes_expected)]
    });
    table(["ID", "Provider", "Controllers", "Nodes"], rows)
}

fn describe_plugin(plugin: &CsiPlugin) -> String {
    let summary = key_values(&fields![
        "ID" => plugin.id,
        "Provider" => plugin.provider,
        "Version" => plugin.version,
        "Controllers" => health(plugin.controllers_healthy, plugin.controllers_expected),
        "Nodes" => health(plugin.nodes_healthy, plugin.nodes_expected),
    ]);
    let rows = [("node", &plugin.nodes), ("controller", &plugin.controllers)].into_iter().flat_map(|(kind, nodes)| {
        nodes.iter().flatten().map(move |(id, info)| cells![short_id(id), info.node_name, kind, info.healthy])
    });
    format!("{summary}\n\n{}", table(["Node ID", "Node", "Type", "Healthy"], rows))
}
