//! What a client has to know about images before it submits a job. Only the nodes have the registries' credentials.

use api_core::request::AppState;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::State;
use axum::http::StatusCode;
use catalog::Catalog;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use model::job::driver::builtin;
use model::{Node, NodeId, NodeStatus, Plugin};
use serde::{Deserialize, Serialize};
use server::ServerState;
use std::collections::BTreeSet;
use std::time::Duration;

const NODE_PATH: &str = "/v1/client/image-digest";
/// A node gives a registry 15 seconds.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// If the first node fails, so many others are asked: they may have other credentials, or a copy.
const FURTHER_NODES_MAX: usize = 16;

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase", default)]
struct Question {
    name: String,
    local: bool,
    #[serde(rename = "AllocID")]
    alloc_id: Option<String>,
}

pub(crate) async fn resolve(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let question: Question = read_body(&body)?;
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let nodes: Vec<NodeId> = match &question.alloc_id {
        Some(id) => {
            let alloc = id.parse().ok().and_then(|id| catalog.allocs().get(id));
            let alloc = alloc.filter(|alloc| alloc.job_id().namespace() == options.namespace());
            vec![alloc.ok_or_else(|| HttpError::bad_request("the namespace has no such allocation"))?.node_id]
        }
        None => {
            // The namespace's own nodes come first.
            let pool =
                catalog.namespaces().get(options.namespace()).map(|namespace| namespace.default_pool().to_owned());
            let mut nodes: Vec<&Node> =
                with_runtime(&catalog).filter(|node| node.status == NodeStatus::Ready).collect();
            nodes.sort_by_key(|node| Some(&node.pool) != pool.as_ref());
            nodes.iter().map(|node| node.id).take(1 + FURTHER_NODES_MAX).collect()
        }
    };
    let digest = ask(&state, &nodes, &question).await?;
    Ok(json_response(&state, &options, catalog.index(), &serde_json::json!({ "Digest": digest })))
}

pub(crate) async fn platforms(State(state): AppState, options: QueryOptions) -> ApiResult {
    let catalog = state.snapshot();
    let architectures = with_runtime(&catalog).filter_map(|node| node.attributes.get("cpu.arch"));
    let platforms: BTreeSet<String> = architectures.map(|architecture| format!("linux/{architecture}")).collect();
    Ok(json_response(&state, &options, catalog.index(), &platforms))
}

fn with_runtime(catalog: &Catalog) -> impl Iterator<Item = &Node> {
    let attribute = builtin::revision_attribute(Plugin::Docker);
    let nodes = catalog.nodes().iter().map(|node| &**node);
    nodes.filter(move |node| node.status != NodeStatus::Down && node.attributes.contains_key(&attribute))
}

async fn ask(state: &ServerState, nodes: &[NodeId], question: &Question) -> Result<String, HttpError> {
    let mut failure = None;
    let (first, further) = nodes.split_at(nodes.len().min(1));
    for round in [first, further] {
        let call = |node: &NodeId| state.tunnels().call::<String>(*node, NODE_PATH, question, CALL_TIMEOUT);
        let mut calls: FuturesUnordered<_> = round.iter().map(call).collect();
        while let Some(answer) = calls.next().await {
            match answer {
                Ok(digest) => return Ok(digest),
                // What a registry has said tells more than a node that is silent, or too old.
                Err(error) if error.status() == StatusCode::UNPROCESSABLE_ENTITY => failure = Some(error),
                Err(error) => _ = failure.get_or_insert(error),
            }
        }
    }
    Err(failure.unwrap_or_else(|| HttpError::bad_request("no node with the built-in container runtime is ready")))
}
