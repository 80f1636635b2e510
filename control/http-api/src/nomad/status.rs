//! Nomad's `/v1/status/` routes, which Consul's API shares.

use crate::request::AppState;
use crate::request::params::QueryOptions;
use crate::response::{ApiResult, blocking_query, json_response};
use axum::extract::State;
use model::{Index, Table};

pub(crate) async fn leader(State(state): AppState, options: QueryOptions) -> ApiResult {
    let address = state.leader_address().map(|address| address.to_string()).unwrap_or_default();
    Ok(json_response(&state, &options, Index::default(), &address))
}

pub(crate) async fn peers(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Servers], |catalog| {
        let voters = state.status().borrow().voters.clone();
        let servers = catalog.servers().filter(|server| voters.contains(&server.id.0));
        Ok(servers.map(|server| server.rpc_address.to_string()).collect::<Vec<_>>())
    })
    .await
}
