//! Evaluations as clients see them. See [`nomad_api::waiting_id`] for those that wait for capacity.

use super::allocs::stub;
use super::answer::{Answer, HttpError, show, show_by};
use super::options::Options;
use super::prefix::{IdPrefix, find};
use crate::raft::replica::ServerState;
use crate::state::watch::Topic;
use acl::Capability;
use axum::extract::{Path, State};
use catalog::Catalog;
use model::{Deployment, EvalId, EvalStatus, Evaluation, Table};
use nomad_api::waiting_id;
use serde_json::json as json_value;
use std::sync::Arc;
use uuid::Uuid;

type Shared = State<Arc<ServerState>>;

pub(super) async fn list(State(member): Shared, options: Options) -> Answer {
    show(&member, &options, &[Table::Evals], |catalog| {
        let reach = options.reach(catalog, Capability::ReadJob)?;
        let of_job = |eval: &&Arc<Evaluation>| {
            reach.has(eval.job_id.namespace()) && options.get("job").is_none_or(|job| eval.job_id.name() == job)
        };
        let wanted = |eval: &nomad_api::Evaluation| {
            options.admits(&eval.id) && options.get("status").is_none_or(|status| eval.status == status)
        };
        let evals = catalog.evals().filter(of_job).flat_map(|eval| shown(catalog, eval)).filter(wanted);
        let mut evals: Vec<nomad_api::Evaluation> = evals.collect();
        evals.sort_by_key(|eval| eval.create_index);
        Ok(evals)
    })
    .await
}

pub(super) async fn count(State(member): Shared, options: Options) -> Answer {
    show(&member, &options, &[Table::Evals], |catalog| {
        let reach = options.reach(catalog, Capability::ReadJob)?;
        let evals = catalog.evals().filter(|eval| reach.has(eval.job_id.namespace()));
        let count: usize = evals.map(|eval| 1 + usize::from(eval.status == EvalStatus::Blocked)).sum();
        Ok(json_value!({ "Count": count }))
    })
    .await
}

pub(super) async fn read(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    // With only a prefix of the id, wait for the whole table.
    let rows = |id: Uuid| [id, waiting_id(EvalId(id)).0].map(Topic::Row).into();
    let topics = id.parse().map_or_else(|_| vec![Topic::Table(Table::Evals)], rows);
    let index = |catalog: &Catalog| {
        find_eval(catalog, &id).map_or_else(|_| catalog.table_index(Table::Evals), |eval| eval.modified_at_index)
    };
    show_by(&member, &options, topics, index, |catalog| {
        let eval = find_eval(catalog, &id)?;
        let is_itself = IdPrefix::parse(&id).is_none_or(|prefix| prefix.begins(eval.id.0));
        let shown = if is_itself { shown(catalog, eval).into_iter().next() } else { None };
        Ok(shown.unwrap_or_else(|| filled(catalog, eval, nomad_api::Evaluation::waiting(eval))))
    })
    .await
}

pub(super) async fn allocations(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    show(&member, &options, &[Table::Allocs, Table::Evals], |catalog| {
        let eval = find_eval(catalog, &id)?;
        let allocs = catalog.allocs_of_job(&eval.job_id).filter(|alloc| alloc.eval_id == eval.id);
        Ok(allocs.map(|alloc| stub(catalog, alloc)).collect::<Vec<_>>())
    })
    .await
}

/// Finds an evaluation by its own id, or by the id under which clients see its blocked part.
pub(super) fn find_eval<'a>(catalog: &'a Catalog, id: &str) -> Result<&'a Arc<Evaluation>, HttpError> {
    let found = find(id, "eval", |id| catalog.eval(EvalId(id)), catalog.evals(), |eval| eval.id.0);
    let waiting = |id| catalog.eval(waiting_id(EvalId(id)));
    found.or_else(|error| find(id, "eval", waiting, catalog.evals(), |eval| waiting_id(eval.id).0).map_err(|_| error))
}

/// The evaluations that clients see for this one.
pub(super) fn shown(catalog: &Catalog, eval: &Evaluation) -> Vec<nomad_api::Evaluation> {
    nomad_api::Evaluation::all_of(eval).into_iter().map(|shown| filled(catalog, eval, shown)).collect()
}

fn filled(catalog: &Catalog, eval: &Evaluation, shown: nomad_api::Evaluation) -> nomad_api::Evaluation {
    nomad_api::Evaluation {
        kind: catalog.job(&eval.job_id).map_or(shown.kind, |job| job.kind.as_str().to_owned()),
        job_modify_index: catalog.job_indices(&eval.job_id).map_or(0, |indices| indices.job_modified.0),
        deployment_id: deployment_of(catalog, eval).map(|deployment| deployment.id.to_string()).unwrap_or_default(),
        ..shown
    }
}

/// The deployment that the evaluation started or continued. Clients use it to follow the rollout.
fn deployment_of<'a>(catalog: &'a Catalog, eval: &Evaluation) -> Option<&'a Arc<Deployment>> {
    let before = catalog
        .deployments_of_job(&eval.job_id)
        .filter(|deployment| deployment.created_at_index <= eval.modified_at_index);
    let newest = before.max_by_key(|deployment| (deployment.created_at_index, deployment.id))?;
    let is_of_version = || catalog.job(&eval.job_id).is_some_and(|job| job.version == newest.job_version);
    (newest.created_at_index >= eval.created_at_index || is_of_version()).then_some(newest)
}
