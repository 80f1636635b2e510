//! Auth methods and binding rules are not supported, so their lists are empty. Clients read them to offer a login.

use crate::request::AppState;
use crate::request::params::QueryOptions;
use crate::response::{ApiResult, blocking_query};
use axum::extract::State;
use model::Table;

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Access], |_| Ok([(); 0])).await
}
