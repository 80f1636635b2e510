//! Allocations: list, read, checks and stop.

mod views;

pub(crate) use views::AllocViews;

use crate::errors::if_not_found;
use acl::Capability;
use api_core::lookup::find_alloc;
use api_core::request::AppState;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, apply_filter, blocking_list, blocking_query_record, json_response};
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::{Command, EvalTrigger, StopTarget, Table};
use http_util::Filter;
use model::{Allocation, Check, CheckState, Health, OnUpdate, Service};
use nomad_api::replies;
use ordered::SharedSort;
use server::state::evals;
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) async fn list(State(state): AppState, mut options: QueryOptions) -> ApiResult {
    // Take the filter, so that it is applied here, where it can see full allocations, and not to the rendered stubs.
    let filter = options.filter.take();
    let with_states = options.is_true_by_default("task_states")?;
    // Without `?resources`, the allocated resources are included, except in compatibility mode.
    let with_resources = options.is_true("resources") || !(options.has("resources") || options.compatibility_mode);
    blocking_list(&state, &options, &[Table::Allocs], |catalog| {
        let views = AllocViews::new(catalog, options.compatibility_mode);
        let scope = options.namespace_scope(catalog, Capability::ReadJob)?;
        let is_listed = |alloc: &&Arc<Allocation>| {
            scope.contains(alloc.job_id().namespace()) && options.matches_prefix(&alloc.id.to_string())
        };
        let mut allocs: Vec<_> = catalog.allocs().iter().filter(is_listed).collect();
        allocs.shared_sort_by_key(|alloc| alloc.created_at_index);
        let allocs = filter_allocs(&views, filter.as_ref(), &allocs)?;

        let stub = |alloc: &Arc<Allocation>| {
            let stub = views.stub(alloc);
            nomad_api::AllocationListStub {
                task_states: stub.task_states.filter(|_| with_states),
                allocated_resources: stub.allocated_resources.filter(|_| with_resources),
                ..stub
            }
        };
        Ok(allocs.into_iter().map(stub).collect::<Vec<_>>())
    })
    .await
}

/// The allocations that the filter selects. As in Nomad, it may refer to fields that lists omit. Full allocations are
/// rendered only in that case, because each includes its job, which is slow to serialize.
fn filter_allocs<'a>(
    views: &AllocViews<'_>,
    filter: Option<&Filter>,
    allocs: &[&'a Arc<Allocation>],
) -> Result<Vec<&'a Arc<Allocation>>, HttpError> {
    let by_stub = apply_filter(filter, allocs.iter().copied(), |alloc| views.stub(alloc));
    by_stub.or_else(|_| apply_filter(filter, allocs.iter().copied(), |alloc| views.full(alloc)))
}

pub(crate) async fn read(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    let view =
        |catalog: &Catalog, alloc: &Allocation| AllocViews::new(catalog, options.compatibility_mode).detailed(alloc);
    blocking_query_record(&state, &options, &id, find_alloc, view).await
}

/// The checks by id, as in Nomad. `Health` contains the exact state, which Nomad's three status
/// words cannot express.
pub(crate) async fn checks(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    blocking_query_record(&state, &options, &id, find_client_alloc, |_, alloc| check_statuses(alloc)).await
}

/// Stops an allocation. The scheduler then places another one.
pub(crate) async fn stop(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    let (command, eval_id) = {
        let catalog = state.snapshot();
        let alloc = find_alloc(&catalog, &id).map_err(|error| if_not_found("allocation not found", error))?;
        let eval = evals::for_job(&alloc.job, EvalTrigger::AllocStop);
        let eval_id = eval.id.to_string();
        let command = if options.is_true("no_shutdown_delay") {
            Command::StopWithoutDelay { target: StopTarget::Alloc(alloc.id), eval }
        } else {
            Command::StopAllocs { alloc_ids: vec![alloc.id], evals: vec![eval] }
        };
        (command, eval_id)
    };
    let index = state.propose(command).await?.index;
    Ok(json_response(&state, &options, index, &replies::AllocStopResponse { eval_id, index: index.0 }))
}

fn check_statuses(alloc: &Allocation) -> BTreeMap<String, replies::AllocCheckStatus> {
    let mut statuses = BTreeMap::new();
    let Some(group) = alloc.task_group() else { return statuses };

    // A service of the group is shown with an empty task name.
    let group_services = group.services.iter().map(|service| ("", service));
    let task_services =
        group.tasks.iter().flat_map(|task| task.services.iter().map(|service| (task.name.as_str(), service)));
    for (task, service) in group_services.chain(task_services) {
        for check in &service.checks {
            let id = check.id(&service.name);
            statuses.insert(id.clone(), check_status(alloc, task, service, check, alloc.checks.get(&id)));
        }
    }
    statuses
}

fn check_status(
    alloc: &Allocation,
    task: &str,
    service: &Service,
    check: &Check,
    state: Option<&CheckState>,
) -> replies::AllocCheckStatus {
    let status = match state.map(|state| state.health) {
        None => "pending",
        Some(Health::Passing) => "success",
        Some(Health::Warning | Health::Critical) => "failure",
    };
    replies::AllocCheckStatus {
        id: check.id(&service.name),
        check: check.name.clone(),
        group: alloc.name(),
        mode: if check.on_update == OnUpdate::Ignore { "readiness" } else { "healthiness" }.to_owned(),
        service: service.name.clone(),
        task: task.to_owned(),
        status: status.to_owned(),
        health: state.map_or("pending", |state| state.health.as_str()).to_owned(),
        output: state.map(|state| state.output.clone()).unwrap_or_default(),
        timestamp: state.map_or(0, |state| state.changed_at.0 / 1_000_000_000),
    }
}

/// The list stubs of allocations.
pub(crate) fn to_alloc_stubs<'a>(
    catalog: &Catalog,
    options: &QueryOptions,
    allocs: impl Iterator<Item = &'a Arc<Allocation>>,
) -> Vec<nomad_api::AllocationListStub> {
    let views = AllocViews::new(catalog, options.compatibility_mode);
    allocs.map(|alloc| views.stub(alloc)).collect()
}

/// A single list stub, with meshctl's descriptions.
pub(crate) fn to_alloc_stub(catalog: &Catalog, alloc: &Allocation) -> nomad_api::AllocationListStub {
    AllocViews::new(catalog, false).stub(alloc)
}

/// [`find_alloc`] with the error of the routes that Nomad's nodes serve.
pub(crate) fn find_client_alloc<'a>(catalog: &'a Catalog, id: &str) -> Result<&'a Arc<Allocation>, HttpError> {
    find_alloc(catalog, id).map_err(|error| if_not_found(&format!("Unknown allocation {id:?}"), error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{Job, JobKind, TaskGroup};
    use server::state::fixtures::{alloc, node};

    #[test]
    fn a_filter_may_refer_to_fields_that_the_list_does_not_show() {
        let allocs = [JobKind::Service, JobKind::Batch].into_iter().zip(1..).map(|(kind, id)| {
            let job = Arc::new(Job { kind, groups: vec![TaskGroup::named("g")], ..Job::named("web") });
            Arc::new(alloc(id, &job, &node(1)))
        });
        let allocs: Vec<_> = allocs.collect();
        let count = |text: &str| {
            let filter = Filter::parse(text).expect("a filter");
            let all: Vec<_> = allocs.iter().collect();
            filter_allocs(&AllocViews::new(&Catalog::default(), false), Some(&filter), &all).map(|allocs| allocs.len())
        };
        assert_eq!(count("Job.Type == batch"), Ok(1));
        assert_eq!(count("JobType == batch"), Ok(1));
        assert_eq!(count("DeploymentID is empty"), Ok(2));
        assert!(count("Nothing == batch").is_err());
    }
}
