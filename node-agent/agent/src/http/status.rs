//! What the agent reports about itself in Nomad's API.

use super::{ApiState, json_body};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use model::TaskPhase;
use serde_json::json;
use std::net::SocketAddr;

pub(super) async fn agent_self(State(agent): State<ApiState>) -> Response {
    let (node, session) = (agent.description.node(), agent.session.borrow().clone());
    let running = agent.reports.borrow().values().filter(|update| is_running(update)).count();
    let servers: Vec<String> = session.servers.iter().map(SocketAddr::to_string).collect();
    let body = json!({
        "config": {
            "Name": node.name,
            "Datacenter": node.datacenter,
            "Region": "global",
            "Version": { "Version": node.version },
            "Server": { "Enabled": false },
            "Client": { "Enabled": true },
        },
        "stats": { "client": {
            "node_id": node.id.to_string(),
            "known_servers": servers.join(","),
            "connected_to": session.connected_to.map(|server| server.to_string()).unwrap_or_default(),
            "running_allocations": running.to_string(),
        } },
    });
    json_body(StatusCode::OK, &body)
}

fn is_running(update: &model::AllocUpdate) -> bool {
    update.task_states.values().any(|state| state.phase == TaskPhase::Running)
}

/// Fails with status 500 while there is no session, like Nomad's clients: tasks and the data path
/// continue, but the node receives no changes.
pub(super) async fn health(State(agent): State<ApiState>) -> Response {
    let session = agent.session.borrow().clone();
    let message = session.last_error.unwrap_or_else(|| "not connected to a server yet".to_owned());
    let (status, ok, message) = match session.connected_to {
        Some(_) => (StatusCode::OK, true, "ok".to_owned()),
        None => (StatusCode::INTERNAL_SERVER_ERROR, false, message),
    };
    json_body(status, &json!({ "client": { "ok": ok, "message": message } }))
}
