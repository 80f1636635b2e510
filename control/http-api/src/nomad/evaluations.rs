//! Evaluations. A stored evaluation that is blocked appears as two; see [`nomad_api::blocked_eval_id`].

use crate::nomad::allocations::to_alloc_stub;
use crate::request::AppState;
use crate::request::id_prefix::{IdPrefix, find};
use crate::request::params::QueryOptions;
use crate::response::{ApiResult, HttpError, blocking_query, blocking_query_on};
use acl::Capability;
use axum::extract::{Path, State};
use catalog::Catalog;
use model::{Deployment, EvalId, EvalStatus, Evaluation, Table};
use nomad_api::blocked_eval_id;
use serde_json::json;
use server::state::watch::Topic;
use std::sync::Arc;
use uuid::Uuid;

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Evals], |catalog| {
        let scope = options.namespace_scope(catalog, Capability::ReadJob)?;
        let is_in_scope = |eval: &&Arc<Evaluation>| {
            scope.contains(eval.job_id.namespace()) && options.get("job").is_none_or(|job| eval.job_id.name() == job)
        };
        let is_listed = |eval: &nomad_api::Evaluation| {
            options.matches_prefix(&eval.id) && options.get("status").is_none_or(|status| eval.status == status)
        };
        let evals =
            catalog.evals().filter(is_in_scope).flat_map(|eval| to_evaluations(catalog, eval)).filter(is_listed);
        let mut evals: Vec<nomad_api::Evaluation> = evals.collect();
        evals.sort_by_key(|eval| eval.create_index);
        Ok(evals)
    })
    .await
}

pub(crate) async fn count(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Evals], |catalog| {
        let scope = options.namespace_scope(catalog, Capability::ReadJob)?;
        let evals = catalog.evals().filter(|eval| scope.contains(eval.job_id.namespace()));
        let count: usize = evals.map(|eval| 1 + usize::from(eval.status == EvalStatus::Blocked)).sum();
        Ok(json!({ "Count": count }))
    })
    .await
}

pub(crate) async fn read(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    // With only a prefix of the id, wait for the whole table.
    let rows = |id: Uuid| [id, blocked_eval_id(EvalId(id)).0].map(Topic::Row).into();
    let topics = id.parse().map_or_else(|_| vec![Topic::Table(Table::Evals)], rows);
    let index = |catalog: &Catalog| {
        find_eval(catalog, &id).map_or_else(|_| catalog.table_index(Table::Evals), |eval| eval.modified_at_index)
    };
    blocking_query_on(&state, &options, topics, index, |catalog| {
        let eval = find_eval(catalog, &id)?;
        let is_own_id = IdPrefix::parse(&id).is_none_or(|prefix| prefix.matches(eval.id.0));
        let converted = if is_own_id { to_evaluations(catalog, eval).into_iter().next() } else { None };
        Ok(converted.unwrap_or_else(|| with_job_fields(catalog, eval, nomad_api::Evaluation::blocked(eval))))
    })
    .await
}

pub(crate) async fn allocations(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Allocs, Table::Evals], |catalog| {
        let eval = find_eval(catalog, &id)?;
        let allocs = catalog.allocs_of_job(&eval.job_id).filter(|alloc| alloc.eval_id == eval.id);
        Ok(allocs.map(|alloc| to_alloc_stub(catalog, alloc)).collect::<Vec<_>>())
    })
    .await
}

/// Finds an evaluation by its own id, or by the id under which clients see its blocked part.
pub(crate) fn find_eval<'a>(catalog: &'a Catalog, id: &str) -> Result<&'a Arc<Evaluation>, HttpError> {
    let found = find(id, "eval", |id| catalog.eval(EvalId(id)), catalog.evals(), |eval| eval.id.0);
    let blocked = |id| catalog.eval(blocked_eval_id(EvalId(id)));
    found.or_else(|error| {
        find(id, "eval", blocked, catalog.evals(), |eval| blocked_eval_id(eval.id).0).map_err(|_| error)
    })
}

/// The one or two API evaluations that represent a stored one.
pub(super) fn to_evaluations(catalog: &Catalog, eval: &Evaluation) -> Vec<nomad_api::Evaluation> {
    nomad_api::Evaluation::from_stored(eval)
        .into_iter()
        .map(|converted| with_job_fields(catalog, eval, converted))
        .collect()
}

fn with_job_fields(catalog: &Catalog, eval: &Evaluation, converted: nomad_api::Evaluation) -> nomad_api::Evaluation {
    nomad_api::Evaluation {
        kind: catalog.job(&eval.job_id).map_or(converted.kind, |job| job.kind.as_str().to_owned()),
        job_modify_index: catalog.job_indices(&eval.job_id).map_or(0, |indices| indices.job_modified.0),
        deployment_id: deployment_of(catalog, eval).map(|deployment| deployment.id.to_string()).unwrap_or_default(),
        ..converted
    }
}

/// The deployment that the evaluation started or continued. Clients use it to monitor the deployment.
fn deployment_of<'a>(catalog: &'a Catalog, eval: &Evaluation) -> Option<&'a Arc<Deployment>> {
    let before = catalog
        .deployments_of_job(&eval.job_id)
        .filter(|deployment| deployment.created_at_index <= eval.modified_at_index);
    let newest = before.max_by_key(|deployment| (deployment.created_at_index, deployment.id))?;
    let is_current_version = || catalog.job(&eval.job_id).is_some_and(|job| job.version == newest.job_version);
    (newest.created_at_index >= eval.created_at_index || is_current_version()).then_some(newest)
}
