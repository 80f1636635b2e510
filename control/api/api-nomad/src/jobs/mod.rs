//! Jobs: list, read, register and stop.

pub mod actions;
mod gateways;
pub(crate) mod multiregion;
pub(crate) mod operations;
mod parsing;
mod permissions;
pub(crate) mod plan;
pub(crate) mod scaling;
pub(crate) mod statuses;
pub(crate) mod submission;
pub(crate) mod tags;

pub(crate) use parsing::parse;

use crate::allocations::to_alloc_stubs;
use crate::errors::{if_not_found, invalid, or_none, prefixed, refused, rejected};
use crate::evaluations::to_evaluations_as;
use crate::namespaces;
use crate::operator::scheduler;
use acl::{Capability, Permission};
use api_core::federation::check_job_region;
use api_core::lookup::{find_job, is_hidden};
use api_core::region_client::RegionClient;
use api_core::request::audit::AuditNote;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::identifiers::Name;
use api_core::request::params::QueryOptions;
use api_core::request::{AppState, offload};
use api_core::response::{
    ApiResult, HttpError, WithQueryMeta, apply_filter, blocking_list, blocking_query_on, json_response,
};
use api_core::views::jobs::{JOB_TABLES, job_summary, status};
use axum::extract::{Path, State};
use axum::response::Response;
use catalog::Catalog;
use cluster_state::{Command, EvalTrigger, Evaluation, NodePool, Refusal, StopTarget, Table};
use http_util::Filter;
use model::namespace::DEFAULT;
use model::{Index, Job, JobId};
use nomad_api::replies;
use permissions::authorize_volumes;
use serde::Serialize;
use server::ServerState;
use server::clock;
use server::raft::ProposeError;
use server::scheduling::next_launch;
use server::state::evals;
use server::state::watch::Topic;
use std::sync::Arc;

/// With `?include_children=false`, the list leaves out the runs of periodic and parameterized jobs.
pub(crate) async fn list(State(state): AppState, mut options: QueryOptions) -> ApiResult {
    // Take the filter, so that it is applied to whole jobs and not to the rendered stubs.
    let filter = options.filter.take();
    let with_children = options.get("include_children").is_none() || options.is_true("include_children");
    blocking_list(&state, &options, &JOB_TABLES, |catalog| {
        let scope = options.namespace_scope(catalog, Capability::ListJobs)?;
        let jobs = catalog
            .jobs()
            .iter()
            .filter(|job| (with_children || job.parent.is_none()) && !is_hidden(catalog, &options, job));
        let jobs = jobs.filter(|job| scope.contains(job.id.namespace()) && options.matches_prefix(job.id.name()));
        to_job_stubs(catalog, &options, filter.as_ref(), jobs)
    })
    .await
}

pub(crate) async fn read(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    blocking_query_job(&state, &options, &id, &JOB_TABLES, |catalog| {
        Ok(to_reply(catalog, find_job(catalog, &options, &id)?, options.compatibility_mode))
    })
    .await
}

pub(crate) async fn versions(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    blocking_query_job(&state, &options, &id, &[Table::Jobs], |catalog| {
        let job = find_job(catalog, &options, &id).map_err(|error| if_not_found("job versions not found", error))?;

        // The diffs compare the versions without the fields that only replies have.
        let versions: Vec<nomad_api::Job> =
            catalog.jobs().versions(&job.id).iter().map(|job| to_job(catalog, job)).collect();
        let mut diffs = tags::diffs(catalog, &options, &job.id, &versions)?;
        if options.compatibility_mode {
            for diff in diffs.iter_mut().flatten() {
                plan::flatten_maps(diff);
            }
        }

        let index = job_index(catalog, &job.id, &[Table::Jobs]);
        let versions = catalog
            .jobs()
            .versions(&job.id)
            .iter()
            .map(|job| to_reply(catalog, job, options.compatibility_mode))
            .collect();
        let changes = catalog.jobs().changes(&job.id).iter().map(Into::into).collect();
        Ok(WithQueryMeta::new(&state, &options, index, replies::JobVersionsResponse { versions, diffs, changes }))
    })
    .await
}

/// The counts of a job, including the state of its child jobs.
pub(crate) async fn summary(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    let job_id = options.job_id(&id);
    let index = |catalog: &Catalog| {
        let children = catalog.jobs().children(&job_id).map(|child| job_index(catalog, &child.id, &JOB_TABLES));
        children.fold(job_index(catalog, &job_id, &JOB_TABLES), Index::max)
    };
    let catalog = options.wait_for_index(&state, vec![Topic::Job(job_id.clone())], &index).await?;
    let job = match find_job(&catalog, &options, &id) {
        Ok(job) => job,
        Err(error) => return api_core::response::respond::<()>(&state, &options, index(&catalog), Err(error)),
    };

    // Finding the next launch compiles the job's schedule, so it runs off the async workers.
    let next = match job.periodic.is_some().then(|| Arc::clone(job)) {
        Some(job) => offload::JOBS.run(move || next_launch(&job, clock::now())).await?,
        None => None,
    };
    let summary =
        nomad_api::JobSummary { next_periodic_launch: next.and_then(nomad_api::rfc3339), ..job_summary(&catalog, job) };
    Ok(json_response(&state, &options, index(&catalog), &summary))
}

/// Like [`blocking_query`](api_core::response::blocking_query), for a view of one job: it is updated only when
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
        .jobs()
        .indices(id)
        .map_or_else(|| catalog.job_removed(), |indices| indices.modified.max(catalog.removals().of_job(id)));
    let table_index = |table: &Table| match table {
        Table::Allocs => catalog.allocs().of_job(id).map(|alloc| alloc.modified_at_index).max(),
        Table::Evals => catalog.evals().of_job(id).map(|eval| eval.modified_at_index).max(),
        Table::Deployments => catalog.deployments().of_job(id).map(|deployment| deployment.modified_at_index).max(),
        _ => None,
    };
    tables.iter().filter_map(table_index).fold(job_modified, Index::max)
}

pub(crate) async fn allocations(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    let mut rows = 0;
    let response = blocking_query_job(&state, &options, &id, &[Table::Allocs], |catalog| {
        let id = options.job_id(&id);
        let stubs = to_alloc_stubs(catalog, &options, catalog.allocs().of_job(&id));
        rows = stubs.len();
        Ok(stubs)
    })
    .await?;
    Ok(with_index_of_rows(&options, response, rows))
}

pub(crate) async fn evaluations(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    let mut rows = 0;
    let response = blocking_query_job(&state, &options, &id, &[Table::Evals], |catalog| {
        let id = options.job_id(&id);
        let evals = catalog.evals().of_job(&id);
        let evals: Vec<_> =
            evals.flat_map(|eval| to_evaluations_as(catalog, eval, options.compatibility_mode)).collect();
        rows = evals.len();
        Ok(evals)
    })
    .await?;
    Ok(with_index_of_rows(&options, response, rows))
}

/// Gives an empty list the index 0, as a new Nomad cluster does, if the request may get that index at all.
pub(crate) fn with_index_of_rows(options: &QueryOptions, mut response: Response, rows: usize) -> Response {
    if rows == 0 && response.status().is_success() && options.header_index(Index(0)) == 0 {
        response.headers_mut().insert("x-nomad-index", 0_u64.into());
    }
    response
}

pub(crate) async fn register(
    State(state): AppState,
    options: QueryOptions,
    client: RegionClient,
    audit: AuditNote,
    body: RequestBody,
) -> ApiResult {
    let _permit = state.replica().admit_submission()?;
    register_job(&state, &options, &client, &audit, read_body(&body)?).await
}

pub(crate) async fn register_by_id(
    State(state): AppState,
    Path(id): Path<String>,
    options: QueryOptions,
    client: RegionClient,
    audit: AuditNote,
    body: RequestBody,
) -> ApiResult {
    let _permit = state.replica().admit_submission()?;
    let request: nomad_api::JobRegisterRequest = read_body(&body)?;
    match request.job.as_ref().and_then(|job| job.id.as_ref()) {
        Some(named) if *named != id => Err(HttpError::bad_request("Job ID does not match name")),
        _ => register_job(&state, &options, &client, &audit, request).await,
    }
}

async fn register_job(
    state: &ServerState,
    options: &QueryOptions,
    client: &RegionClient,
    audit: &AuditNote,
    mut request: nomad_api::JobRegisterRequest,
) -> ApiResult {
    if let Some(job) = &request.job {
        audit.object(job.id.as_deref().unwrap_or_default());
        audit.namespace(namespace_of(options, job));
    }

    // `Rollout` marks one region's step of a multiregion submission: the dry run if it has no id, and otherwise the
    // registration. A multiregion job without it comes from a user, and this server coordinates the steps.
    let response = match request.rollout.take() {
        Some(step) if step.id.is_empty() => {
            let check = Box::pin(multiregion::step::check(state, options, request)).await?;
            return Ok(json_response(state, options, state.snapshot().table_index(Table::Jobs), &check));
        }
        Some(step) => Box::pin(multiregion::step::register(state, options, request, step)).await?,
        None if request.job.as_ref().is_some_and(is_multiregion) => {
            Box::pin(multiregion::submit::submit(state, options, client, request)).await?
        }
        None => propose_job(state, options, read_registration(state, options, request).await?).await?,
    };
    Ok(json_response(state, options, Index(response.index), &response))
}

/// A valid job, and how to register it.
struct Registration {
    job: Job,
    enforce_index: Option<Index>,
    /// That of the evaluation.
    priority: Option<u8>,
    warnings: Vec<String>,
}

async fn read_registration(
    state: &ServerState,
    options: &QueryOptions,
    request: nomad_api::JobRegisterRequest,
) -> Result<Registration, HttpError> {
    let priority = eval_priority(request.eval_priority)?;
    let mut warnings = request.job.as_ref().map(nomad_api::Job::warnings).unwrap_or_default();
    let mut job = validate_job(state, options, request.job, Capability::RegisterJob).await?;

    // Counts and resources are copied from the stored job. Enforce the index at which it was read, so that the
    // registration does not undo a concurrent change.
    let mut enforce_index = request.enforce_index.then_some(Index(request.job_modify_index));
    if request.preserve_counts {
        state.read_barrier().await?;
        let seen = scaling::keep_counts(&state.snapshot(), &mut job);
        enforce_index = enforce_index.or(Some(seen));
    }
    if request.preserve_resources {
        state.read_barrier().await?;
        let seen = scaling::keep_resources(&state.snapshot(), &mut job);
        enforce_index = enforce_index.or(Some(seen));
    }

    warnings.extend(submission::attach_source(&mut job, request.submission));
    Ok(Registration { job, enforce_index, priority, warnings })
}

fn is_multiregion(job: &nomad_api::Job) -> bool {
    job.multiregion.as_ref().is_some_and(|block| !block.is_empty())
}

/// As in Nomad, the namespace in the query overrides that of the job.
fn namespace_of<'a>(options: &'a QueryOptions, job: &'a nomad_api::Job) -> &'a str {
    options.get("namespace").or(job.namespace.as_deref()).filter(|name| !name.is_empty()).unwrap_or(DEFAULT)
}

/// The requested priority of the evaluation. `None` means the job's priority.
fn eval_priority(requested: i64) -> Result<Option<u8>, HttpError> {
    match u8::try_from(requested) {
        Ok(0) => Ok(None),
        Ok(priority @ 1..=job_validation::PRIORITY_MAX) => Ok(Some(priority)),
        _ => {
            let max = job_validation::PRIORITY_MAX;
            Err(HttpError::bad_request(format!(
                "Eval priority must be between 1 and {max} inclusively, not {requested}"
            )))
        }
    }
}

fn new_job_eval(job: &Job, trigger: EvalTrigger, priority: Option<u8>) -> Evaluation {
    Evaluation { priority: priority.unwrap_or(job.priority), ..evals::for_job(job, trigger) }
}

/// Completes the job with the cluster's settings, and checks what the catalog does not. Returns warnings.
fn prepare_job(state: &ServerState, options: &QueryOptions, job: &mut Job) -> Result<String, HttpError> {
    authorize_volumes(options, job)?;
    let catalog = state.snapshot();
    scheduler::check_accepts_jobs(&catalog)?;
    namespaces::apply_defaults(&catalog, options, job);
    check_pool(&catalog, options, job)?;
    Ok(scheduler::apply_cluster_settings(&catalog, job))
}

async fn propose_job(
    state: &ServerState,
    options: &QueryOptions,
    registration: Registration,
) -> Result<nomad_api::JobRegisterResponse, HttpError> {
    let Registration { mut job, enforce_index, priority, mut warnings } = registration;
    warnings.push(prepare_job(state, options, &mut job)?);
    warnings.retain(|text| !text.is_empty());
    // Validate the gateways' config entries now, so that an invalid one refuses the job.
    let gateways = gateways::entries(&state.snapshot(), &job)?;

    job.submitted_at = clock::now();
    let template = job.is_template();
    let eval = new_job_eval(&job, EvalTrigger::JobRegister, priority);
    // A periodic or parameterized job has no allocations itself, so there is no evaluation to monitor.
    let eval_id = if template { String::new() } else { eval.id.to_string() };

    // Find Nomad's words for a refusal in advance, because the command consumes the job.
    let words = conflict_of(&state.snapshot(), &job);
    let applied = state.propose(Command::RegisterJob { job: Box::new(job), eval, enforce_index }).await;
    let index = applied
        .map_err(|error| match (&error, words) {
            (ProposeError::Refused(Refusal::JobInvalid { .. }), Some(words)) => {
                prefixed(&words, &refused(options, error))
            }
            _ => refused(options, error),
        })?
        .index;

    // After the job, so that one that is refused changes no gateway.
    for entry in gateways {
        api_core::config_entries::store(state, entry).await.map_err(|error| {
            prefixed("the job is registered, but its gateway is not configured; submit it again", &error)
        })?;
    }

    Ok(nomad_api::JobRegisterResponse {
        eval_id,
        eval_create_index: if template { 0 } else { index.0 },
        job_modify_index: index.0,
        warnings: warnings.join("\n"),
        index: index.0,
        known_leader: true,
        ..Default::default()
    })
}

/// Nomad's words for why the catalog may refuse the job.
fn conflict_of(catalog: &Catalog, job: &Job) -> Option<String> {
    let name = job.id.name();
    let namespace = job.id.namespace();
    if catalog.namespaces().check_exists(namespace).is_err() {
        return Some(format!("job {name:?} is in nonexistent namespace {namespace:?}"));
    }
    let existing = catalog.jobs().get(&job.id).filter(|existing| !existing.stopped)?;
    let change = |what: &str, was: bool, is: bool| match (was, is) {
        (true, false) => Some(format!("cannot update {what} job to being non-{what}")),
        (false, true) => Some(format!("cannot update non-{what} job to being {what}")),
        _ => None,
    };
    let from = existing.kind.as_str();
    let to = job.kind.as_str();
    (from != to)
        .then(|| format!("cannot update job from type {from:?} to {to:?}"))
        .or_else(|| change("periodic", existing.periodic.is_some(), job.periodic.is_some()))
        .or_else(|| change("parameterized", existing.parameterized.is_some(), job.parameterized.is_some()))
}

/// Nomad refuses a job for an unknown node pool. Outside compatibility mode, the job waits for the pool's first node.
fn check_pool(catalog: &Catalog, options: &QueryOptions, job: &Job) -> Result<(), HttpError> {
    let name = job.id.name();
    let pool = job.node_pool.as_str();
    let is_built_in = ["default", NodePool::ALL].contains(&pool);
    if !options.compatibility_mode || is_built_in || catalog.pools().contains_key(pool) {
        return Ok(());
    }
    let next_step = "create it with `meshctl node pool apply`";
    Err(invalid(options, format!("job {name:?} is in nonexistent node pool {pool:?}; {next_step}")))
}

pub(crate) async fn deregister(
    State(state): AppState,
    Path(id): Path<Name>,
    options: QueryOptions,
    client: RegionClient,
) -> ApiResult {
    let response = if options.get("global").is_some() && options.is_true_by_default("global")? {
        Box::pin(multiregion::stop::stop_everywhere(&state, &options, &client, &id)).await?
    } else {
        deregister_here(&state, &options, &id, options.get(multiregion::stop::PEER_PARAMETER)).await?
    };
    let index = Some(Index(response.index)).filter(|index| index.0 > 0);
    Ok(json_response(&state, &options, index.unwrap_or_else(|| state.snapshot().table_index(Table::Jobs)), &response))
}

/// With `peer`, only a multiregion job that names that region is stopped.
async fn deregister_here(
    state: &ServerState,
    options: &QueryOptions,
    id: &Name,
    peer: Option<&str>,
) -> Result<nomad_api::JobDeregisterResponse, HttpError> {
    let requested: i64 = match options.get("eval_priority") {
        Some(text) => text
            .parse()
            .map_err(|_| HttpError::bad_request(format!("invalid eval_priority `{text}`: expected an integer")))?,
        None => 0,
    };
    let priority = eval_priority(requested)?;

    // In compatibility mode, stopping an unknown job succeeds.
    state.read_barrier().await?;
    let Some(job) = or_none(options, find_job(&state.snapshot(), options, id).cloned())? else {
        return Ok(nomad_api::JobDeregisterResponse::default());
    };
    if peer.is_some_and(|peer| job.multiregion.as_ref().is_none_or(|block| block.region(peer).is_none())) {
        return Err(HttpError::not_found("job not found: the job with this id does not name that region"));
    }

    let eval = new_job_eval(&job, EvalTrigger::JobDeregister, priority);
    let purge = options.is_true("purge");
    let eval_id = if options.compatibility_mode && job.is_template() { String::new() } else { eval.id.to_string() };
    let command = if options.is_true("no_shutdown_delay") {
        Command::StopWithoutDelay { target: StopTarget::Job { purge }, eval }
    } else {
        Command::DeregisterJob { job_id: job.id.clone(), purge, eval }
    };
    let index = state.propose(command).await?.index;
    Ok(nomad_api::JobDeregisterResponse {
        eval_id,
        eval_create_index: index.0,
        job_modify_index: index.0,
        index: index.0,
        known_leader: true,
        ..Default::default()
    })
}

pub(crate) async fn validate(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let request: nomad_api::JobRegisterRequest = read_body(&body)?;
    let job = request.job.ok_or_else(|| HttpError::bad_request("Job must be specified"))?;
    let region = state.region().to_owned();
    let warnings = job.warnings().join("\n");

    // The problems of a job are the result of this request, not its failure.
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
        validation_errors: Some(problems).filter(|problems| !(problems.is_empty() && options.compatibility_mode)),
        warnings,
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
    // A multiregion job is validated for this server's region, whichever region the request names.
    let region = if is_multiregion(&job) { Some(state.region()) } else { options.get("region") };
    job.region = region.map(str::to_owned).or(job.region);

    let stopped = job.stop == Some(true);

    // The body may name the namespace, so the route could not check the capability in it. Check it before the
    // validation, whose cost the caller controls.
    let has_id = job.id.as_ref().is_some_and(|id| !id.is_empty());
    options.require(Permission::Namespace { namespace: namespace_of(options, &job), capability })?;
    let validated = offload::JOBS.run(move || {
        let job = Job::try_from(job).map_err(|error| HttpError::bad_request(error.to_string()))?;
        check_periodic(&job).map(|()| job)
    });
    let job = validated.await?.map_err(|error| {
        if has_id { rejected(options, error) } else { prefixed("Job ID hasn't been provided", &error) }
    })?;

    check_job_region(state.region(), &job.region)?;
    multiregion::step::localize(state, Job { region: state.region().to_owned(), stopped, ..job })
}

/// Renders a job. All optional fields are set, even for a job that no longer exists, because Go
/// clients dereference them without checking.
pub(crate) fn to_job(catalog: &Catalog, job: &Job) -> nomad_api::Job {
    let indices = catalog.jobs().indices(&job.id);
    nomad_api::Job {
        status: Some(status(catalog, job).to_owned()),
        status_description: Some(String::new()),
        create_index: Some(indices.map_or(0, |indices| indices.created.0)),
        modify_index: Some(indices.map_or(0, |indices| indices.modified.0)),
        job_modify_index: Some(indices.map_or(0, |indices| indices.job_modified.0)),
        version_tag: tags::tag_of(catalog, job),
        ..nomad_api::Job::from(job)
    }
}

/// [`to_job`] with the remaining fields of Nomad's replies.
pub(crate) fn to_reply(catalog: &Catalog, job: &Job, compatibility_mode: bool) -> nomad_api::Job {
    let mut reply = to_job(catalog, job).into_reply(compatibility_mode);
    scaling::identify_policies(catalog, job, &mut reply);
    reply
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
    let indices = catalog.jobs().indices(&job.id);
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
        multiregion: job.multiregion.as_deref().map(Into::into),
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

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::CatalogImage;
    use model::TaskGroup;
    use server::state::fixtures::job_record;

    /// Clients wait until the index exceeds the one they know.
    #[test]
    fn job_index_covers_removed_records() {
        let job = Arc::new(Job { groups: vec![TaskGroup::named("g")], ..Job::named("web") });
        let index_when = |jobs: Vec<Arc<cluster_state::JobRecord>>| {
            let eval = server::state::evals::for_job(&job, EvalTrigger::JobRegister);
            let evals = vec![Arc::new(Evaluation { modified_at_index: Index(3), ..eval })];
            let index = Index(9);
            let tables = vec![(Table::Jobs, Index(8)), (Table::Allocs, Index(9))];
            let catalog = Catalog::from_image(CatalogImage { index, jobs, evals, tables, ..CatalogImage::default() });
            job_index(&catalog, &job.id, &JOB_TABLES)
        };
        assert_eq!(index_when(Vec::new()), Index(8), "the index of its removal, not of other jobs' changes");
        let record = Arc::new(job_record(vec![Arc::clone(&job)]));
        assert_eq!(index_when(vec![record]), Index(9), "removals before the snapshot are unknown");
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
