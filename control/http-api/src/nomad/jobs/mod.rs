//! Jobs: list, read, register and stop.

pub(crate) mod actions;
pub(crate) mod operations;
mod permissions;
pub(crate) mod plan;
pub(crate) mod scaling;
pub(crate) mod statuses;
pub(crate) mod submission;

use super::namespaces;
use super::operator::scheduler;
use crate::federation::check_job_region;
use crate::nomad::allocations::to_alloc_stub;
use crate::request::AppState;
use crate::request::body::RequestBody;
use crate::request::identifiers::Name;
use crate::request::offload;
use crate::request::params::QueryOptions;
use crate::response::{ApiResult, HttpError, apply_filter, blocking_query, blocking_query_on, json_response};
use acl::{Capability, Permission};
use axum::extract::{Path, State};
use catalog::Catalog;
use http_util::{Filter, read_body};
use model::namespace::DEFAULT;
use model::{
    Allocation, ClientStatus, Command, DesiredStatus, EvalStatus, EvalTrigger, Evaluation, Index, Job, JobId, JobKind,
    REGION_DEFAULT, Table, validation,
};
use nomad_api::replies;
use permissions::authorize_volumes;
use serde::Serialize;
use server::ServerState;
use server::clock;
use server::scheduling::next_launch;
use server::state::evals;
use server::state::watch::Topic;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The tables that determine a job's status and counts.
pub(crate) const JOB_TABLES: [Table; 3] = [Table::Jobs, Table::Allocs, Table::Evals];

/// With `?include_children=false`, the list leaves out the runs of periodic and parameterized jobs.
pub(crate) async fn list(State(state): AppState, mut options: QueryOptions) -> ApiResult {
    let filter = options.filter.take();
    let with_children = options.get("include_children").is_none() || options.is_true("include_children");
    blocking_query(&state, &options, &JOB_TABLES, |catalog| {
        let scope = options.namespace_scope(catalog, Capability::ListJobs)?;
        let jobs = catalog.jobs().filter(|job| with_children || job.parent.is_none());
        let jobs = jobs.filter(|job| scope.contains(job.id.namespace()) && options.matches_prefix(job.id.name()));
        to_job_stubs(catalog, &options, filter.as_ref(), jobs)
    })
    .await
}

pub(crate) async fn read(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    blocking_query_job(&state, &options, &id, &JOB_TABLES, |catalog| Ok(to_job(catalog, find(catalog, &options, &id)?)))
        .await
}

pub(crate) async fn versions(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    blocking_query_job(&state, &options, &id, &[Table::Jobs], |catalog| {
        let job = find(catalog, &options, &id)?;
        let versions: Vec<nomad_api::Job> =
            catalog.job_versions(&job.id).iter().map(|job| to_job(catalog, job)).collect();
        let pairs = versions.iter().zip(versions.iter().skip(1));
        let diffs: Vec<_> = pairs.map(|(newer, older)| nomad_api::diff_jobs(Some(older), newer)).collect();
        Ok(replies::JobVersionsResponse { versions, diffs: options.is_true("diffs").then_some(diffs) })
    })
    .await
}

/// The counts of a job, including the state of its child jobs.
pub(crate) async fn summary(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    let job_id = options.job_id(&id);
    let index = |catalog: &Catalog| {
        let children = catalog.children(&job_id).map(|child| job_index(catalog, &child.id, &JOB_TABLES));
        children.fold(job_index(catalog, &job_id, &JOB_TABLES), Index::max)
    };
    let catalog = options.wait_for_index(&state, vec![Topic::Job(job_id.clone())], index).await?;
    let job = find(&catalog, &options, &id)?;
    let next = match job.periodic.is_some().then(|| Arc::clone(job)) {
        Some(job) => offload::JOBS.run(move || next_launch(&job, clock::now())).await?,
        None => None,
    };
    let summary =
        nomad_api::JobSummary { next_periodic_launch: next.and_then(nomad_api::rfc3339), ..job_summary(&catalog, job) };
    Ok(json_response(&state, &options, index(&catalog), &summary))
}

/// Like [`blocking_query`](crate::response::blocking_query), for a view of one job: it is updated only when
/// the job or its records in these tables change.
pub(crate) async fn blocking_query_job<T: Serialize>(
    state: &ServerState,
    options: &QueryOptions,
    id: &Name,
    tables: &[Table],
    view: impl FnOnce(&Catalog) -> Result<T, HttpError>,
) -> ApiResult {
    let id = options.job_id(id);
    let index = |catalog: &Catalog| job_index(catalog, &id, tables);
    blocking_query_on(state, options, vec![Topic::Job(id.clone())], index, view).await
}

/// The index at which the job or one of its records in these tables last changed or may have been removed.
fn job_index(catalog: &Catalog, id: &JobId, tables: &[Table]) -> Index {
    let job_modified = catalog
        .job_indices(id)
        .map_or_else(|| catalog.job_removed(), |indices| indices.modified.max(catalog.removed_from_job(id)));
    let table_index = |table: &Table| match table {
        Table::Allocs => catalog.allocs_of_job(id).map(|alloc| alloc.modified_at_index).max(),
        Table::Evals => catalog.evals_of_job(id).map(|eval| eval.modified_at_index).max(),
        Table::Deployments => catalog.deployments_of_job(id).map(|deployment| deployment.modified_at_index).max(),
        _ => None,
    };
    tables.iter().filter_map(table_index).fold(job_modified, Index::max)
}

pub(crate) async fn allocations(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    blocking_query_job(&state, &options, &id, &[Table::Allocs], |catalog| {
        let id = options.job_id(&id);
        let allocs = catalog.allocs_of_job(&id);
        Ok(allocs.map(|alloc| to_alloc_stub(catalog, alloc)).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn evaluations(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    blocking_query_job(&state, &options, &id, &[Table::Evals], |catalog| {
        let id = options.job_id(&id);
        let evals = catalog.evals_of_job(&id);
        Ok(evals.flat_map(|eval| crate::nomad::evaluations::to_evaluations(catalog, eval)).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn register(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let request: nomad_api::JobRegisterRequest = read_body(&body)?;
    register_job(&state, &options, request).await
}

pub(crate) async fn register_by_id(
    State(state): AppState,
    Path(id): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let request: nomad_api::JobRegisterRequest = read_body(&body)?;
    match request.job.as_ref().and_then(|job| job.id.as_ref()) {
        Some(named) if *named != id => Err(HttpError::bad_request("Job ID does not match name")),
        _ => register_job(&state, &options, request).await,
    }
}

async fn register_job(
    state: &ServerState,
    options: &QueryOptions,
    request: nomad_api::JobRegisterRequest,
) -> ApiResult {
    let priority = eval_priority(request.eval_priority)?;
    let mut job = validate_job(state, options, request.job, Capability::RegisterJob).await?;
    let mut enforce_index = request.enforce_index.then_some(Index(request.job_modify_index));
    if request.preserve_counts {
        state.read_barrier().await?;
        let seen = scaling::keep_counts(&state.snapshot(), &mut job);
        enforce_index = enforce_index.or(Some(seen));
    }
    let warning = submission::attach_source(&mut job, request.submission);
    propose_job(state, options, job, enforce_index, priority, warning).await
}

/// The requested priority of the evaluation. `None` means the job's priority.
fn eval_priority(requested: i64) -> Result<Option<u8>, HttpError> {
    match u8::try_from(requested) {
        Ok(0) => Ok(None),
        Ok(priority @ 1..=validation::PRIORITY_MAX) => Ok(Some(priority)),
        _ => {
            let max = validation::PRIORITY_MAX;
            Err(HttpError::bad_request(format!("invalid evaluation priority {requested}: expected 1 to {max}")))
        }
    }
}

fn new_job_eval(job: &Job, trigger: EvalTrigger, priority: Option<u8>) -> Evaluation {
    Evaluation { priority: priority.unwrap_or(job.priority), ..evals::for_job(job, trigger) }
}

async fn propose_job(
    state: &ServerState,
    options: &QueryOptions,
    mut job: Job,
    enforce_index: Option<Index>,
    priority: Option<u8>,
    warning: Option<String>,
) -> ApiResult {
    authorize_volumes(options, &job)?;
    let warnings = {
        let catalog = state.snapshot();
        scheduler::check_accepts_jobs(&catalog)?;
        namespaces::apply_defaults(&catalog, &mut job);
        let settings_warnings = scheduler::apply_cluster_settings(&catalog, &mut job);
        warning
            .into_iter()
            .chain(Some(settings_warnings).filter(|text| !text.is_empty()))
            .collect::<Vec<_>>()
            .join("\n")
    };
    job.submitted_at = clock::now();
    let template = job.is_template();
    let eval = new_job_eval(&job, EvalTrigger::JobRegister, priority);
    // A periodic or parameterized job has no allocations itself, so there is no evaluation to monitor.
    let eval_id = if template { String::new() } else { eval.id.to_string() };
    let index = state.propose(Command::RegisterJob { job: Box::new(job), eval, enforce_index }).await?.index;
    let response = nomad_api::JobRegisterResponse {
        eval_id,
        eval_create_index: if template { 0 } else { index.0 },
        job_modify_index: index.0,
        warnings,
        index: index.0,
        known_leader: true,
        ..Default::default()
    };
    Ok(json_response(state, options, index, &response))
}

pub(crate) async fn deregister(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    let invalid = |text: &str| HttpError::bad_request(format!("invalid eval_priority `{text}`: expected an integer"));
    let requested: Option<i64> =
        options.get("eval_priority").map(|text| text.parse().map_err(|_| invalid(text))).transpose()?;
    let priority = eval_priority(requested.unwrap_or(0))?;
    state.read_barrier().await?;
    let (job_id, eval) = {
        let catalog = state.snapshot();
        let job = find(&catalog, &options, &id)?;
        (job.id.clone(), new_job_eval(job, EvalTrigger::JobDeregister, priority))
    };
    let eval_id = eval.id.to_string();
    let command = Command::DeregisterJob { job_id, purge: options.is_true("purge"), eval };
    let index = state.propose(command).await?.index;
    let response = nomad_api::JobDeregisterResponse {
        eval_id,
        eval_create_index: index.0,
        job_modify_index: index.0,
        index: index.0,
        known_leader: true,
        ..Default::default()
    };
    Ok(json_response(&state, &options, index, &response))
}

pub(crate) async fn parse(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let request: nomad_api::JobsParseRequest = read_body(&body)?;
    let mut inputs = jobspec::Inputs::default();
    inputs.namespace = options.namespace().to_owned();
    // As with Nomad, one set of values may serve several files.
    inputs.is_lenient = true;
    let (variables, text) = (request.variables, request.job_hcl);
    let parsed = offload::DRY_RUNS.run(move || {
        inputs.read_file("Variables", &variables).map_err(|error| HttpError::bad_request(error.to_string()))?;
        jobspec::parse_hcl_with("job", &text, &inputs).map_err(|error| HttpError::bad_request(error.to_string()))
    });
    let job = parsed.await??.job;
    let api_job = nomad_api::Job::as_written(&job);
    let api_job = if request.canonicalize { api_job } else { without_defaults(api_job) };
    Ok(json_response(&state, &options, state.snapshot().table_index(Table::Jobs), &api_job))
}

/// Removes the fields that have their default values. Clients fill in their own region or namespace only where the job
/// has none.
fn without_defaults(job: nomad_api::Job) -> nomad_api::Job {
    let unless = |default: &str, value: Option<String>| value.filter(|value| value != default);
    nomad_api::Job {
        region: unless(REGION_DEFAULT, job.region),
        namespace: unless(DEFAULT, job.namespace),
        node_pool: unless("", job.node_pool),
        kind: unless(JobKind::Service.as_str(), job.kind),
        priority: job.priority.filter(|priority| *priority != i64::from(validation::DEFAULT_PRIORITY)),
        all_at_once: job.all_at_once.filter(|all| *all),
        parent_id: None,
        stop: None,
        version: None,
        submit_time: None,
        stable: None,
        ..job
    }
}

pub(crate) async fn validate(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let request: nomad_api::JobRegisterRequest = read_body(&body)?;
    let job = request.job.ok_or_else(|| HttpError::bad_request("Job must be specified"))?;
    let region = state.region().to_owned();
    let problems = offload::JOBS.run(move || match Job::try_from(job) {
        Ok(job) => {
            let checks = [check_periodic(&job), check_job_region(&region, &job.region)];
            checks.into_iter().filter_map(|check| Some(check.err()?.text().to_owned())).collect()
        }
        Err(error) => error.problems.iter().map(ToString::to_string).collect(),
    });
    let problems: Vec<String> = problems.await?;
    let response = replies::JobValidateResponse {
        driver_config_validated: true,
        error: problems.join("\n"),
        validation_errors: problems,
        warnings: String::new(),
    };
    Ok(json_response(&state, &options, state.snapshot().table_index(Table::Jobs), &response))
}

/// Checks the schedule of a periodic job, and that the job runs to completion.
fn check_periodic(job: &Job) -> Result<(), HttpError> {
    let Some(periodic) = &job.periodic else { return Ok(()) };
    server::scheduling::CronSchedule::validate(periodic).map_err(|error| HttpError::bad_request(error.to_string()))?;
    if job.kind.is_batch() {
        Ok(())
    } else {
        Err(HttpError::bad_request("periodic: only batch and sysbatch jobs can be periodic"))
    }
}

/// Validates a submitted job, if the caller has the capability in its namespace. As in Nomad, namespace and region in
/// the query override those of the job.
async fn validate_job(
    state: &ServerState,
    options: &QueryOptions,
    job: Option<nomad_api::Job>,
    capability: Capability,
) -> Result<Job, HttpError> {
    let mut job = job.ok_or_else(|| HttpError::bad_request("Job must be specified"))?;
    job.namespace = options.get("namespace").map(str::to_owned).or(job.namespace);
    job.region = options.get("region").map(str::to_owned).or(job.region);
    if job.stop == Some(true) {
        return Err(HttpError::not_implemented(
            "Job.Stop is not supported yet: a job cannot be registered as stopped; remove the field",
        ));
    }
    let namespace = job.namespace.as_deref().filter(|name| !name.is_empty()).unwrap_or(DEFAULT);
    options.require(Permission::Namespace { namespace, capability })?;
    let validated = offload::JOBS.run(move || {
        let job = Job::try_from(job).map_err(|error| HttpError::bad_request(error.to_string()))?;
        check_periodic(&job).map(|()| job)
    });
    let job = validated.await??;
    check_job_region(state.region(), &job.region)?;
    Ok(Job { region: state.region().to_owned(), ..job })
}

pub(crate) fn find<'a>(catalog: &'a Catalog, options: &QueryOptions, name: &Name) -> Result<&'a Arc<Job>, HttpError> {
    let missing = || match catalog.check_namespace(options.namespace()) {
        Ok(()) => HttpError::not_found("job not found"),
        Err(reason) => HttpError::not_found(reason.to_string()),
    };
    catalog.job(&options.job_id(name)).ok_or_else(missing)
}

/// Renders a job. All optional fields are set, even for a job that no longer exists, because Go
/// clients dereference them without checking.
pub(crate) fn to_job(catalog: &Catalog, job: &Job) -> nomad_api::Job {
    let indices = catalog.job_indices(&job.id);
    nomad_api::Job {
        status: Some(status(catalog, job).to_owned()),
        status_description: Some(String::new()),
        create_index: Some(indices.map_or(0, |indices| indices.created.0)),
        modify_index: Some(indices.map_or(0, |indices| indices.modified.0)),
        job_modify_index: Some(indices.map_or(0, |indices| indices.job_modified.0)),
        ..nomad_api::Job::from(job)
    }
}

/// Converts jobs to list stubs. As in Nomad, a filter applies to all fields of a job.
pub(crate) fn to_job_stubs<'a>(
    catalog: &Catalog,
    options: &QueryOptions,
    filter: Option<&Filter>,
    jobs: impl Iterator<Item = &'a Arc<Job>>,
) -> Result<Vec<nomad_api::JobListStub>, HttpError> {
    let meta = |job: &Job| options.is_true("meta").then(|| job.meta.clone());
    let jobs = apply_filter(filter, jobs, |job| to_job(catalog, job))?.into_iter();
    Ok(jobs.map(|job| nomad_api::JobListStub { meta: meta(job), ..list_stub(catalog, job) }).collect())
}

fn list_stub(catalog: &Catalog, job: &Job) -> nomad_api::JobListStub {
    let indices = catalog.job_indices(&job.id);
    nomad_api::JobListStub {
        id: job.id.name().to_owned(),
        name: job.name.clone(),
        namespace: job.id.namespace().to_owned(),
        datacenters: job.datacenters.clone(),
        node_pool: job.node_pool.clone(),
        kind: job.kind.as_str().to_owned(),
        priority: i64::from(job.priority),
        parent_id: job.parent.as_ref().map_or("", JobId::name).to_owned(),
        periodic: job.periodic.is_some(),
        parameterized_job: job.parameterized.is_some(),
        stop: job.stopped,
        status: status(catalog, job).to_owned(),
        version: job.version,
        job_summary: Some(job_summary(catalog, job)),
        create_index: indices.map_or(0, |indices| indices.created.0),
        modify_index: indices.map_or(0, |indices| indices.modified.0),
        job_modify_index: indices.map_or(0, |indices| indices.job_modified.0),
        submit_time: job.submitted_at.0,
        ..Default::default()
    }
}

/// The status of a job: "running" while it has allocations that should run, "pending" while it waits for placements,
/// and "dead" otherwise. As in Nomad, tasks of a dead job may still be stopping.
pub(crate) fn status(catalog: &Catalog, job: &Job) -> &'static str {
    let is_waiting = |status| matches!(status, EvalStatus::Pending | EvalStatus::Blocked);
    if catalog.allocs_of_job(&job.id).any(|alloc| alloc.is_live() && alloc.desired == DesiredStatus::Run) {
        "running"
    } else if job.stopped {
        "dead"
    } else if job.is_template() {
        "running"
    } else if catalog.evals_of_job(&job.id).any(|eval| is_waiting(eval.status)) {
        "pending"
    } else {
        "dead"
    }
}

pub(crate) fn job_summary(catalog: &Catalog, job: &Job) -> nomad_api::JobSummary {
    let mut groups: BTreeMap<String, nomad_api::TaskGroupSummary> =
        job.groups.iter().map(|group| (group.name.clone(), Default::default())).collect();
    for alloc in catalog.allocs_of_job(&job.id) {
        count(groups.entry(alloc.group.clone()).or_default(), alloc);
    }
    let newest = catalog.evals_of_job(&job.id).max_by_key(|eval| eval.modified_at_index);
    for (group, queued) in newest.into_iter().flat_map(|eval| &eval.queued) {
        groups.entry(group.clone()).or_default().queued = *queued;
    }
    let indices = catalog.job_indices(&job.id);
    nomad_api::JobSummary {
        job_id: job.id.name().to_owned(),
        namespace: job.id.namespace().to_owned(),
        summary: groups,
        children: children(catalog, &job.id),
        create_index: indices.map_or(0, |indices| indices.created.0),
        modify_index: indices.map_or(0, |indices| indices.modified.0),
        next_periodic_launch: None,
    }
}

/// The numbers of pending, running and dead children of a periodic or parameterized job.
fn children(catalog: &Catalog, id: &JobId) -> nomad_api::JobChildrenSummary {
    let mut summary = nomad_api::JobChildrenSummary::default();
    for child in catalog.children(id) {
        let is_running = catalog.allocs_of_job(&child.id).any(|alloc| alloc.is_live());
        match (is_running, catalog.is_finished(child)) {
            (true, _) => summary.running += 1,
            (false, true) => summary.dead += 1,
            (false, false) => summary.pending += 1,
        }
    }
    summary
}

fn count(summary: &mut nomad_api::TaskGroupSummary, alloc: &Allocation) {
    match alloc.client {
        ClientStatus::Pending if alloc.desired == DesiredStatus::Run => summary.starting += 1,
        ClientStatus::Pending => {}
        ClientStatus::Running => summary.running += 1,
        ClientStatus::Complete => summary.complete += 1,
        ClientStatus::Failed => summary.failed += 1,
        ClientStatus::Lost => summary.lost += 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{CatalogImage, TaskGroup};
    use server::state::fixtures::{alloc, job_record, node};

    /// Clients wait until the index exceeds the one they know.
    #[test]
    fn job_index_covers_removed_records() {
        let job = Arc::new(Job { groups: vec![TaskGroup::named("g")], ..Job::named("web") });
        let index_when = |jobs: Vec<Arc<model::JobRecord>>| {
            let eval = server::state::evals::for_job(&job, EvalTrigger::JobRegister);
            let evals = vec![Arc::new(model::Evaluation { modified_at_index: Index(3), ..eval })];
            let (index, tables) = (Index(9), vec![(Table::Jobs, Index(8)), (Table::Allocs, Index(9))]);
            let catalog = Catalog::from_image(CatalogImage { index, jobs, evals, tables, ..CatalogImage::default() });
            job_index(&catalog, &job.id, &JOB_TABLES)
        };
        assert_eq!(index_when(Vec::new()), Index(8), "the index of its removal, not of other jobs' changes");
        let record = Arc::new(job_record(vec![Arc::clone(&job)]));
        assert_eq!(index_when(vec![record]), Index(9), "removals before the snapshot are unknown");
    }

    #[test]
    fn a_stopped_job_is_dead_while_its_tasks_still_stop() {
        let job = Arc::new(Job { groups: vec![TaskGroup::named("g")], stopped: true, ..Job::named("web") });
        let status_when = |desired| {
            let catalog = Catalog::from_image(CatalogImage {
                jobs: vec![Arc::new(job_record(vec![Arc::clone(&job)]))],
                allocs: vec![Arc::new(Allocation { desired, ..alloc(1, &job, &node(1)) })],
                ..CatalogImage::default()
            });
            status(&catalog, &job)
        };
        assert_eq!([DesiredStatus::Run, DesiredStatus::Stop].map(status_when), ["running", "dead"]);
    }

    #[test]
    fn an_evaluation_has_the_priority_that_its_request_names() {
        let request: nomad_api::JobRegisterRequest = read_body(br#"{ "EvalPriority": 80 }"#).expect("a request");
        let job = Job { priority: 30, ..Job::named("web") };
        let priority = |requested| {
            eval_priority(requested).map(|requested| new_job_eval(&job, EvalTrigger::JobRegister, requested).priority)
        };
        assert_eq!([priority(0), priority(request.eval_priority)], [Ok(30), Ok(80)]);
        assert!([-1, 101, 300].into_iter().all(|requested| priority(requested).is_err()));
    }
}
