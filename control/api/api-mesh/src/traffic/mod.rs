//! Handlers of `/v1/mesh/traffic`. Every server answers from its own copy of the metrics, even without a leader.

pub(crate) mod access;
mod map;
mod scope;
mod suggest;
mod top;

use access::Access;
use api_core::config_entries;
use api_core::request::AppState;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::State;
use catalog::Catalog;
use model::Timestamp;
use scope::{Scope, Selection};
use serde::Serialize;
use server::ServerState;
use std::sync::Arc;
use std::time::Duration;
use top::TopQuery;
use traffic::{STEP, Tier, View, api};

const WINDOW_DEFAULT: Duration = Duration::from_secs(60);

/// The default and the maximum of `?limit`.
struct Limit(usize, usize);

const EDGES: Limit = Limit(500, 5_000);
const ROWS: Limit = Limit(100, 10_000);

pub(crate) async fn summary(State(state): AppState, options: QueryOptions) -> ApiResult {
    let scope = Scope::from_request(&options, &state.snapshot())?;
    let window = window(&options)?;
    answer(state, options, move |view, _, access| {
        let selection = Selection::new(&scope, access, view);
        api::Summary {
            window_seconds: window.as_secs(),
            traffic: view.total(window, |key| selection.is_traffic(key)).metrics(),
            usage: view.usage(|key| selection.is_usage(key)).map(Into::into),
        }
    })
    .await
}

pub(crate) async fn series(State(state): AppState, options: QueryOptions) -> ApiResult {
    let scope = Scope::from_request(&options, &state.snapshot())?;
    let range = duration(&options, "range", Tier::Coarse)?.unwrap_or(Tier::Fine.retention());
    answer(state, options, move |view, catalog, access| {
        let selection = Selection::new(&scope, access, view);
        let series = view.series(range, |key| selection.is_traffic(key), |key| selection.is_usage(key));
        let since = Timestamp::from_secs(series.times.first().copied().unwrap_or_default());
        api::Series { deployments: selection.deployments(catalog, view, since), ..series }
    })
    .await
}

pub(crate) async fn service_map(State(state): AppState, options: QueryOptions) -> ApiResult {
    let service = only_service(&state, &options, "the map takes")?;
    let window = window(&options)?;
    let limit = EDGES.read(&options)?;
    answer(state, options, move |view, _, access| map::build(view, access, service.as_deref(), window, limit)).await
}

pub(crate) async fn suggest_intentions(State(state): AppState, options: QueryOptions) -> ApiResult {
    let service = only_service(&state, &options, "suggestions take")?;
    let window = duration(&options, "window", Tier::Coarse)?.unwrap_or(Tier::Coarse.retention());
    let traffic = Arc::clone(state.traffic());
    let response = traffic.query(move |view| {
        let catalog = state.snapshot();
        let access = &Access::new(&options);
        let may_read_intentions = &|service: &str| config_entries::may_read_intentions(&state, &options, service);
        let query = suggest::Query { access, service: service.as_deref(), may_read_intentions, window };
        json_response(&state, &options, catalog.index(), &suggest::build(&view, &catalog, &query))
    });
    Ok(response.await)
}

pub(crate) async fn top_list(State(state): AppState, options: QueryOptions) -> ApiResult {
    let query = TopQuery::from_request(&options, Scope::from_request(&options, &state.snapshot())?)?;
    let window = window(&options)?;
    let limit = ROWS.read(&options)?;
    answer(state, options, move |view, catalog, access| query.run(view, catalog, access, window, limit)).await
}

pub(crate) async fn status(State(state): AppState, options: QueryOptions) -> ApiResult {
    let view = state.traffic().view();
    let stats = view.snapshot().stats;
    let limits = view.snapshot().limits;
    let status = api::Status {
        series: stats.series,
        series_max: limits.series_max,
        bytes: stats.bytes,
        bytes_max: limits.bytes_max,
        folded: stats.folded,
        refused: state.traffic().report_counts().refused,
        since: view.oldest().map(|time| time.since(Timestamp::NEVER).as_secs()),
    };
    Ok(json_response(&state, &options, state.snapshot().index(), &status))
}

/// Runs a query, and renders its result, off the async workers.
async fn answer<T: Serialize>(
    state: Arc<ServerState>,
    options: QueryOptions,
    query: impl FnOnce(&View, &Catalog, &Access) -> T + Send + 'static,
) -> ApiResult {
    let traffic = Arc::clone(state.traffic());
    let response = traffic.query(move |view| {
        let catalog = state.snapshot();
        json_response(&state, &options, catalog.index(), &query(&view, &catalog, &Access::new(&options)))
    });
    Ok(response.await)
}

/// The scope of a request that is for all services or for one.
fn only_service(state: &ServerState, options: &QueryOptions, subject: &str) -> Result<Option<String>, HttpError> {
    match Scope::from_request(options, &state.snapshot())? {
        Scope::Cluster => Ok(None),
        Scope::Service(key) => Ok(Some(key)),
        _ => Err(HttpError::bad_request(format!("invalid scope: {subject} only service"))),
    }
}

pub(crate) fn window(options: &QueryOptions) -> Result<Duration, HttpError> {
    Ok(duration(options, "window", Tier::Fine)?.unwrap_or(WINDOW_DEFAULT))
}

/// A duration for which `tier` has data, rounded up to whole steps.
fn duration(options: &QueryOptions, parameter: &str, tier: Tier) -> Result<Option<Duration>, HttpError> {
    let Some(text) = options.get(parameter) else { return Ok(None) };
    let found = http_util::parse_duration(text).filter(|found| (STEP..=tier.retention()).contains(found));
    let found = found.ok_or_else(|| {
        let seconds = STEP.as_secs();
        let hours = tier.retention().as_secs() / 3600;
        HttpError::bad_request(format!("invalid {parameter} `{text}`: expected a duration from {seconds}s to {hours}h"))
    })?;
    Ok(Some(Duration::from_secs(found.as_secs().next_multiple_of(STEP.as_secs()))))
}

impl Limit {
    fn read(&self, options: &QueryOptions) -> Result<usize, HttpError> {
        let Self(default, max) = *self;
        options.get("limit").map_or(Ok(default), |text| {
            let invalid =
                || HttpError::bad_request(format!("invalid limit `{text}`: expected a number from 1 to {max}"));
            text.parse().ok().filter(|limit| (1..=max).contains(limit)).ok_or_else(invalid)
        })
    }
}
