//! `meshctl token`: join tokens for servers and nodes.

use anyhow::Result;
use clap::{Subcommand, ValueEnum};
use cli_base::client::Endpoint;
use cli_base::output::Reply;
use nomad_api::replies::JoinTokenResponse;
use serde_json::json;
use std::time::Duration;

#[derive(Subcommand)]
pub enum Command {
    /// Create a join token and print it; it is shown only once
    Create {
        /// The role that the token can join with
        #[arg(long, value_enum)]
        role: Role,
        /// How many machines may join with it
        #[arg(long, default_value_t = 1)]
        uses: u32,
        /// How long it may be used, e.g. 10m or 24h
        #[arg(long, default_value = "1h", value_parser = usertext::scalar::duration)]
        ttl: Duration,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Clone, Copy, ValueEnum)]
pub enum Role {
    Server,
    Agent,
}

pub fn run(endpoint: &Endpoint, command: &Command) -> Result<()> {
    let Command::Create { role, uses, ttl, json } = command;
    let role = match role {
        Role::Server => "server",
        Role::Agent => "agent",
    };
    let request = json!({ "Role": role, "Uses": uses, "TTL": u64::try_from(ttl.as_nanos()).unwrap_or(u64::MAX) });
    endpoint.put::<Reply<JoinTokenResponse>>("/v1/mesh/tokens", &request)?.print(*json, |reply| reply.token)
}
