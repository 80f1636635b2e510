//! The log, the machine and profiles of this server, of another one (`?server_id`) or of a node's agent (`?node_id`).

use crate::client;
use api_core::operator::forwarding::{self, FromServer};
use api_core::request::AppState;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::{Path, Request, State};
use model::{Index, ServerId};
use server::ServerState;
use server::cluster::members::nomad_name;
use std::sync::Arc;

pub(crate) async fn monitor(State(state): AppState, options: QueryOptions, request: Request) -> ApiResult {
    match target(&state, &options, request.extensions().get().copied()).await? {
        Target::Local => http_util::monitor::nomad(request.uri(), state.compatibility_mode()),
        Target::Remote(remote) => forward(state, remote, options, request).await,
    }
}

pub(crate) async fn host(State(state): AppState, options: QueryOptions, request: Request) -> ApiResult {
    if let Target::Remote(remote) = target(&state, &options, request.extensions().get().copied()).await? {
        return forward(state, remote, options, request).await;
    }
    let host_data = tokio::task::spawn_blocking(http_util::host::describe).await;
    let host_data = host_data.map_err(|error| HttpError::internal(error.to_string()))?;
    let id = if state.compatibility_mode() { nomad_name(state.config(), state.name()) } else { state.id().to_string() };
    Ok(json_response(&state, &options, Index::default(), &serde_json::json!({ "AgentID": id, "HostData": host_data })))
}

pub(crate) async fn profile(
    State(state): AppState,
    Path(name): Path<String>,
    options: QueryOptions,
    request: Request,
) -> ApiResult {
    match target(&state, &options, request.extensions().get().copied()).await? {
        Target::Local => http_util::profile::profile(&name, options.get("seconds"), options.get("debug")).await,
        Target::Remote(remote) => forward(state, remote, options, request).await,
    }
}

enum Target {
    Local,
    Remote(Remote),
}

enum Remote {
    Node,
    Server(ServerId),
}

async fn target(state: &ServerState, options: &QueryOptions, origin: Option<FromServer>) -> Result<Target, HttpError> {
    let id = match (options.get("node_id"), options.get("server_id")) {
        // Another server has already chosen this one, and a request is never forwarded twice.
        _ if origin.is_some() => state.id(),
        (Some(_), Some(_)) if state.compatibility_mode() => {
            return Err(HttpError::bad_request("Cannot target node and server simultaneously"));
        }
        (Some(_), _) => return Ok(Target::Remote(Remote::Node)),
        (None, None) => state.id(),
        (None, Some("leader")) => forwarding::leader(state).await?,
        (None, Some(wanted)) => {
            let unknown =
                || HttpError::bad_request(format!("unknown Nomad server {wanted}; see `meshctl server members`"));
            forwarding::find_server(state, wanted).ok_or_else(unknown)?.id
        }
    };
    Ok(if id == state.id() { Target::Local } else { Target::Remote(Remote::Server(id)) })
}

async fn forward(state: Arc<ServerState>, remote: Remote, options: QueryOptions, request: Request) -> ApiResult {
    match remote {
        Remote::Node => client::node(State(state), options, request).await,
        Remote::Server(id) => forwarding::to_server(&state, id, request).await,
    }
}
