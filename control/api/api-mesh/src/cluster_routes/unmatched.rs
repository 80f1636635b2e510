//! `/v1/mesh/cluster/unmatched`: sums the nodes' lists of calls that have matched nothing.

use super::{ask_node, permitted_namespaces, read_json, with_query};
use crate::traffic::access::job_permission;
use acl::{Capability, Kind, Permission, Verb};
use api_core::lookup::find_node;
use api_core::request::AppState;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::State;
use futures::future::join_all;
use model::{NodeId, NodeStatus};
use server::ServerState;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;
use tokio::time::timeout;
use traffic::unmatched::{LISTED_MAX, UnmatchedCalls};

const NODES_MAX: usize = 64;
const TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[]).await?;
    let namespaces = permitted_namespaces(&catalog, &options, Capability::ReadLogs)?;
    let all = catalog.namespaces().all();
    let readable: Vec<&str> =
        all.iter().map(|one| one.name.as_str()).filter(|name| options.may(job_permission(name))).collect();
    let target =
        with_query("/v1/client/unmatched", [("namespaces", namespaces), ("readable", Some(readable.join(",")))]);
    if let Some(id) = options.get("node_id") {
        let node = find_node(&catalog, id)?;
        options.require(Permission::Resource { kind: Kind::Node, name: &node.name, verb: Verb::Read })?;
        return Ok(ask_node(&state, node.id, &target).await?);
    }

    // In a large cluster, each request samples other nodes.
    let mut nodes: Vec<NodeId> =
        catalog.nodes().iter().filter(|node| node.status == NodeStatus::Ready).map(|node| node.id).collect();
    let order = RandomState::new();
    nodes.sort_by_key(|id| order.hash_one(id));
    let answers = join_all(nodes.iter().take(NODES_MAX).map(|id| timeout(TIMEOUT, ask(&state, *id, &target)))).await;

    let mut all = UnmatchedCalls {
        calls: Vec::new(),
        nodes_missing: catalog.nodes().iter().filter(|node| node.status != NodeStatus::Down).count(),
    };
    for (node, answer) in nodes.iter().zip(answers) {
        match answer {
            Ok(Ok(mut of_node)) => {
                of_node.calls.truncate(LISTED_MAX);
                all.add(of_node.calls);
                all.nodes_missing -= 1;
            }
            Ok(Err(error)) => tracing::debug!(%node, error = %error.text(), "failed to ask for unmatched calls"),
            Err(_) => tracing::debug!(%node, "timed out asking for unmatched calls"),
        }
    }
    all.calls.truncate(LISTED_MAX);
    for call in all.calls.iter_mut().filter(|call| call.kind == "route") {
        if let Some(cause) =
            super::causes::of_absent_route(&catalog, &call.wanted, &|permission| options.may(permission))
        {
            call.cause = cause;
        }
    }
    Ok(json_response(&state, &options, catalog.index(), &all))
}

async fn ask(state: &ServerState, node: NodeId, target: &str) -> Result<UnmatchedCalls, HttpError> {
    read_json(ask_node(state, node, target).await?).await
}
