//! Evaluations. A stored evaluation that is blocked appears as two; see [`nomad_api::blocked_eval_id`].

pub(crate) mod deletion;

use crate::allocations::to_alloc_stubs;
use crate::errors::or_none;
use acl::Capability;
use api_core::lookup::find_eval;
use api_core::request::AppState;
use api_core::request::id_prefix::IdPrefix;
use api_core::request::params::QueryOptions;
use api_core::response::{
    ApiResult, HttpError, WithQueryMeta, apply_filter, blocking_list, blocking_query, blocking_query_on,
};
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::{Deployment, EvalStatus, Evaluation, NodePool, Table};
use model::{EvalId, Job};
use nomad_api::blocked_eval_id;
use ordered::{CollectMap, SharedSort};
use serde_json::json;
use server::state::watch::Topic;
use std::sync::Arc;
use uuid::Uuid;

/// How many evaluations `?related` follows in each direction.
const RELATED_MAX: usize = 64;

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_list(&state, &options, &[Table::Evals], |catalog| {
        let mut evals = select(catalog, &options)?;
        evals.shared_sort_by_key(|eval| eval.create_index);
        Ok(evals)
    })
    .await
}

pub(crate) async fn count(State(state): AppState, mut options: QueryOptions) -> ApiResult {
    // Take the filter, because it applies to the evaluations and not to the response, which is no list.
    let filter = options.filter.take();
    blocking_list(&state, &options, &[Table::Evals], |catalog| {
        let count = if filter.is_some() || ["prefix", "job", "status"].iter().any(|name| options.has(name)) {
            apply_filter(filter.as_ref(), select(catalog, &options)?.into_iter(), Clone::clone)?.len()
        } else {
            // Without conditions, nothing has to be rendered. A blocked evaluation counts as the two that clients see.
            let scope = options.namespace_scope(catalog, Capability::ReadJob)?;
            let evals = catalog.evals().iter().filter(|eval| scope.contains(eval.job_id.namespace()));
            evals.map(|eval| 1 + usize::from(eval.status == EvalStatus::Blocked)).sum()
        };
        Ok(WithQueryMeta::new(&state, &options, catalog.table_index(Table::Evals), json!({ "Count": count })))
    })
    .await
}

/// The evaluations that `?namespace`, `?job`, `?prefix` and `?status` select.
fn select(catalog: &Catalog, options: &QueryOptions) -> Result<Vec<nomad_api::Evaluation>, HttpError> {
    let scope = options.namespace_scope(catalog, Capability::ReadJob)?;
    let is_in_scope = |eval: &&Arc<Evaluation>| {
        scope.contains(eval.job_id.namespace()) && options.get("job").is_none_or(|job| eval.job_id.name() == job)
    };
    let is_listed = |eval: &nomad_api::Evaluation| {
        options.matches_prefix(&eval.id) && options.get("status").is_none_or(|status| eval.status == status)
    };
    let evals = catalog.evals().iter().filter(is_in_scope);
    Ok(evals.flat_map(|eval| to_evaluations_as(catalog, eval, options.compatibility_mode)).filter(is_listed).collect())
}

pub(crate) async fn read(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    // With only a prefix of the id, wait for the whole table.
    let topics = match id.parse::<Uuid>() {
        Ok(id) => vec![Topic::Row(id), Topic::Row(blocked_eval_id(EvalId(id)).0)],
        Err(_) => vec![Topic::Table(Table::Evals)],
    };
    let index = |catalog: &Catalog| {
        find_eval(catalog, &id).map_or_else(|_| catalog.table_index(Table::Evals), |eval| eval.modified_at_index)
    };

    blocking_query_on(&state, &options, topics, index, |catalog| {
        let eval = find_eval(catalog, &id)?;
        // The id names either the stored evaluation or its blocked part. Show the part that it names.
        let is_own_id = IdPrefix::parse(&id).is_none_or(|prefix| prefix.matches(eval.id.0));
        let own = if is_own_id { nomad_api::Evaluation::from_stored(eval).into_iter().next() } else { None };
        let converted = own.unwrap_or_else(|| nomad_api::Evaluation::blocked(eval));
        let mut converted = with_job_fields(catalog, eval, converted, options.compatibility_mode);

        if options.is_set("related") {
            let chain = chain_of(catalog, eval).into_iter();
            let related = chain.flat_map(|other| to_evaluations_as(catalog, other, options.compatibility_mode));
            converted.related_evals = Some(related.filter(|other| other.id != converted.id).collect());
        }
        Ok(converted)
    })
    .await
}

/// The evaluation with those that it follows up and that follow it up, oldest first.
fn chain_of<'a>(catalog: &'a Catalog, eval: &'a Arc<Evaluation>) -> Vec<&'a Arc<Evaluation>> {
    let earlier = std::iter::successors(Some(eval), |later| catalog.evals().get(later.previous?));
    let next = |earlier: &&Arc<Evaluation>| {
        catalog.evals().of_job(&eval.job_id).find(|later| later.previous == Some(earlier.id))
    };
    let mut chain: Vec<_> = earlier.take(RELATED_MAX).collect();
    chain.reverse();
    chain.extend(std::iter::successors(next(&eval), next).take(RELATED_MAX));
    chain
}

pub(crate) async fn allocations(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    let mut rows = 0;
    let response = blocking_query(&state, &options, &[Table::Allocs, Table::Evals], |catalog| {
        let Some(eval) = or_none(&options, find_eval(catalog, &id))? else { return Ok(Vec::new()) };
        let allocs = catalog.allocs().of_job(&eval.job_id).filter(|alloc| alloc.eval_id == eval.id);
        let stubs = to_alloc_stubs(catalog, &options, allocs);
        rows = stubs.len();
        Ok(stubs)
    })
    .await?;
    Ok(crate::jobs::with_index_of_rows(&options, response, rows))
}

/// The one or two API evaluations that represent a stored one, with meshctl's descriptions.
pub(crate) fn to_evaluations(catalog: &Catalog, eval: &Evaluation) -> Vec<nomad_api::Evaluation> {
    to_evaluations_as(catalog, eval, false)
}

pub(crate) fn to_evaluations_as(
    catalog: &Catalog,
    eval: &Evaluation,
    is_compatible: bool,
) -> Vec<nomad_api::Evaluation> {
    let converted = nomad_api::Evaluation::from_stored(eval).into_iter();
    converted.map(|converted| with_job_fields(catalog, eval, converted, is_compatible)).collect()
}

pub(crate) fn with_job_fields(
    catalog: &Catalog,
    eval: &Evaluation,
    mut converted: nomad_api::Evaluation,
    is_compatible: bool,
) -> nomad_api::Evaluation {
    converted.job_modify_index = catalog.jobs().indices(&eval.job_id).map_or(0, |indices| indices.job_modified.0);
    converted.deployment_id =
        deployment_of(catalog, eval).map(|deployment| deployment.id.to_string()).unwrap_or_default();
    if is_compatible {
        converted.describe_as_nomad();
    }

    // The remaining fields need the job, which may have been purged.
    let Some(job) = catalog.jobs().get(&eval.job_id) else { return converted };
    converted.kind = job.kind.as_str().to_owned();
    for (group, metric) in converted.failed_tg_allocs.iter_mut().flatten() {
        add_context(catalog, job, group, metric);
    }
    // As in Nomad, a complete evaluation lists every group, with 0 if none of its allocations is queued.
    if is_compatible && converted.status == EvalStatus::Complete.as_str() && !job.stopped {
        for group in &job.groups {
            converted.queued_allocations.entry(group.name.clone()).or_default();
        }
    }

    // Scaling creates its evaluation with the trigger of a registration. Only the job's scaling events tell them apart.
    if converted.previous_eval.is_empty()
        && catalog.jobs().scaling_events(&job.id).iter().any(|event| event.eval_id == Some(eval.id))
    {
        converted.triggered_by = "job-scaling".to_owned();
    }
    converted
}

/// Adds what the catalog does not store of a placement failure: the nodes that the job could use now, and what the
/// group's tasks ask for of the exhausted resources.
pub(crate) fn add_context(catalog: &Catalog, job: &Job, group: &str, metric: &mut nomad_api::AllocationMetric) {
    let in_pool = catalog.nodes().iter().filter(|node| job.node_pool == NodePool::ALL || node.pool == job.node_pool);
    for node in in_pool.filter(|node| node.runs_tasks() && node.is_schedulable()) {
        metric.nodes_in_pool += 1;
        if job.datacenters.iter().any(|glob| scalar::matches_glob(glob, &node.datacenter)) {
            *metric.nodes_available.entry(node.datacenter.clone()).or_default() += 1;
        }
    }

    // Only the exhausted resources are shown; the other one stays 0.
    let lacks = |name: &str| metric.dimension_exhausted.as_ref().is_some_and(|counts| counts.contains_key(name));
    let lacks_cpu = lacks("cpu");
    let lacks_memory = lacks("memory");
    let wanted = |task: &model::Task| nomad_api::LegacyResources {
        cpu: if lacks_cpu { task.resources.cpu_mhz } else { 0 },
        memory_mb: if lacks_memory { task.resources.memory_mb } else { 0 },
        ..Default::default()
    };
    let group = job.group(group).filter(|_| lacks_cpu || lacks_memory);
    metric.resources_exhausted =
        group.map(|group| group.tasks.iter().map(|task| (task.name.clone(), wanted(task))).collect_map());
}

/// The deployment that the evaluation started or continued. Clients use it to monitor the deployment.
fn deployment_of<'a>(catalog: &'a Catalog, eval: &Evaluation) -> Option<&'a Arc<Deployment>> {
    // An evaluation does not record its deployment, so take the newest one that existed when the evaluation last
    // changed.
    let before = catalog
        .deployments()
        .of_job(&eval.job_id)
        .filter(|deployment| deployment.created_at_index <= eval.modified_at_index);
    let newest = before.max_by_key(|deployment| deployment.creation_order())?;

    // A deployment that is older than the evaluation counts only if it is for the job's current version.
    let is_current_version = || catalog.jobs().get(&eval.job_id).is_some_and(|job| job.version == newest.job_version);
    (newest.created_at_index >= eval.created_at_index || is_current_version()).then_some(newest)
}
