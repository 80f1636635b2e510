//! HTTP responses: JSON with Nomad's headers, blocking queries, filtering and pagination. Errors are plain text.
//!
//! Hundreds of handlers call the generic functions here, and each call compiles a copy. So these functions only call
//! the handler's closures, and leave the rest to functions that are not generic.

mod json;
mod pagination;

use crate::request::params::{QueryOptions, max_index};
use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use catalog::Catalog;
use cluster_state::{Deployment, Table};
use futures::future::BoxFuture;
use http_util::Filter;
pub use http_util::HttpError;
use json::{JsonBody, encoding_failed};
use model::{Allocation, Index, Node};
use pagination::Page;
use serde::Serialize;
use serde_json::Value;
use server::ServerState;
use server::raft::api_index;
use server::state::watch::Topic;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

pub type ApiResult = Result<Response, HttpError>;

/// Serves a blocking query: waits as `options` specify, then renders `view` of the latest catalog. `tables` determine
/// the response's index.
pub async fn blocking_query<T: Serialize>(
    state: &ServerState,
    options: &QueryOptions,
    tables: &[Table],
    view: impl FnOnce(&Catalog) -> Result<T, HttpError>,
) -> ApiResult {
    let catalog = options.wait_for_tables(state, tables).await?;
    respond(state, options, max_index(&catalog, tables), view(&catalog))
}

/// Like [`blocking_query`], for data with its own index, so that unrelated changes in the tables do not wake waiting
/// clients.
pub async fn blocking_query_on<T: Serialize>(
    state: &ServerState,
    options: &QueryOptions,
    topics: Vec<Topic>,
    index: impl Fn(&Catalog) -> Index + Sync,
    view: impl FnOnce(&Catalog) -> Result<T, HttpError>,
) -> ApiResult {
    let catalog = options.wait_for_index(state, topics, &index).await?;
    respond(state, options, index(&catalog), view(&catalog))
}

/// Renders the result of a read. A 404 has the same headers, so that a client can wait for the object to be created.
pub fn respond<T: Serialize>(
    state: &ServerState,
    options: &QueryOptions,
    index: Index,
    result: Result<T, HttpError>,
) -> ApiResult {
    match result {
        Ok(value) => render(state, options, index, &value),
        Err(error) => render_error(state, options, index, error),
    }
}

fn render_error(state: &ServerState, options: &QueryOptions, index: Index, error: HttpError) -> ApiResult {
    if error.status() != StatusCode::NOT_FOUND {
        return Err(error);
    }
    Ok((query_headers(state, options, index), error).into_response())
}

fn query_headers(state: &ServerState, options: &QueryOptions, index: Index) -> [(&'static str, String); 3] {
    [
        ("X-Nomad-Index", api_index(index).to_string()),
        ("X-Nomad-KnownLeader", state.leader().is_some().to_string()),
        ("X-Nomad-LastContact", last_contact(state, options).as_millis().to_string()),
    ]
}

/// Like [`blocking_query`], for the lists that have the index 0 in Nomad until their table is first written.
pub async fn blocking_list<T: Serialize>(
    state: &ServerState,
    options: &QueryOptions,
    tables: &[Table],
    view: impl FnOnce(&Catalog) -> Result<T, HttpError>,
) -> ApiResult {
    let catalog = options.wait_for_tables(state, tables).await?;
    render_list(state, options, max_index(&catalog, tables), &view(&catalog)?)
}

fn render_list(state: &ServerState, options: &QueryOptions, index: Index, rows: &dyn JsonBody) -> ApiResult {
    let mut response = render(state, options, index, rows)?;
    response.headers_mut().insert("X-Nomad-Index", options.header_index(index).into());
    Ok(response)
}

/// A body in which Nomad repeats the headers of a read.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct WithQueryMeta<T> {
    #[serde(flatten)]
    value: T,
    index: u64,
    known_leader: bool,
    last_contact: u64,
    next_token: &'static str,
}

impl<T> WithQueryMeta<T> {
    pub fn new(state: &ServerState, options: &QueryOptions, index: Index, value: T) -> Self {
        let last_contact = u64::try_from(last_contact(state, options).as_nanos()).unwrap_or(u64::MAX);
        Self { value, index: index.0, known_leader: state.leader().is_some(), last_contact, next_token: "" }
    }
}

/// The response to a write without a result: `null`, or in compatibility mode no body.
pub fn empty_response(state: &ServerState, options: &QueryOptions, index: Index) -> Response {
    if options.compatibility_mode {
        [("X-Nomad-Index", HeaderValue::from(api_index(index)))].into_response()
    } else {
        json_response(state, options, index, &Value::Null)
    }
}

/// A read that is not stale has just been confirmed by the leader.
fn last_contact(state: &ServerState, options: &QueryOptions) -> Duration {
    if options.is_stale() { state.raft().last_contact() } else { Duration::ZERO }
}

/// A record with its own modify index.
pub trait Indexed {
    const TABLE: Table;

    fn modified_at_index(&self) -> Index;
}

macro_rules! indexed {
    ($($row:ty => $table:ident),*) => {
        $(impl Indexed for $row {
            const TABLE: Table = Table::$table;

            fn modified_at_index(&self) -> Index {
                self.modified_at_index
            }
        })*
    };
}

indexed!(Allocation => Allocs, Deployment => Deployments, Node => Nodes);

/// Like [`blocking_query`], for the single record that `find` returns for `id`.
pub async fn blocking_query_record<R: Indexed, T: Serialize>(
    state: &ServerState,
    options: &QueryOptions,
    id: &str,
    find: impl for<'a> Fn(&'a Catalog, &str) -> Result<&'a Arc<R>, HttpError> + Sync,
    view: impl FnOnce(&Catalog, &R) -> T,
) -> ApiResult {
    // With only a prefix of the id, wait for the whole table.
    let topic = id.parse().map_or(Topic::Table(R::TABLE), Topic::Row);
    let index = |catalog: &Catalog| {
        // The table's index stands in for a missing record, so that a client can wait for the record to be created.
        let found = find(catalog, id).map(|row| row.modified_at_index());
        found.unwrap_or_else(|_| catalog.table_index(R::TABLE))
    };
    blocking_query_on(state, options, vec![topic], index, |catalog| Ok(view(catalog, find(catalog, id)?))).await
}

/// Applies `?filter` to rows. `render_full` renders a row with all fields, because a filter may refer to fields that
/// lists omit.
pub fn apply_filter<T, W: Serialize>(
    filter: Option<&Filter>,
    rows: impl Iterator<Item = T>,
    render_full: impl Fn(&T) -> W,
) -> Result<Vec<T>, HttpError> {
    let Some(filter) = filter else { return Ok(rows.collect()) };
    let mut matching = Vec::new();
    for row in rows {
        if matches_filter(filter, &render_full(&row))? {
            matching.push(row);
        }
    }
    Ok(matching)
}

fn matches_filter(filter: &Filter, row: &dyn JsonBody) -> Result<bool, HttpError> {
    let row = row.to_tree().map_err(encoding_failed)?;
    Ok(!filter.keep(vec![row])?.is_empty())
}

/// Renders a response. For a list, this applies `?filter`, `?per_page`, `?next_token` and `?reverse`.
pub fn json_response(state: &ServerState, options: &QueryOptions, index: Index, value: &impl Serialize) -> Response {
    render_or_report(state, options, index, value)
}

fn render_or_report(state: &ServerState, options: &QueryOptions, index: Index, value: &dyn JsonBody) -> Response {
    render(state, options, index, value).into_response()
}

fn render(state: &ServerState, options: &QueryOptions, index: Index, value: &dyn JsonBody) -> ApiResult {
    // Without a filter or pagination, the value is serialized directly, and no JSON tree is built.
    let is_reversed = options.is_true("reverse");
    let is_page = options.per_page.is_some() || options.get("next_token").is_some() || is_reversed;
    if options.filter.is_none() && !is_page {
        return render_unfiltered(state, options, index, value);
    }

    // Filters and pages need a list. On any other response a filter is an error, and pagination is ignored.
    let mut rows = match value.to_tree().map_err(encoding_failed)? {
        Value::Array(rows) => rows,
        _ if options.filter.is_some() => {
            return Err(HttpError::not_implemented(
                "filter is not supported on this route: the response is not a list",
            ));
        }
        single => return render_unfiltered(state, options, index, &single),
    };

    // Filter first, so that a page counts only matching rows.
    if let Some(filter) = &options.filter {
        rows = filter.keep(rows)?;
    }
    if !is_page {
        return render_unfiltered(state, options, index, &rows);
    }

    let per_page = options.per_page.unwrap_or(usize::MAX);
    let (rows, next) = Page { token: options.get("next_token"), per_page, is_reversed }.select(rows);
    let mut response = render_unfiltered(state, options, index, &rows)?;
    if let Some(next) = next.and_then(|next| HeaderValue::from_bytes(next.as_bytes()).ok()) {
        response.headers_mut().insert("X-Nomad-NextToken", next);
    }
    Ok(response)
}

/// Like [`json_response`], for data that are already filtered.
pub fn write_json(state: &ServerState, options: &QueryOptions, index: Index, value: &impl Serialize) -> ApiResult {
    render_unfiltered(state, options, index, value)
}

fn render_unfiltered(state: &ServerState, options: &QueryOptions, index: Index, value: &dyn JsonBody) -> ApiResult {
    let mut text = value.to_text().map_err(encoding_failed)?;
    if options.pretty {
        text = json::indent(&text);
    }
    Ok(([(header::CONTENT_TYPE, "application/json")], query_headers(state, options, index), Body::from(text))
        .into_response())
}

/// Sets the index headers of both APIs.
pub fn with_index(mut response: Response, index: Index) -> Response {
    let index = HeaderValue::from(api_index(index));
    response.headers_mut().insert("X-Consul-Index", index.clone());
    response.headers_mut().insert("X-Nomad-Index", index);
    response
}

/// Runs a request in its own task, so that it completes even if the client disconnects.
pub async fn run_detached(request: impl Future<Output = ApiResult> + Send + 'static) -> ApiResult {
    let done = spawn(Box::pin(request)).await;
    done.map_err(|_| HttpError::internal("request failed; see the server's log"))?
}

/// Takes a boxed future, because tokio's task is compiled once for each type of future.
fn spawn(request: BoxFuture<'static, ApiResult>) -> JoinHandle<ApiResult> {
    tokio::spawn(request)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn detached_request_completes_after_the_client_disconnects() {
        let (done, completion) = oneshot::channel();
        let request = async move {
            tokio::task::yield_now().await;
            done.send(()).expect("the receiver is open");
            Ok(().into_response())
        };
        assert!(run_detached(request).now_or_never().is_none());
        completion.await.expect("the request completes");
    }
}
