//! Lists that the server searches, sorts and pages, with compact rows. Nomad's lists render every record before they
//! select a page, and have one order, which is too slow and too little for tables with thousands of rows.

pub(crate) mod allocations;
pub(crate) mod evaluations;
pub(crate) mod jobs;
mod query;

use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, json_response};
use http_util::Offload;
use model::Index;
use query::List;
use serde::Serialize;
use server::ServerState;

static LISTS: Offload = Offload::new();

/// Computes a list off the async workers, because its cost grows with the cluster.
async fn respond<Row: Serialize + Send + 'static>(
    state: &ServerState,
    options: &QueryOptions,
    index: Index,
    list: impl FnOnce() -> List<Row> + Send + 'static,
) -> ApiResult {
    Ok(json_response(state, options, index, &LISTS.run(list).await?))
}
