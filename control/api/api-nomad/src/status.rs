//! Nomad's `/v1/status/` routes, and `/v1/regions`.

use api_core::request::AppState;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, blocking_query, json_response};
use api_core::views::cluster::voter_addresses;
use axum::extract::State;
use axum::response::IntoResponse;
use cluster_state::Table;
use model::Index;

pub(crate) async fn leader(State(state): AppState, options: QueryOptions) -> ApiResult {
    // In compatibility mode, wait for a leader or fail, instead of responding with an empty address.
    if state.compatibility_mode() && !options.is_stale() && state.leader().is_none() {
        state.read_barrier().await?;
    }
    let address = state.leader_address().map(|address| address.to_string()).unwrap_or_default();
    Ok(json_response(&state, &options, Index::default(), &address))
}

pub(crate) async fn peers(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Servers], |catalog| Ok(voter_addresses(&state, catalog))).await
}

/// The names of the local region and all others. The list has the form of Nomad's, so a header says which of the
/// regions is this one.
pub(crate) async fn regions(State(state): AppState, options: QueryOptions) -> ApiResult {
    let known = state.regions().known();
    let mut names: Vec<&str> = known.iter().map(|route| route.region.name.as_str()).collect();
    names.push(state.region());
    names.sort_unstable();
    let response = json_response(&state, &options, state.snapshot().table_index(Table::Cluster), &names);
    Ok(([("X-Meshctl-Region", state.region())], response).into_response())
}
