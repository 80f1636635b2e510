//! The nodes whose data path lags behind the catalog. Only the leader knows them, so other servers ask it.

use acl::{Kind, Permission, Verb};
use api_core::operator::forwarding;
use api_core::request::AppState;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError};
use axum::Json;
use axum::extract::State;
use axum::response::IntoResponse;
use model::{Node, NodeStatus};
use nomad_api::routes::cluster::LaggingNode;
use ordered::SharedSort;
use server::ServerState;
use server::nodes::routing_lag::RoutingLag;

/// Where the leader answers other servers.
pub(crate) const LEADER_PATH: &str = "/v1/internal/lagging-nodes";

/// Those that the caller may read.
pub(super) async fn visible(state: &ServerState, options: &QueryOptions) -> Result<Vec<LaggingNode>, HttpError> {
    if !options.may(Permission::AnyResource { kind: Kind::Node, verb: Verb::Read }) {
        return Ok(Vec::new());
    }
    let mut nodes = forwarding::ask_leader(state, LEADER_PATH, list).await?;
    nodes.retain(|node| options.may(Permission::Resource { kind: Kind::Node, name: &node.name, verb: Verb::Read }));
    Ok(nodes)
}

/// Serves [`LEADER_PATH`].
pub(crate) async fn answer_server(State(state): AppState) -> ApiResult {
    if !state.is_leader() {
        return Err(HttpError::internal("the leader has changed"));
    }
    Ok(Json(list(&state)).into_response())
}

/// Connected nodes come first: nothing else tells that they are in trouble.
fn list(state: &ServerState) -> Vec<LaggingNode> {
    let catalog = state.snapshot();
    let sessions = state.routing_lags();
    let nodes = catalog.nodes().iter().filter(|node| node.has_data_path());
    let mut lagging: Vec<_> = nodes.filter_map(|node| describe(node, sessions.get(&node.id).copied())).collect();
    lagging.shared_sort_by(|a, b| b.seconds.cmp(&a.seconds).then_with(|| a.name.cmp(&b.name)));
    lagging
}

/// `session` is `None` if the node has none. Nodes that were given up, or have yet to connect, are not expected to
/// forward.
fn describe(node: &Node, session: Option<Option<RoutingLag>>) -> Option<LaggingNode> {
    let (lag, reason) = match session {
        None if matches!(node.status, NodeStatus::Down | NodeStatus::Initializing) => return None,
        None => (None, "its agent is not connected; its kernel keeps the last routes that it got"),
        Some(lag) => (Some(lag?), "its agent has not applied the latest routes; see its log"),
    };
    Some(LaggingNode {
        id: node.id.to_string(),
        name: node.name.clone(),
        generation: lag.map(|lag| lag.applied.0),
        seconds: lag.map(|lag| lag.duration.as_secs()),
        reason: reason.to_owned(),
    })
}
