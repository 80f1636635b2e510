//! `meshctl operator keyring`: the keys that sign workload identities. `operator gossip keyring`: keys for `encrypt`.

use anyhow::{Context, Result};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::Subcommand;
use cli_base::client::{Endpoint, encode};
use cli_base::host::random_bytes;
use cli_base::output::{Reply, table, time};
use nomad_api::replies::KeyMeta;
use serde::de::IgnoredAny;
use serde_json::json;

#[derive(Subcommand)]
pub enum Command {
    /// List the keys; the active one signs
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Rotate the signing key; identities signed by the old one stay valid while allocations may hold them
    Rotate {
        /// Ignored, for compatibility with Nomad: variables are not encrypted with these keys
        #[arg(long, hide = true)]
        full: bool,
        /// Ignored, for compatibility with Nomad: the new key always signs at once
        #[arg(long, hide = true)]
        now: bool,
    },
    /// Remove an inactive key, which invalidates the identities that it signed
    Remove {
        /// The key ID
        key_id: String,
    },
}

#[derive(Subcommand)]
pub enum GossipCommand {
    /// Generate a key for `encrypt`
    #[command(subcommand)]
    Keyring(GossipKeyringCommand),
}

#[derive(Subcommand)]
pub enum GossipKeyringCommand {
    /// Print a new key, with which machines that share it join a cluster
    Generate,
}

pub fn generate() -> Result<()> {
    let key: [u8; 32] = random_bytes().context("failed to read /dev/urandom")?;
    println!("{}", BASE64_STANDARD.encode(key));
    Ok(())
}

pub fn run(endpoint: &Endpoint, command: &Command) -> Result<()> {
    match command {
        Command::List { .. } => {}
        Command::Rotate { .. } => {
            endpoint.put::<IgnoredAny>("/v1/operator/keyring/rotate", &json!({}))?;
        }
        Command::Remove { key_id } => {
            endpoint.delete::<IgnoredAny>(&format!("/v1/operator/keyring/key/{}", encode(key_id)))?;
        }
    }
    let reply: Reply<Vec<KeyMeta>> = endpoint.get("/v1/operator/keyring/keys")?;
    reply.print(matches!(command, Command::List { json: true }), |keys| {
        table(
            ["Key", "State", "Create Time"],
            keys.iter().map(|key| cells![key.key_id, key.state, time(key.create_time)]),
        )
    })
}
