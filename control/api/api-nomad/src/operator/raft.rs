//! The Raft configuration under Nomad's routes: listing and removing peers, and transferring leadership.

use api_core::operator::raft;
use api_core::request::AppState;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, blocking_query, empty_response, json_response};
use axum::extract::State;
use cluster_state::Table;
use model::Index;
use serde_json::json;
use server::cluster::members::nomad_name;

pub(crate) async fn configuration(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Servers], |catalog| {
        let mut configuration = raft::configuration(&state, catalog);
        for server in &mut configuration.servers {
            server.node = nomad_name(state.config(), &server.node);
        }
        Ok(configuration)
    })
    .await
}

pub(crate) async fn remove_peer(State(state): AppState, options: QueryOptions) -> ApiResult {
    raft::remove_peer(&state, &options).await?;
    Ok(empty_response(&state, &options, Index::default()))
}

pub(crate) async fn transfer_leadership(State(state): AppState, options: QueryOptions) -> ApiResult {
    let from = state.leader();
    let to = raft::requested_server(&state, &options).await?;
    // In Nomad, a transfer to the leader succeeds.
    let is_noop = state.compatibility_mode() && to.is_some() && to == from;
    if !is_noop {
        state.membership().transfer_leadership(to).await?;
    }

    let peer = |id: Option<model::ServerId>| json!({ "ID": id.map(|id| id.to_string()), "Address": id.and_then(|id| Some(state.snapshot().cluster().server(id)?.rpc_address)) });
    let reply = json!({ "From": peer(from), "To": peer(to.or(state.leader())), "Noop": is_noop, "Err": null });
    Ok(json_response(&state, &options, Index::default(), &reply))
}
