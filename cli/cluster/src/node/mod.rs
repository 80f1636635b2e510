//! `meshctl node`: shows and manages the nodes of the cluster.

mod drain;
mod meta;
mod pool;
pub(crate) mod status;

use anyhow::{Context, Result};
use clap::Subcommand;
use cli_base::client::{Endpoint, encode, with_query};
use cli_base::nodes::resolve_id;
use cli_base::output::{lines, short_id};
use cli_base::wording;
use nomad_api::replies::{AgentSelf, NodeBarResponse};
use nomad_api::{NodeEligibilityRequest, NodeListStub};
use serde::de::IgnoredAny;
use serde_json::json;

#[derive(Subcommand)]
pub enum Command {
    /// List nodes, or show one
    Status(status::Options),
    /// Read or change a node's metadata, which constraints read as ${meta.KEY}
    #[command(subcommand)]
    Meta(meta::Command),
    /// Start, cancel or monitor a node drain
    Drain(Box<drain::Options>),
    /// Manage node pools, which jobs select with `node_pool`
    #[command(subcommand)]
    Pool(pool::Command),
    /// Set a node's scheduling eligibility
    #[command(group = clap::ArgGroup::new("switch").required(true).args(["enable", "disable"]))]
    #[command(group = clap::ArgGroup::new("node").required(true).args(["id", "own"]))]
    Eligibility {
        /// Allow new allocations
        #[arg(long)]
        enable: bool,
        /// Forbid new allocations
        #[arg(long)]
        disable: bool,
        /// The node on this machine
        #[arg(long = "self")]
        own: bool,
        /// The node's name, ID or ID prefix
        id: Option<String>,
    },
    /// Print or replace the server addresses of the agent that the address leads to
    #[command(group = clap::ArgGroup::new("switch").required(true).args(["servers", "update_servers"]))]
    Config {
        /// Print the addresses
        #[arg(long)]
        servers: bool,
        /// Replace them, until the agent restarts
        #[arg(long, requires = "addresses")]
        update_servers: bool,
        /// The servers' RPC addresses
        #[arg(value_name = "HOST:PORT", conflicts_with = "servers")]
        addresses: Vec<String>,
    },
    /// Permanently revoke a node whose certificate may be compromised; its allocations are rescheduled
    Bar {
        /// The node's name, ID or ID prefix
        id: String,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::Status(options) => status::run(endpoint, &options),
        Command::Meta(command) => meta::run(endpoint, command),
        Command::Pool(command) => pool::run(endpoint, command),
        Command::Drain(options) => drain::run(endpoint, &options),
        Command::Eligibility { enable, id, .. } => {
            let id = resolve_or_local(endpoint, id.as_deref())?;
            let eligibility = if enable { "eligible" } else { "ineligible" };
            let request = NodeEligibilityRequest { eligibility: eligibility.to_owned() };
            endpoint.put::<IgnoredAny>(&format!("/v1/node/{}/eligibility", encode(&id)), &request)?;
            let ours = format!("Node \"{}\" is {eligibility} for new allocations", short_id(&id));
            let nomads = format!("Node \"{id}\" scheduling eligibility set: {eligibility} for scheduling");
            println!("{}", wording::pick(ours, nomads));
            Ok(())
        }
        Command::Config { servers: true, .. } => {
            println!("{}", lines(&endpoint.get::<Vec<String>>("/v1/agent/servers")?));
            Ok(())
        }
        Command::Config { addresses, .. } => {
            let query = addresses.iter().map(|address| ("address", Some(address.as_str())));
            endpoint.send("PUT", &with_query("/v1/agent/servers", query), &[], ())?;
            println!("Updated server list");
            Ok(())
        }
        Command::Bar { id } => {
            let path = format!("/v1/mesh/node/{}/bar", encode(&resolve_id(endpoint, &id)?));
            let reply: NodeBarResponse = endpoint.put(&path, &json!({}))?;
            println!(
                "Node \"{}\" is revoked. To add the machine again, run `meshctl agent purge` on it, delete the agent's \
                 data directory and join with a new token.",
                short_id(&reply.node_id)
            );
            Ok(())
        }
    }
}

pub(crate) fn resolve_or_local(endpoint: &Endpoint, name_or_id: Option<&str>) -> Result<String> {
    name_or_id.map_or_else(|| local_node_id(endpoint), |name_or_id| resolve_id(endpoint, name_or_id))
}

/// The id of the endpoint's node or, if the endpoint is a server, of the node on this machine. If a server shares the
/// agent's listener, the node is found by the host name.
fn local_node_id(endpoint: &Endpoint) -> Result<String> {
    let id_at = |endpoint: &Endpoint| {
        endpoint.get::<AgentSelf>("/v1/agent/self").ok()?.stats.client.remove("node_id").filter(|id| !id.is_empty())
    };
    if let Some(id) = id_at(endpoint).or_else(|| id_at(&Endpoint::local(([127, 0, 0, 1], 4646).into()))) {
        return Ok(id);
    }
    let name = cli_base::host::hostname()?;
    let nodes: Vec<NodeListStub> = endpoint.get("/v1/nodes")?;
    let node = nodes.into_iter().find(|node| node.name == name && node.status != "down");
    node.map(|node| node.id).with_context(|| format!("no local agent responds, and no node is named {name}"))
}
