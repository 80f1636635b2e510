//! HTTP responses: JSON with Nomad's headers, and errors as plain text.

use super::options::Options;
use super::page::Page;
use crate::raft::replica::{ProposeError, ReadUnavailable, ServerState, api_index};
use crate::state::watch::Topic;
use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use catalog::Catalog;
use http_util::Filter;
pub(crate) use http_util::HttpError;
use model::{Index, Refusal, Table};
use serde::Serialize;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;

pub(crate) type Answer = Result<Response, HttpError>;

impl From<ReadUnavailable> for HttpError {
    fn from(error: ReadUnavailable) -> Self {
        match error {
            ReadUnavailable::NoLeader => Self::internal(format!("No cluster leader: {error}")),
            ReadUnavailable::Overloaded => Self::new(StatusCode::TOO_MANY_REQUESTS, error.to_string()),
        }
    }
}

impl From<ProposeError> for HttpError {
    fn from(error: ProposeError) -> Self {
        let text = error.to_string();
        match error {
            ProposeError::Refused(Refusal::JobUnknown { .. }) => Self::not_found("job not found"),
            ProposeError::Refused(Refusal::NodeUnknown { .. }) => Self::not_found("node not found"),
            ProposeError::Refused(Refusal::DeploymentUnknown { .. }) => Self::not_found("deployment not found"),
            ProposeError::Refused(Refusal::JobIndexConflict { .. } | Refusal::CasMismatch { .. }) => {
                Self::new(StatusCode::CONFLICT, text)
            }
            // Consul's clients open a new session when they see this text with this status.
            ProposeError::Refused(Refusal::SessionUnknown { .. }) => Self::internal(text),
            ProposeError::Refused(_) | ProposeError::FeatureLevel { .. } => Self::bad_request(text),
            ProposeError::TooLarge { .. } => Self::new(StatusCode::PAYLOAD_TOO_LARGE, text),
            ProposeError::NoLeader => Self::internal(format!("No cluster leader: {text}")),
            ProposeError::Overloaded => Self::new(StatusCode::TOO_MANY_REQUESTS, text),
            ProposeError::Rejected(_)
            | ProposeError::DiskStalled
            | ProposeError::DiskFull
            | ProposeError::DiskFullWithoutLeader
            | ProposeError::OutcomeUnknown
            | ProposeError::InvalidResponse(_) => Self::internal(text),
        }
    }
}

/// Answers a read request: waits as `options` specify, then renders `view` of the newest catalog.
/// `tables` determine the index.
pub(crate) async fn show<T: Serialize>(
    member: &ServerState,
    options: &Options,
    tables: &[Table],
    view: impl FnOnce(&Catalog) -> Result<T, HttpError>,
) -> Answer {
    let topics = tables.iter().copied().map(Topic::Table).collect();
    show_by(member, options, topics, |catalog| newest(catalog, tables), view).await
}

/// Like [`show`], for data with an index of their own, so that unrelated changes in the tables do
/// not wake waiting clients.
pub(crate) async fn show_by<T: Serialize>(
    member: &ServerState,
    options: &Options,
    topics: Vec<Topic>,
    index: impl Fn(&Catalog) -> Index,
    view: impl FnOnce(&Catalog) -> Result<T, HttpError>,
) -> Answer {
    let catalog = options.settle_by(member, topics, &index).await?;
    let value = view(&catalog)?;
    Ok(json(member, options, index(&catalog), &value))
}

/// A record with an index of its own.
pub(crate) trait Indexed {
    const TABLE: Table;

    fn modified_at_index(&self) -> Index;
}

macro_rules! indexed {
    ($($row:ident of $table:ident),*) => {
        $(impl Indexed for model::$row {
            const TABLE: Table = Table::$table;

            fn modified_at_index(&self) -> Index {
                self.modified_at_index
            }
        })*
    };
}

indexed!(Allocation of Allocs, Deployment of Deployments, Node of Nodes);

/// Like [`show`], for the single record that `find` returns for `id`.
pub(crate) async fn show_row<R: Indexed, T: Serialize>(
    member: &ServerState,
    options: &Options,
    id: &str,
    find: impl for<'a> Fn(&'a Catalog, &str) -> Result<&'a Arc<R>, HttpError>,
    view: impl FnOnce(&Catalog, &R) -> T,
) -> Answer {
    // With only a prefix of the id, wait for the whole table.
    let topic = id.parse().map_or(Topic::Table(R::TABLE), Topic::Row);
    let index = |catalog: &Catalog| {
        let found = find(catalog, id).map(|row| row.modified_at_index());
        found.unwrap_or_else(|_| catalog.table_index(R::TABLE))
    };
    show_by(member, options, vec![topic], index, |catalog| Ok(view(catalog, find(catalog, id)?))).await
}

/// The index at which any of the tables last changed.
pub(crate) fn newest(catalog: &Catalog, tables: &[Table]) -> Index {
    tables.iter().map(|table| catalog.table_index(*table)).max().unwrap_or_default()
}

/// Applies `?filter` to rows. `whole` renders a row with all fields, because lists show fewer than
/// a filter may refer to.
pub(crate) fn matching<T, W: Serialize>(
    filter: Option<&Filter>,
    rows: impl Iterator<Item = T>,
    whole: impl Fn(&T) -> W,
) -> Result<Vec<T>, HttpError> {
    let Some(filter) = filter else { return Ok(rows.collect()) };
    let holds = |row: &T| -> Result<bool, HttpError> {
        let value = serde_json::to_value(whole(row)).map_err(|error| HttpError::internal(error.to_string()))?;
        Ok(!filter.keep(vec![value])?.is_empty())
    };
    rows.filter_map(|row| holds(&row).map(|holds| holds.then_some(row)).transpose()).collect()
}

/// Renders a response. For a list, this applies `?filter`, `?per_page`, `?next_token` and `?reverse`.
pub(crate) fn json(member: &ServerState, options: &Options, index: Index, value: &impl Serialize) -> Response {
    select(member, options, index, value).unwrap_or_else(IntoResponse::into_response)
}

fn select(member: &ServerState, options: &Options, index: Index, value: &impl Serialize) -> Answer {
    let is_reversed = options.is_true("reverse");
    let is_page = options.per_page.is_some() || is_reversed;
    if options.filter.is_none() && !is_page {
        return write(member, options, index, value);
    }
    let mut rows = match serde_json::to_value(value).map_err(|error| HttpError::internal(error.to_string()))? {
        Value::Array(rows) => rows,
        _ if options.filter.is_some() => {
            return Err(HttpError::not_implemented(
                "filter: only lists are filtered yet, and this answer is none; leave it out",
            ));
        }
        single => return write(member, options, index, &single),
    };
    if let Some(filter) = &options.filter {
        rows = filter.keep(rows)?;
    }
    if !is_page {
        return write(member, options, index, &rows);
    }
    let rows_max = options.per_page.unwrap_or(usize::MAX);
    let (rows, next) = Page { token: options.get("next_token"), rows_max, is_reversed }.of(rows);
    let mut response = write(member, options, index, &rows)?;
    if let Some(next) = next.and_then(|next| HeaderValue::from_str(&next).ok()) {
        response.headers_mut().insert("X-Nomad-NextToken", next);
    }
    Ok(response)
}

/// Like [`json`], for data that are already filtered.
pub(crate) fn write(member: &ServerState, options: &Options, index: Index, value: &impl Serialize) -> Answer {
    let text = match options.pretty {
        true => serde_json::to_vec_pretty(value).map(|mut text| {
            text.push(b'\n');
            text
        }),
        false => serde_json::to_vec(value),
    };
    // A read that is not stale has just been confirmed by the leader.
    let last_contact = if options.is_stale() { member.raft.last_contact() } else { Duration::ZERO };
    let response = Response::builder()
        .header(header::CONTENT_TYPE, "application/json")
        .header("X-Nomad-Index", api_index(index))
        .header("X-Nomad-KnownLeader", member.leader().is_some().to_string())
        .header("X-Nomad-LastContact", last_contact.as_millis().to_string())
        .body(Body::from(text.map_err(|error| HttpError::internal(error.to_string()))?));
    response.map_err(|error| HttpError::internal(error.to_string()))
}

/// Finishes a request even if its client hangs up.
pub(crate) async fn to_the_end(request: impl Future<Output = Answer> + Send + 'static) -> Answer {
    let ended = tokio::spawn(request).await;
    ended.map_err(|_| HttpError::internal("the request failed; see the server's log"))?
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn a_request_that_has_to_end_goes_on_without_its_client() {
        let (ended, end) = oneshot::channel();
        let request = async move {
            tokio::task::yield_now().await;
            ended.send(()).expect("somebody waits");
            Ok(().into_response())
        };
        assert!(to_the_end(request).now_or_never().is_none());
        end.await.expect("it has ended");
    }
}
