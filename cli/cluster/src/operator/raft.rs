//! `meshctl operator raft`: Raft peers and leadership.

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use cli_base::client::Endpoint;
use cli_base::output::{Reply, or_empty, table};
use nomad_api::RaftConfiguration;
use serde::de::IgnoredAny;
use serde_json::json;
use std::net::SocketAddr;

#[derive(Subcommand)]
pub enum Command {
    /// List the servers with their Raft roles
    ListPeers {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Remove a server. Stop it permanently first: with `bootstrap_expect`, it rejoins after an hour
    RemovePeer {
        #[command(flatten)]
        peer: Peer,
    },
    /// Transfer leadership to another voter, by default the one with the most complete log
    TransferLeadership {
        #[command(flatten)]
        peer: Peer,
    },
}

#[derive(Args)]
#[group(multiple = false)]
pub struct Peer {
    /// The server's id, as list-peers shows it
    #[arg(long, value_name = "ID")]
    peer_id: Option<u64>,
    /// The server's RPC address
    #[arg(long, value_name = "IP:PORT")]
    peer_address: Option<SocketAddr>,
}

impl Peer {
    /// The URL query that selects the server. None if no option names one.
    fn query(&self) -> Option<String> {
        let by_id = self.peer_id.map(|id| format!("id={id}"));
        by_id.or_else(|| self.peer_address.map(|address| format!("address={address}")))
    }
}

pub fn run(endpoint: &Endpoint, command: &Command) -> Result<()> {
    match command {
        Command::ListPeers { json } => {
            endpoint.get::<Reply<RaftConfiguration>>("/v1/operator/raft/configuration")?.print(*json, peer_table)?;
        }
        Command::RemovePeer { peer } => {
            let query = peer.query().context("specify the server with -peer-id or -peer-address")?;
            endpoint.delete::<IgnoredAny>(&format!("/v1/operator/raft/peer?{query}"))?;
            println!("Removed peer with {}", query.replace('=', " "));
            println!(
                "If the server is still running, stop it permanently: with `bootstrap_expect`, it \
                 rejoins after an hour."
            );
        }
        Command::TransferLeadership { peer } => {
            let path = format!("/v1/operator/raft/transfer-leadership?{}", peer.query().unwrap_or_default());
            endpoint.put::<IgnoredAny>(&path, &json!({}))?;
            println!("The leader is now at {}", or_empty(endpoint.get::<Option<String>>("/v1/status/leader")?));
        }
    }
    Ok(())
}

fn peer_table(configuration: RaftConfiguration) -> String {
    let rows = configuration.servers.iter().map(|server| {
        cells![server.node, server.id, server.address, if server.leader { "leader" } else { "follower" }, server.voter]
    });
    table(["Node", "ID", "Address", "State", "Voter"], rows)
}
