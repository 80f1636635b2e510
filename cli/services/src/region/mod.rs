//! `meshctl region`: links clusters as regions, so that each forwards requests to the other.

mod list;

use crate::exports;
use anyhow::{Result, ensure};
use clap::Subcommand;
use cli_base::client::{Endpoint, encode};
use cli_base::output::{api_time, print_json};
use cli_base::peers::resolve_servers;
use config::HostPort;
use nomad_api::replies::{JoinTokenResponse, RegionLeaveResponse, RegionLink};
use serde_json::json;
use std::time::Duration;

/// The port of another region's server, unless its address has one.
const RPC_PORT: u16 = 4647;

#[derive(Subcommand)]
pub enum Command {
    /// Create a token that links one other region with this one, and print the command that uses it there
    Invite {
        /// How long the token is valid
        #[arg(long, default_value = "1h", value_parser = usertext::scalar::duration)]
        ttl: Duration,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Link this region with the one that created the token
    Join {
        /// Names or addresses of the other region's servers, e.g. 10.0.0.1 or s1.example:4647
        #[arg(long, required = true, value_delimiter = ',', value_name = "HOST[:PORT]", value_parser = HostPort::parse)]
        servers: Vec<HostPort>,
        /// The token from `meshctl region invite`
        #[arg(value_name = "TOKEN")]
        invitation: String,
    },
    /// Remove the link with another region, on both sides, and refuse its introduction from now on
    Leave {
        /// The other region's name
        name: String,
    },
    /// Let members introduce a region again that `region leave` has revoked
    Forget {
        /// The revoked region's name
        name: String,
    },
    /// List the other regions with their state, round-trip times, traffic and problems
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    #[command(flatten)]
    Services(exports::Command),
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::Invite { ttl, json } => invite(endpoint, ttl, json)?,
        Command::Join { servers, invitation } => {
            let request = json!({ "Token": invitation, "Servers": resolve_servers(&servers, RPC_PORT)? });
            let RegionLink { name, .. } = endpoint.put("/v1/mesh/regions", &request)?;
            println!("Linked: {name}. Use `-region {name}` to send requests to it.");
        }
        Command::Leave { name } => {
            let reply: RegionLeaveResponse = endpoint.delete(&format!("/v1/mesh/region/{}", encode(&name)))?;
            println!("Unlinked: {name}");
            if let Some(error) = reply.notify_error {
                println!("Failed to notify the other region: {error}\nRun `meshctl region leave` there as well.");
            }
        }
        Command::Forget { name } => {
            let _: serde_json::Value = endpoint.delete(&format!("/v1/mesh/region/{}/revocation", encode(&name)))?;
            println!("No longer revoked: {name}");
        }
        Command::List { json } => list::run(endpoint, json)?,
        Command::Services(command) => exports::run(endpoint, command)?,
    }
    Ok(())
}

fn invite(endpoint: &Endpoint, ttl: Duration, json: bool) -> Result<()> {
    let peers: Vec<String> = endpoint.get("/v1/status/peers")?;
    ensure!(!peers.is_empty(), "no server addresses are known yet because the cluster is starting; try again");
    let request = json!({ "Role": "region", "TTL": u64::try_from(ttl.as_nanos()).unwrap_or(u64::MAX) });
    let JoinTokenResponse { token, expires_at, servers, .. } = endpoint.put("/v1/mesh/tokens", &request)?;
    if json {
        print_json(&json!({ "Token": token, "Servers": servers, "ExpiresAt": expires_at }));
        return Ok(());
    }
    println!("Run this on a server of the other region, before {}:\n", api_time(expires_at));
    println!("meshctl region join -servers {} {token}", servers.join(","));
    Ok(())
}
