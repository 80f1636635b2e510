//! Queues for work whose cost the client controls, which runs off the async workers. Requests enter them only after
//! authorization.

use axum::extract::{Query, Request};
use http_util::Offload;

/// Requests with `?filter`.
pub static FILTERS: Offload = Offload::new();
/// Validation of jobs, which compiles their regular expressions and schedules.
pub static JOBS: Offload = Offload::new();
/// Evaluation of job files, and dry runs of the scheduler.
pub static DRY_RUNS: Offload = Offload::new();
/// Prepared queries, whose templates have regular expressions.
pub static QUERIES: Offload = Offload::new();
/// The routes of the whole cluster.
pub static ROUTES: Offload = Offload::new();

pub fn has_filter(request: &Request) -> bool {
    // The parameter's name may be percent-encoded.
    request.uri().query().is_some_and(|query| query.contains("filter") || query.contains('%'))
        && Query::<Vec<(String, String)>>::try_from_uri(request.uri())
            .is_ok_and(|Query(pairs)| pairs.iter().any(|(name, value)| name == "filter" && !value.is_empty()))
}
