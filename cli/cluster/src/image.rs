//! `meshctl image`: the images of a node's built-in container runtime.

use crate::node::resolve_or_local;
use anyhow::Result;
use clap::{Args, Subcommand};
use cli_base::client::Endpoint;
use cli_base::output::{Reply, ago, human_bytes, now, or_placeholder, table};
use nomad_api::replies::{NodeImage, PrunedImages};
use serde_json::json;
use std::time::Duration;

/// Pulling or deleting a large image takes long. The agent ends a pull after an hour.
const TIMEOUT: Duration = Duration::from_secs(3660);
const SHORT_DIGEST_CHARS: usize = "sha256:".len() + 12;

#[derive(Subcommand)]
pub enum Command {
    /// List a node's images
    List(Options),
    /// Pull an image to a node, with the node's credentials
    Pull {
        /// The image, such as nginx:1.27
        image: String,
        #[command(flatten)]
        options: Options,
    },
    /// Remove a node's images that no task uses
    Prune(Options),
}

#[derive(Args)]
pub struct Options {
    /// The node [default: the one on this machine]
    #[arg(long, value_name = "ID")]
    node_id: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub fn run(endpoint: &Endpoint, command: &Command) -> Result<()> {
    let (Command::List(options) | Command::Pull { options, .. } | Command::Prune(options)) = command;
    let node = resolve_or_local(endpoint, options.node_id.as_deref())?;
    let patient = endpoint.with_timeout(TIMEOUT);
    match command {
        Command::List(_) => {
            let images: Reply<Vec<NodeImage>> = endpoint.get(&format!("/v1/client/images?node_id={node}"))?;
            images.print(options.json, |images| image_table(&images))
        }
        Command::Pull { image, .. } => {
            let path = format!("/v1/client/images/pull?node_id={node}");
            let pulled: Reply<NodeImage> = patient.put(&path, &json!({ "Image": image }))?;
            pulled.print(options.json, |image| {
                format!("Pulled {} ({}, {})", image.name, image.digest, human_bytes(image.size))
            })
        }
        Command::Prune(_) => {
            let pruned: Reply<PrunedImages> =
                patient.put(&format!("/v1/client/images/prune?node_id={node}"), &json!({}))?;
            pruned.print(options.json, describe_pruned)
        }
    }
}

fn image_table(images: &[NodeImage]) -> String {
    if images.is_empty() {
        return "No images. Those of Docker and Podman are not listed here.".to_owned();
    }
    let row = |image: &NodeImage| {
        let last_used = if image.in_use { "in use".to_owned() } else { ago(image.last_used, now()) };
        let namespace = or_placeholder(image.namespace.clone(), "<all>");
        cells![image.name, short_digest(image), namespace, human_bytes(image.size), last_used]
    };
    table(["Image", "Digest", "Namespace", "Size", "Last Used"], images.iter().map(row))
}

fn describe_pruned(pruned: PrunedImages) -> String {
    let removed = pruned.images.iter().map(|image| format!("Removed {} ({})\n", image.name, short_digest(image)));
    format!("{}Freed {}", removed.collect::<String>(), human_bytes(pruned.freed_bytes))
}

fn short_digest(image: &NodeImage) -> String {
    image.digest.chars().take(SHORT_DIGEST_CHARS).collect()
}
