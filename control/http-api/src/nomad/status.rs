//! Nomad's `/v1/status/` routes.

use crate::request::AppState;
use crate::request::params::QueryOptions;
use crate::response::{ApiResult, blocking_query, json_response};
use crate::views::voter_addresses;
use axum::extract::State;
use model::{Index, Table};

pub(crate) async fn leader(State(state): AppState, options: QueryOptions) -> ApiResult {
    if state.compatibility_mode() && !options.is_stale() && state.leader().is_none() {
        state.read_barrier().await?;
    }
    let address = state.leader_address().map(|address| address.to_string()).unwrap_or_default();
    Ok(json_response(&state, &options, Index::default(), &address))
}

pub(crate) async fn peers(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Servers], |catalog| Ok(voter_addresses(&state, catalog))).await
}
