//! `meshctl node`: shows and manages the nodes of the cluster.

mod drain;
mod meta;
mod pool;
pub mod status;

use crate::client::{Endpoint, encode, with_query};
use crate::commands::wording;
use crate::output::{lines, short_id};
use anyhow::{Context, Result, bail};
use clap::Subcommand;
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

fn resolve_or_local(endpoint: &Endpoint, name_or_id: Option<&str>) -> Result<String> {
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
    let name = crate::daemon::hostname()?;
    let nodes: Vec<NodeListStub> = endpoint.get("/v1/nodes")?;
    let node = nodes.into_iter().find(|node| node.name == name && node.status != "down");
    node.map(|node| node.id).with_context(|| format!("no local agent responds, and no node is named {name}"))
}

/// The full id of the node with this name or id prefix.
pub fn resolve_id(endpoint: &Endpoint, name_or_id: &str) -> Result<String> {
    let filter = format!("Name == {}", json!(name_or_id));
    let by_name = endpoint.get(&format!("/v1/nodes?filter={}", encode(&filter)))?;
    let by_id = endpoint.get(&format!("/v1/nodes?prefix={}", encode(name_or_id)))?;
    single_match(name_or_id, by_name, by_id)
}

/// `db1` may be one node's name and a prefix of another one's id.
fn single_match(name_or_id: &str, mut matches: Vec<NodeListStub>, mut by_id: Vec<NodeListStub>) -> Result<String> {
    by_id.retain(|node| matches.iter().all(|named| named.id != node.id));
    matches.append(&mut by_id);
    match matches.as_slice() {
        [node] => Ok(node.id.clone()),
        [] => bail!("no node found with name or ID prefix \"{name_or_id}\"; see `meshctl node status`"),
        several => bail!("\"{name_or_id}\" matches multiple nodes:\n{}", status::node_table(several, true)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_found_by_name_or_id_prefix() {
        let nodes =
            |ids: &[&str]| ids.iter().map(|id| NodeListStub { id: (*id).to_owned(), ..Default::default() }).collect();
        let check = |by_name: &[&str], by_id: &[&str], expected: Option<&str>| {
            assert_eq!(single_match("db1", nodes(by_name), nodes(by_id)).ok().as_deref(), expected);
        };
        check(&["aa11"], &[], Some("aa11"));
        check(&[], &["db12"], Some("db12"));
        check(&["aa11"], &["aa11"], Some("aa11"));
        check(&["aa11"], &["db12"], None);
        check(&[], &[], None);
    }
}
