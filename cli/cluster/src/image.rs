//! `meshctl image`: the images of a node's built-in container runtime, and those that are pushed to the cluster.

use crate::node::resolve_or_local;
use anyhow::Result;
use clap::{Args, Subcommand};
use cli_base::client::{Endpoint, with_query};
use cli_base::output::{Reply, ago, human_bytes, now, or_placeholder, table};
use cli_workloads::image_push::{self, Engine};
use nomad_api::pushed_images::PushedImage;
use nomad_api::replies::{NodeImage, PrunedImages};
use serde_json::json;
use std::path::PathBuf;
use std::time::Duration;

/// Pulling or deleting a large image takes long. The agent ends a pull after an hour.
const TIMEOUT: Duration = Duration::from_secs(3660);
const SHORT_DIGEST_CHARS: usize = "sha256:".len() + 12;

#[derive(Subcommand)]
pub enum Command {
    /// Send an image of this machine to the cluster, for the jobs of one namespace
    Push {
        /// The image, such as shop:1.2
        image: String,
        /// Take it from a file of `docker save` instead of from Docker or Podman
        #[arg(long, value_name = "FILE")]
        archive: Option<PathBuf>,
    },
    /// List the namespace's pushed images
    Pushed {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Remove a pushed image that no job names
    Remove {
        /// The image, such as shop:1.2
        image: String,
    },
    #[command(flatten)]
    OfNode(NodeCommand),
}

#[derive(Subcommand)]
pub enum NodeCommand {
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
    match command {
        Command::Push { image, archive } => {
            let pushed = match archive {
                Some(file) => image_push::from_archive(endpoint, file, image)?,
                None => image_push::from_engine(endpoint, &Engine::find()?, image)?,
            };
            println!("{}@sha256:{}", pushed.name, pushed.id);
            Ok(())
        }
        Command::Pushed { json } => {
            endpoint.get::<Reply<Vec<PushedImage>>>(image_push::PATH)?.print(*json, pushed_table)
        }
        Command::Remove { image } => {
            endpoint.delete_without_reply(&with_query(image_push::PATH, [("name", Some(image.as_str()))]))?;
            println!("Removed {image}");
            Ok(())
        }
        Command::OfNode(command) => run_on_node(endpoint, command),
    }
}

fn pushed_table(images: Vec<PushedImage>) -> String {
    if images.is_empty() {
        return "No pushed images in this namespace".to_owned();
    }
    let row = |image: PushedImage| {
        let nodes = or_placeholder(image.nodes.join(", "), "<none: push it again>");
        let name = if image.replaced { format!("{} (replaced)", image.name) } else { image.name };
        cells![name, format!("{:.12}", image.id), human_bytes(image.size), ago(image.pushed_at, now()), nodes]
    };
    table(["Image", "ID", "Size", "Pushed", "Stored On"], images.into_iter().map(row))
}

fn run_on_node(endpoint: &Endpoint, command: &NodeCommand) -> Result<()> {
    let (NodeCommand::List(options) | NodeCommand::Pull { options, .. } | NodeCommand::Prune(options)) = command;
    let node = resolve_or_local(endpoint, options.node_id.as_deref())?;
    let patient = endpoint.with_timeout(TIMEOUT);
    match command {
        NodeCommand::List(_) => {
            let images: Reply<Vec<NodeImage>> = endpoint.get(&format!("/v1/client/images?node_id={node}"))?;
            images.print(options.json, |images| image_table(&images))
        }
        NodeCommand::Pull { image, .. } => {
            let path = format!("/v1/client/images/pull?node_id={node}");
            let pulled: Reply<NodeImage> = patient.put(&path, &json!({ "Image": image }))?;
            pulled.print(options.json, |image| {
                format!("Pulled {} ({}, {})", image.name, image.digest, human_bytes(image.size))
            })
        }
        NodeCommand::Prune(_) => {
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
