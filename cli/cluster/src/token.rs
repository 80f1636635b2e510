//! `meshctl token`: join tokens for servers and nodes.

use anyhow::{Context, Result};
use clap::{Subcommand, ValueEnum};
use cli_base::cells;
use cli_base::client::Endpoint;
use cli_base::output::{Reply, api_time, table};
use cluster_state::JoinToken;
use nomad_api::replies::{JoinTokenResponse, JoinTokenStub};
use serde::de::IgnoredAny;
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
    /// List the join tokens that can still be used
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Revoke a join token; machines that have joined with it stay
    Revoke {
        /// The token's ID, or the token itself
        id: String,
    },
}

#[derive(Clone, Copy, ValueEnum)]
pub enum Role {
    Server,
    Agent,
}

pub fn run(endpoint: &Endpoint, command: &Command) -> Result<()> {
    match command {
        Command::Create { role, uses, ttl, json } => create(endpoint, *role, *uses, *ttl, *json),
        Command::List { json } => {
            endpoint.get::<Reply<Vec<JoinTokenStub>>>("/v1/mesh/tokens")?.print(*json, token_table)
        }
        Command::Revoke { id } => revoke(endpoint, id),
    }
}

fn token_table(tokens: Vec<JoinTokenStub>) -> String {
    if tokens.is_empty() {
        return "No join tokens".to_owned();
    }
    let rows = tokens.iter().map(|token| cells![token.id, token.role, token.uses, api_time(token.expires_at.as_ref())]);
    table(["ID", "Role", "Uses Left", "Expires"], rows)
}

fn revoke(endpoint: &Endpoint, given: &str) -> Result<()> {
    // A token is never put into a URL, where logs would keep it.
    let is_id = given.len() == 16 && given.bytes().all(|byte| byte.is_ascii_hexdigit());
    let id = if is_id {
        given.to_ascii_lowercase()
    } else {
        let token = pki::Token::parse(given).context("expected an ID from `meshctl token list`, or a join token")?;
        JoinToken::id_of(&token.digest())
    };
    endpoint.delete::<IgnoredAny>(&format!("/v1/mesh/tokens/{id}"))?;
    println!("Revoked join token {id}");
    Ok(())
}

fn create(endpoint: &Endpoint, role: Role, uses: u32, ttl: Duration, json: bool) -> Result<()> {
    let role = match role {
        Role::Server => "server",
        Role::Agent => "agent",
    };
    let request = json!({ "Role": role, "Uses": uses, "TTL": u64::try_from(ttl.as_nanos()).unwrap_or(u64::MAX) });
    endpoint.put::<Reply<JoinTokenResponse>>("/v1/mesh/tokens", &request)?.print(json, |reply| reply.token)
}
