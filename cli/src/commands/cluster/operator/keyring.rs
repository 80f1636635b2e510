//! `meshctl operator keyring`: the keys that sign workload identities.

use crate::client::{Endpoint, encode};
use crate::output::{Reply, table, time};
use anyhow::Result;
use clap::Subcommand;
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
    Rotate,
    /// Remove an inactive key, which invalidates the identities that it signed
    Remove {
        /// The key ID
        key_id: String,
    },
}

pub fn run(endpoint: &Endpoint, command: &Command) -> Result<()> {
    match command {
        Command::List { .. } => {}
        Command::Rotate => {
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
