//! `meshctl node meta`: dynamic node metadata.

use super::resolve_or_local;
use anyhow::{Result, ensure};
use clap::Subcommand;
use cli_base::client::Endpoint;
use cli_base::input::parse_key_value;
use cli_base::output::{self, Reply, or_placeholder, short_id};
use nomad_api::replies::NodeMetaResponse;
use ordered::CollectMap;
use serde::de::IgnoredAny;
use serde_json::json;
use std::collections::BTreeMap;

#[derive(Subcommand)]
pub enum Command {
    /// Set or unset keys; the changes persist
    Apply {
        /// The node [default: the one on this machine]
        #[arg(long, value_name = "ID")]
        node_id: Option<String>,
        /// Keys to remove
        #[arg(long, value_name = "KEY", value_delimiter = ',')]
        unset: Vec<String>,
        /// The keys to set, with their values
        #[arg(value_name = "KEY=VALUE", value_parser = parse_key_value)]
        pairs: Vec<(String, String)>,
    },
    /// Show the metadata, and which of it differs from the configuration
    Read {
        /// The node [default: the one on this machine]
        #[arg(long, value_name = "ID")]
        node_id: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::Apply { node_id, unset, pairs } => {
            ensure!(!unset.is_empty() || !pairs.is_empty(), "nothing to change; specify KEY=VALUE or -unset KEY");
            let set = pairs.into_iter().map(|(key, value)| (key, Some(value)));
            let changes: BTreeMap<_, _> = set.chain(unset.into_iter().map(|key| (key, None))).collect_map();
            let id = resolve_or_local(endpoint, node_id.as_deref())?;
            let request = json!({ "NodeID": id, "Meta": changes });
            endpoint.put::<IgnoredAny>(&format!("/v1/client/metadata?node_id={id}"), &request)?;
            println!("Node \"{}\" metadata updated", short_id(&id));
            Ok(())
        }
        Command::Read { node_id, json } => {
            let path = format!("/v1/client/metadata?node_id={}", resolve_or_local(endpoint, node_id.as_deref())?);
            endpoint.get::<Reply<NodeMetaResponse>>(&path)?.print(json, describe)
        }
    }
}

fn describe(NodeMetaResponse { meta, dynamic, configured }: NodeMetaResponse) -> String {
    let pair = |(key, value): (String, String)| format!("{key} = {value}");
    let change = |(key, value): (String, Option<String>)| pair((key, value.unwrap_or_else(|| "<unset>".to_owned())));
    let section = |lines: Vec<String>| or_placeholder(output::lines(&lines), "<none>");
    format!(
        "All Meta\n{}\n\nDynamic Meta\n{}\n\nStatic Meta\n{}",
        section(meta.into_iter().map(pair).collect()),
        section(dynamic.into_iter().map(change).collect()),
        section(configured.into_iter().map(pair).collect())
    )
}
