//! `meshctl volume` and `meshctl plugin`: CSI volumes with their plugins, and dynamic host volumes.

use super::host_volume::{self, ListOptions, PutOptions};
use super::volume_data::{self, BackupOptions, BackupsOptions, ClaimCommand, MoveOptions, RestoreOptions};
use super::volume_status;
use anyhow::{Result, anyhow, ensure};
use clap::{Args, Subcommand, ValueEnum};
use cli_base::client::{Endpoint, encode};
use cli_base::input::{read_file, write_example};
use cli_base::lookup::{self, Access, Found};
use cli_base::output::{Reply, key_values, or_empty, or_placeholder, short_id, table};
use cli_base::program::Program;
use cli_base::{prompt, spec_file};
use cluster_state::VolumeSpec;
use jobspec::VolumeFile;
use nomad_api::replies::{CsiPlugin, CsiVolume, CsiVolumeCreateResponse};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

/// The keys of a specification whose objects are maps, not blocks.
const MAPS: [&str; 4] = ["context", "parameters", "secrets", "segments"];

#[derive(Subcommand)]
pub enum Command {
    /// Create an example volume specification
    Init {
        /// The type of volume
        #[arg(long = "type", value_enum, default_value = "csi")]
        kind: VolumeType,
        /// Write JSON instead of HCL
        #[arg(long)]
        json: bool,
        /// The file to create [default: volume.hcl, or volume.json]
        file: Option<PathBuf>,
    },
    /// Register an existing volume or a directory of a node, so that jobs can use it
    Register {
        #[command(flatten)]
        options: PutOptions,
        /// A volume specification in HCL or JSON, or `-` for standard input
        file: PathBuf,
    },
    /// Create a volume through its plugin, and register it
    Create {
        #[command(flatten)]
        options: PutOptions,
        /// A volume specification in HCL or JSON, or `-` for standard input
        file: PathBuf,
    },
    /// Remove a CSI volume from the catalog; its data stay
    Deregister {
        /// Deregister it even if it is claimed or attached; its plugin will then not detach it
        #[arg(long)]
        force: bool,
        /// The volume ID
        id: String,
    },
    /// Delete a volume through its plugin; the built-in one keeps the data for a day, and a registered directory stays
    Delete {
        /// The type of volume
        #[arg(long = "type", value_enum, default_value = "csi")]
        kind: VolumeType,
        /// Remove a host volume from the catalog even if its node is down; its data stay there
        #[arg(long)]
        force: bool,
        /// The volume's ID, or a host volume's name
        id: String,
    },
    /// Detach a CSI volume from a node where no allocation uses it; the leader normally does this by itself
    Detach {
        /// The volume ID
        volume: String,
        /// The node ID or a prefix of it
        node: String,
    },
    /// List the volumes, or show one
    Status(StatusOptions),
    /// Back up a host volume now
    Backup(BackupOptions),
    /// List the backups of a host volume, or delete one
    Backups(BackupsOptions),
    /// Read a backup back from its store, and mark it if it is broken
    Verify(volume_data::VerifyOptions),
    /// Restore a backup into a new or an existing host volume
    Restore(RestoreOptions),
    /// Give up a host volume whose node is lost, and go on from its backup on another node
    Recover(crate::volume_recovery::Options),
    /// Move a dynamic host volume to another node, with the allocations that use it and their other volumes
    Move(MoveOptions),
    /// Use a host volume's directory as it is, although it is not the one that had the data
    Accept(volume_data::AcceptOptions),
    /// List and release the ties between instances and the volumes with their data
    #[command(subcommand)]
    Claim(ClaimCommand),
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum VolumeType {
    Csi,
    Host,
}

#[derive(Args)]
pub struct StatusOptions {
    /// Print JSON; a list has CSI volumes unless -type is `host`
    #[arg(long)]
    json: bool,
    /// Only volumes of this type
    #[arg(long = "type", value_enum)]
    kind: Option<VolumeType>,
    #[command(flatten)]
    hosts: ListOptions,
    /// Leave out a CSI volume's allocations and nodes
    #[arg(long)]
    short: bool,
    /// The ID, a host volume's name, or a prefix of either [default: list all]
    #[arg(conflicts_with = "ListOptions")]
    id: Option<String>,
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
        /// Leave out the plugin's nodes
        #[arg(long)]
        short: bool,
        /// The ID or a prefix of it [default: list all]
        id: Option<String>,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::Init { kind, json, file } => init(kind, json, file)?,
        Command::Register { options, file } => match read_spec(&file)? {
            VolumeFile::Host(request) => host_volume::put(endpoint, "register", request, &options)?,
            VolumeFile::Csi(spec, namespace) => {
                csi_endpoint(endpoint, namespace, &options)?
                    .put::<IgnoredAny>(&path_of(&spec.volume.id), &request(&spec))?;
                println!("Volume \"{}\" registered", spec.volume.id);
            }
        },
        Command::Create { options, file } => match read_spec(&file)? {
            VolumeFile::Host(request) => host_volume::put(endpoint, "create", request, &options)?,
            VolumeFile::Csi(spec, namespace) => {
                let path = format!("{}/create", path_of(&spec.volume.id));
                let reply: CsiVolumeCreateResponse =
                    csi_endpoint(endpoint, namespace, &options)?.put(&path, &request(&spec))?;
                let external_id = or_empty(reply.volumes.first().map(|volume| &volume.external_id));
                println!("Created external volume {external_id} with ID {}", spec.volume.id);
            }
        },
        Command::Deregister { force, id } => {
            let Found { name, endpoint } = lookup::CSI_VOLUME.find_for(Access::Change, endpoint, &id)?;
            let must_ask = force && Program::current() == Program::Nomad;
            if must_ask && !prompt::confirm(&format!("Are you sure you want to force deregister volume {name:?}?"))? {
                println!("Cancelling volume deregister");
                return Ok(());
            }
            endpoint.delete::<IgnoredAny>(&format!("{}?force={force}", path_of(&name)))?;
            println!("Successfully deregistered volume \"{name}\"!");
        }
        Command::Delete { kind: VolumeType::Host, force, id } => host_volume::delete(endpoint, &id, force)?,
        Command::Delete { kind: VolumeType::Csi, force, id } => {
            ensure!(!force, "-force is for host volumes; `meshctl volume deregister -force` removes a CSI volume");
            host_volume::confirm_loss(&id)?;
            endpoint.delete::<IgnoredAny>(&format!("{}/delete", path_of(&id)))?;
            println!("Successfully deleted volume \"{id}\"!");
        }
        Command::Detach { volume, node } => {
            let Found { name, endpoint } = lookup::CSI_VOLUME.find_for(Access::Change, endpoint, &volume)?;
            endpoint.delete::<IgnoredAny>(&format!("{}/detach?node={}", path_of(&name), encode(&node)))?;
            println!("Volume \"{name}\" is detached from node {node}");
        }
        Command::Backup(options) => volume_data::backup(endpoint, options)?,
        Command::Backups(options) => volume_data::backups(endpoint, &options)?,
        Command::Verify(options) => volume_data::verify(endpoint, options)?,
        Command::Restore(options) => volume_data::restore(endpoint, options)?,
        Command::Recover(options) => crate::volume_recovery::run(endpoint, options)?,
        Command::Move(options) => volume_data::move_volume(endpoint, options)?,
        Command::Accept(options) => volume_data::accept(endpoint, options)?,
        Command::Claim(command) => volume_data::claim(endpoint, command)?,
        Command::Status(options) => match &options.id {
            Some(id) => show(endpoint, id, &options)?,
            None => list(endpoint, &options)?,
        },
    }
    Ok(())
}

pub fn run_plugin(endpoint: &Endpoint, command: PluginCommand) -> Result<()> {
    let PluginCommand::Status { json, short, id, .. } = command;
    let Some(id) = id else {
        return endpoint.get::<Reply<Vec<CsiPlugin>>>("/v1/plugins?type=csi")?.print(json, |all| plugin_table(&all));
    };
    let path = format!("/v1/plugin/csi/{}", encode(&lookup::PLUGIN.find(endpoint, &id)?.name));
    endpoint.get::<Reply<CsiPlugin>>(&path)?.print(json, |plugin| shortened(describe_plugin(&plugin), short))
}

fn path_of(id: &str) -> String {
    format!("/v1/volume/csi/{}", encode(id))
}

fn init(kind: VolumeType, json: bool, file: Option<PathBuf>) -> Result<()> {
    let capability = json!([{ "access_mode": "single-node-writer", "attachment_mode": "file-system" }]);
    let text = match (kind, json) {
        (VolumeType::Csi, false) => include_str!("../../../examples/volume.hcl").to_owned(),
        (VolumeType::Host, false) => include_str!("../../../examples/host-volume.hcl").to_owned(),
        (VolumeType::Csi, true) => {
            format!("{:#}\n", json!({ "type": "csi", "id": "database", "plugin_id": "ebs0", "capability": capability }))
        }
        (VolumeType::Host, true) => {
            format!(
                "{:#}\n",
                json!({ "type": "host", "name": "database", "plugin_id": "mkdir", "capability": capability })
            )
        }
    };
    let file = file.unwrap_or_else(|| if json { "volume.json" } else { "volume.hcl" }.into());
    write_example(&file, text.as_bytes())?;
    println!("Example volume specification written to {}", file.display());
    Ok(())
}

fn read_spec(file: &Path) -> Result<VolumeFile> {
    let (name, text) = read_file(file)?;
    let (name, text) = spec_file::json_as_hcl(name, text, &MAPS)?;
    jobspec::parse_volume(&name, &text).map_err(|error| anyhow!("invalid volume specification:\n{error}"))
}

/// The endpoint for the namespace of a CSI volume, which its file may set.
fn csi_endpoint(endpoint: &Endpoint, namespace: Option<String>, options: &PutOptions) -> Result<Endpoint> {
    ensure!(options.id.is_none(), "-id is for host volumes; set a CSI volume's `id` in its file");
    Ok(namespace.map_or_else(|| endpoint.clone(), |namespace| endpoint.with_namespace(&namespace)))
}

/// Without a type, a CSI volume with this very ID comes first, then host volumes, then CSI volumes by prefix. A failure
/// to list host volumes is no error then: the token or the server may only know the others.
fn show(endpoint: &Endpoint, id: &str, options: &StatusOptions) -> Result<()> {
    let is_host = || {
        (host_volume::matches(endpoint, id).is_ok_and(|found| !found.is_empty())
            || !volume_status::fetch(endpoint, Some(id), None).is_empty())
            && !lookup::CSI_VOLUME.matches(endpoint, id).is_ok_and(|all| all.iter().any(|found| found.name == id))
    };
    if options.kind.map_or_else(is_host, |kind| kind == VolumeType::Host) {
        return host_volume::show(endpoint, id, options.json);
    }
    let Found { name, endpoint } = lookup::CSI_VOLUME.find(endpoint, id)?;
    let reply: Reply<CsiVolume> = endpoint.get(&path_of(&name))?;
    reply.print(options.json, |volume| shortened(describe(&volume), options.short))
}

fn list(endpoint: &Endpoint, StatusOptions { json, kind, hosts, .. }: &StatusOptions) -> Result<()> {
    ensure!(*kind != Some(VolumeType::Csi) || !hosts.is_set(), "-node and -node-pool are for host volumes");
    if *kind == Some(VolumeType::Host) || hosts.is_set() {
        return host_volume::list(endpoint, hosts, *json);
    }
    endpoint.get::<Reply<Vec<CsiVolume>>>("/v1/volumes?type=csi")?.print(*json, |all| {
        let hosts = kind.is_none().then(|| host_volume::matches(endpoint, "").ok()).flatten();
        let Some(hosts) = hosts else { return volume_table(&all) };
        let statuses = volume_status::fetch(endpoint, None, None);
        let dynamic = (!hosts.is_empty())
            .then(|| format!("\n\nDynamic Host Volumes\n{}", host_volume::volume_table(&hosts, &statuses)));
        volume_table(&all) + &or_empty(dynamic) + &host_volume::static_section(&statuses)
    })
}

/// With `is_short`, only the first section.
fn shortened(text: String, is_short: bool) -> String {
    text.split_once("\n\n").filter(|_| is_short).map(|(first, _)| first.to_owned()).unwrap_or(text)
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
