//! `DELETE /v1/evaluations`: an operator sheds evaluations, by ID or by filter, while the evaluation broker is paused.

use crate::errors::rejected;
use crate::evaluations::to_evaluations;
use api_core::request::body::RequestBody;
use api_core::request::params::QueryOptions;
use api_core::request::{AppState, offload};
use api_core::response::{ApiResult, HttpError, apply_filter, json_response};
use axum::extract::State;
use catalog::Catalog;
use cluster_state::{Command, EvalStatus};
use http_util::{Filter, read_body};
use model::EvalId;
use nomad_api::blocked_eval_id;
use serde::Deserialize;
use serde_json::json;
use std::collections::BTreeSet;

/// The most IDs in one request, as in Nomad, and in one log entry.
const IDS_MAX: usize = 7281;

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct DeleteRequest {
    #[serde(rename = "EvalIDs")]
    eval_ids: Option<Vec<String>>,
    filter: Option<String>,
}

/// The stored evaluations that requested IDs stand for. One that is blocked has two IDs.
#[derive(Default)]
struct Deletion {
    remove: Vec<EvalId>,
    unblock: Vec<EvalId>,
    /// Requested, but still needed.
    unsafe_ids: Vec<EvalId>,
}

pub(crate) async fn delete(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let request: DeleteRequest = read_body(&body)?;
    let ids = request.eval_ids.unwrap_or_default();
    let filter = request.filter.filter(|text| !text.is_empty());
    match (ids.len(), &filter) {
        (0, None) => return Err(HttpError::bad_request("evals must be deleted by either ID or filter")),
        (1.., Some(_)) => return Err(HttpError::bad_request("evals cannot be deleted by both ID and filter")),
        (count, _) if count > IDS_MAX => {
            let text = format!("request includes {count} evaluation IDs, must be {IDS_MAX} or fewer");
            return Err(HttpError::bad_request(text));
        }
        _ => {}
    }

    // The broker must be paused. The catalog checks that again when it applies each command.
    state.read_barrier().await?;
    let catalog = state.snapshot();
    if !catalog.cluster().scheduler_settings().is_paused {
        return Err(HttpError::internal(
            "eval broker is enabled; eval broker must be paused to delete evals: run `meshctl operator scheduler \
             set-config -pause-eval-broker=true`",
        ));
    }

    // Select the evaluations. A filter has to render all of them, so it runs off the async workers.
    let mut index = catalog.index();
    let Deletion { remove, unblock, .. } = match filter {
        Some(filter) => {
            let filter = Filter::parse(&filter).map_err(|error| rejected(&options, error.into()))?;
            offload::FILTERS.run(move || by_filter(&catalog, &filter)).await??
        }
        None => by_ids(&catalog, &ids)?,
    };

    // A filter may select more evaluations than one log entry holds, so the deletion can take several commands.
    let unblocking = unblock.chunks(IDS_MAX).map(|ids| Command::DeleteEvals { ids: Vec::new(), unblock: ids.into() });
    let removing = remove.chunks(IDS_MAX).map(|ids| Command::DeleteEvals { ids: ids.into(), unblock: Vec::new() });
    for command in unblocking.chain(removing).collect::<Vec<_>>() {
        index = state.propose(command).await?.index;
    }
    Ok(json_response(&state, &options, index, &json!({ "Count": remove.len() + unblock.len(), "Index": index.0 })))
}

/// All or nothing.
fn by_ids(catalog: &Catalog, ids: &[String]) -> Result<Deletion, HttpError> {
    let exists = |id: &EvalId| catalog.evals().get(*id).is_some() || blocked_behind(catalog, *id).is_some();
    let parse = |text: &String| {
        text.parse().ok().filter(exists).ok_or_else(|| HttpError::internal(format!("eval not found: {text}")))
    };
    let deletion = Deletion::of(catalog, &ids.iter().map(parse).collect::<Result<_, _>>()?);
    match deletion.unsafe_ids.first() {
        Some(id) => Err(HttpError::internal(format!(
            "eval {id} is not safe to delete: it has live allocations or a blocked evaluation; stop its job first"
        ))),
        None => Ok(deletion),
    }
}

/// Covers all namespaces, and skips what is still needed.
fn by_filter(catalog: &Catalog, filter: &Filter) -> Result<Deletion, HttpError> {
    let evals = catalog.evals().iter().flat_map(|eval| to_evaluations(catalog, eval));
    let matching = apply_filter(Some(filter), evals, Clone::clone)?;
    Ok(Deletion::of(catalog, &matching.iter().filter_map(|eval| eval.id.parse().ok()).collect()))
}

/// The stored evaluation whose blocked part has this ID.
fn blocked_behind(catalog: &Catalog, id: EvalId) -> Option<EvalId> {
    catalog.evals().get(blocked_eval_id(id)).filter(|eval| eval.status == EvalStatus::Blocked).map(|eval| eval.id)
}

impl Deletion {
    fn of(catalog: &Catalog, ids: &BTreeSet<EvalId>) -> Self {
        let mut deletion = Self::default();
        for id in ids {
            // An id without a stored evaluation is that of a blocked part. Deleting that part only ends the wait for
            // capacity.
            let Some(eval) = catalog.evals().get(*id) else {
                deletion.unblock.extend(blocked_behind(catalog, *id));
                continue;
            };

            // Both parts are one record, so a blocked evaluation can be removed only together with its blocked part.
            let stays_blocked = eval.status == EvalStatus::Blocked && !ids.contains(&blocked_eval_id(*id));
            if stays_blocked || !catalog.allocs().is_eval_deletable(eval) {
                deletion.unsafe_ids.push(*id);
            } else {
                deletion.remove.push(*id);
            }
        }
        deletion
    }
}
