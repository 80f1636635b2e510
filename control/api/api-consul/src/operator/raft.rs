//! The Raft configuration under Consul's routes, and `/v1/status/`.

use super::{OperatorRequest, require_trusted_nodes};
use api_core::operator::raft;
use api_core::request::AppState;
use api_core::response::{ApiResult, HttpError, blocking_query, json_response};
use api_core::views::cluster::voter_addresses;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use cluster_state::Table;
use model::Index;
use serde_json::json;

pub(crate) async fn leader(State(state): AppState, request: OperatorRequest) -> ApiResult {
    let address = state.leader_address().map(|address| address.to_string()).unwrap_or_default();
    Ok(json_response(&state, &request.options, Index::default(), &address))
}

pub(crate) async fn peers(State(state): AppState, request: OperatorRequest) -> ApiResult {
    // As in Consul, this works without a leader.
    let catalog = if state.leader().is_some() {
        request.options.wait_for_tables(&state, &[Table::Servers]).await?
    } else {
        state.snapshot()
    };
    Ok(json_response(&state, &request.options, catalog.table_index(Table::Servers), &voter_addresses(&state, &catalog)))
}

pub(crate) async fn configuration(State(state): AppState, request: OperatorRequest) -> ApiResult {
    let health = state.membership().health_of_servers().await;
    blocking_query(&state, &request.options, &[Table::Servers], |catalog| {
        let configuration = raft::configuration(&state, catalog);
        let describe = |server: nomad_api::RaftServer| {
            let last_index =
                health.iter().find(|known| known.id.to_string() == server.id).map(|known| known.last_index);
            let id = if state.compatibility_mode() { raft::consul_id(catalog, &server.id) } else { server.id };
            json!({
                "ID": id,
                "Node": server.node,
                "Address": server.address,
                "Leader": server.leader,
                "ProtocolVersion": server.raft_protocol,
                "Voter": server.voter,
                "LastIndex": last_index.unwrap_or_default(),
            })
        };
        let servers: Vec<_> = configuration.servers.into_iter().map(describe).collect();
        Ok(json!({ "Servers": servers, "Index": configuration.index }))
    })
    .await
}

pub(crate) async fn remove_peer(State(state): AppState, request: OperatorRequest) -> ApiResult {
    require_trusted_nodes(&state)?;
    raft::remove_peer(&state, &request.options).await.map_err(|error| match error.status() {
        StatusCode::BAD_REQUEST => HttpError::bad_request(format!("Bad request: {}", error.text())),
        _ => error,
    })?;
    Ok(().into_response())
}

pub(crate) async fn transfer_leader(State(state): AppState, request: OperatorRequest) -> ApiResult {
    require_trusted_nodes(&state)?;
    state.membership().transfer_leadership(raft::requested_server(&state, &request.options).await?).await?;
    Ok(json_response(&state, &request.options, Index::default(), &json!({ "Success": true })))
}
