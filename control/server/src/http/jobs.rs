//! Jobs: list, read, register and stop.

use super::allocs::stub;
use super::answer::{Answer, HttpError, json, matching, show, show_by};
use super::body::Whole;
use super::identifiers::Name;
use super::options::Options;
use super::regions::check_job;
use super::{namespaces, offload, scheduler};
use crate::clock;
use crate::raft::replica::ServerState;
use crate::scheduling::next_launch;
use crate::state::evals;
use crate::state::watch::Topic;
use acl::{Ask, Capability};
use axum::extract::{Path, State};
use catalog::Catalog;
use http_util::{Filter, read_body};
use model::namespace::DEFAULT;
use model::{
    Allocation, ClientStatus, Command, DesiredStatus, EvalStatus, EvalTrigger, Evaluation, Index, Job, JobId, JobKind,
    REGION_DEFAULT, Table, validation,
};
use serde::Serialize;
use serde_json::json as json_value;
use std::collections::BTreeMap;
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

/// The tables that determine a job's status and counts.
pub(super) const JOB_TABLES: [Table; 3] = [Table::Jobs, Table::Allocs, Table::Evals];

/// With `?include_children=false`, the list leaves out the runs of periodic and parameterized jobs.
pub(super) async fn list(State(member): Shared, mut options: Options) -> Answer {
    let filter = options.filter.take();
    let with_children = options.get("include_children").is_none() || options.is_true("include_children");
    show(&member, &options, &JOB_TABLES, |catalog| {
        let reach = options.reach(catalog, Capability::ListJobs)?;
        let jobs = catalog.jobs().filter(|job| with_children || job.parent.is_none());
        let jobs = jobs.filter(|job| reach.has(job.id.namespace()) && options.admits(job.id.name()));
        stubs(catalog, &options, filter.as_ref(), jobs)
    })
    .await
}

pub(super) async fn read(State(member): Shared, Path(id): Path<Name>, options: Options) -> Answer {
    show_of(&member, &options, &id, &JOB_TABLES, |catalog| Ok(shown_job(catalog, find(catalog, &options, &id)?))).await
}

pub(super) async fn versions(State(member): Shared, Path(id): Path<Name>, options: Options) -> Answer {
    show_of(&member, &options, &id, &[Table::Jobs], |catalog| {
        let job = find(catalog, &options, &id)?;
        let versions: Vec<nomad_api::Job> =
            catalog.job_versions(&job.id).iter().map(|job| shown_job(catalog, job)).collect();
        let pairs = versions.iter().zip(versions.iter().skip(1));
        let diffs: Vec<_> = pairs.map(|(newer, older)| nomad_api::diff_jobs(Some(older), newer)).collect();
        Ok(json_value!({ "Versions": versions, "Diffs": options.is_true("diffs").then_some(diffs) }))
    })
    .await
}

/// The counts of a job, including the state of its child jobs.
pub(super) async fn summary(State(member): Shared, Path(id): Path<Name>, options: Options) -> Answer {
    let job_id = options.job_id(&id);
    let index = |catalog: &Catalog| {
        let children = catalog.children(&job_id).map(|child| newest_of(catalog, &child.id, &JOB_TABLES));
        children.fold(newest_of(catalog, &job_id, &JOB_TABLES), Index::max)
    };
    let catalog = options.settle_by(&member, vec![Topic::Job(job_id.clone())], index).await?;
    let job = find(&catalog, &options, &id)?;
    let next = match job.periodic.is_some().then(|| Arc::clone(job)) {
        Some(job) => offload::JOBS.run(move || next_launch(&job, clock::now())).await?,
        None => None,
    };
    let summary =
        nomad_api::JobSummary { next_periodic_launch: next.and_then(nomad_api::rfc3339), ..job_summary(&catalog, job) };
    Ok(json(&member, &options, index(&catalog), &summary))
}

/// Like [`show`], for a view of one job: it is updated only when the job or its records in these tables change.
pub(super) async fn show_of<T: Serialize>(
    member: &ServerState,
    options: &Options,
    id: &Name,
    tables: &[Table],
    view: impl FnOnce(&Catalog) -> Result<T, HttpError>,
) -> Answer {
    let id = options.job_id(id);
    let index = |catalog: &Catalog| newest_of(catalog, &id, tables);
    show_by(member, options, vec![Topic::Job(id.clone())], index, view).await
}

/// The index at which the job or one of its records in these tables last changed or may have been removed.
fn newest_of(catalog: &Catalog, id: &JobId, tables: &[Table]) -> Index {
    let of_job = catalog
        .job_indices(id)
        .map_or_else(|| catalog.job_removed(), |indices| indices.modified.max(catalog.removed_from_job(id)));
    let of_table = |table: &Table| match table {
        Table::Allocs => catalog.allocs_of_job(id).map(|alloc| alloc.modified_at_index).max(),
        Table::Evals => catalog.evals_of_job(id).map(|eval| eval.modified_at_index).max(),
        Table::Deployments => catalog.deployments_of_job(id).map(|deployment| deployment.modified_at_index).max(),
        _ => None,
    };
    tables.iter().filter_map(of_table).fold(of_job, Index::max)
}

pub(super) async fn allocations(State(member): Shared, Path(id): Path<Name>, options: Options) -> Answer {
    show_of(&member, &options, &id, &[Table::Allocs], |catalog| {
        let id = options.job_id(&id);
        let allocs = catalog.allocs_of_job(&id);
        Ok(allocs.map(|alloc| stub(catalog, alloc)).collect::<Vec<_>>())
    })
    .await
}

pub(super) async fn evaluations(State(member): Shared, Path(id): Path<Name>, options: Options) -> Answer {
    show_of(&member, &options, &id, &[Table::Evals], |catalog| {
        let id = options.job_id(&id);
        let evals = catalog.evals_of_job(&id);
        Ok(evals.flat_map(|eval| super::evals::shown(catalog, eval)).collect::<Vec<_>>())
    })
    .await
}

pub(super) async fn register(State(member): Shared, options: Options, body: Whole) -> Answer {
    let request: nomad_api::JobRegisterRequest = read_body(&body)?;
    register_job(&member, &options, request).await
}

pub(super) async fn register_at(
    State(member): Shared,
    Path(id): Path<String>,
    options: Options,
    body: Whole,
) -> Answer {
    let request: nomad_api::JobRegisterRequest = read_body(&body)?;
    match request.job.as_ref().and_then(|job| job.id.as_ref()) {
        Some(named) if *named != id => Err(HttpError::bad_request("Job ID does not match name")),
        _ => register_job(&member, &options, request).await,
    }
}

async fn register_job(member: &ServerState, options: &Options, request: nomad_api::JobRegisterRequest) -> Answer {
    let priority = eval_priority(request.eval_priority)?;
    let mut job = read_job(member, options, request.job, Capability::RegisterJob).await?;
    let mut enforce_index = request.enforce_index.then_some(Index(request.job_modify_index));
    if request.preserve_counts {
        member.read_barrier().await?;
        let seen = super::scaling::keep_counts(&member.snapshot(), &mut job);
        enforce_index = enforce_index.or(Some(seen));
    }
    let warning = super::submission::add(&member.snapshot(), &mut job, request.submission);
    propose_job(member, options, job, enforce_index, priority, warning).await
}

/// The priority that a request names for the evaluation; `None` if that is the job's.
fn eval_priority(asked: i64) -> Result<Option<u8>, HttpError> {
    match u8::try_from(asked) {
        Ok(0) => Ok(None),
        Ok(priority @ 1..=validation::PRIORITY_MAX) => Ok(Some(priority)),
        _ => {
            let most = validation::PRIORITY_MAX;
            Err(HttpError::bad_request(format!("the priority of an evaluation is from 1 to {most}, not {asked}")))
        }
    }
}

fn eval_of(job: &Job, trigger: EvalTrigger, priority: Option<u8>) -> Evaluation {
    Evaluation { priority: priority.unwrap_or(job.priority), ..evals::for_job(job, trigger) }
}

pub(super) async fn propose_job(
    member: &ServerState,
    options: &Options,
    mut job: Job,
    enforce_index: Option<Index>,
    priority: Option<u8>,
    warning: Option<String>,
) -> Answer {
    super::needs::check_volumes(options, &job)?;
    let warnings = {
        let catalog = member.snapshot();
        scheduler::check_accepts_jobs(&catalog)?;
        namespaces::fill_in(&catalog, &mut job);
        let more = scheduler::as_allowed(&catalog, &mut job);
        warning.into_iter().chain(Some(more).filter(|text| !text.is_empty())).collect::<Vec<_>>().join("\n")
    };
    job.submitted_at = clock::now();
    let template = job.is_template();
    let eval = eval_of(&job, EvalTrigger::JobRegister, priority);
    // A template itself has no allocations, so there is no evaluation to follow.
    let eval_id = if template { String::new() } else { eval.id.to_string() };
    let index = member.propose(Command::RegisterJob { job: Box::new(job), eval, enforce_index }).await?.index;
    let answer = nomad_api::JobRegisterResponse {
        eval_id,
        eval_create_index: if template { 0 } else { index.0 },
        job_modify_index: index.0,
        warnings,
        index: index.0,
        known_leader: true,
        ..Default::default()
    };
    Ok(json(member, options, index, &answer))
}

pub(super) async fn deregister(State(member): Shared, Path(id): Path<Name>, options: Options) -> Answer {
    let wrong = |text: &str| HttpError::bad_request(format!("eval_priority: `{text}` is no number"));
    let asked: Option<i64> =
        options.get("eval_priority").map(|text| text.parse().map_err(|_| wrong(text))).transpose()?;
    let priority = eval_priority(asked.unwrap_or(0))?;
    member.read_barrier().await?;
    let (job_id, eval) = {
        let catalog = member.snapshot();
        let job = find(&catalog, &options, &id)?;
        (job.id.clone(), eval_of(job, EvalTrigger::JobDeregister, priority))
    };
    let eval_id = eval.id.to_string();
    let command = Command::DeregisterJob { job_id, purge: options.is_true("purge"), eval };
    let index = member.propose(command).await?.index;
    let answer = nomad_api::JobDeregisterResponse {
        eval_id,
        eval_create_index: index.0,
        job_modify_index: index.0,
        index: index.0,
        known_leader: true,
        ..Default::default()
    };
    Ok(json(&member, &options, index, &answer))
}

pub(super) async fn parse(State(member): Shared, options: Options, body: Whole) -> Answer {
    let request: nomad_api::JobsParseRequest = read_body(&body)?;
    let mut inputs = jobspec::Inputs::default();
    inputs.namespace = options.namespace().to_owned();
    // As with Nomad, one set of values may serve several files.
    inputs.is_lenient = true;
    let (variables, text) = (request.variables, request.job_hcl);
    let parsed = offload::DRY_RUNS.run(move || {
        inputs.read_file("Variables", &variables).map_err(|error| HttpError::bad_request(error.to_string()))?;
        jobspec::parse_hcl_with("job", &text, &inputs).map_err(|refusal| HttpError::bad_request(refusal.to_string()))
    });
    let job = parsed.await??.job;
    let written = nomad_api::Job::as_written(&job);
    let written = if request.canonicalize { written } else { without_defaults(written) };
    Ok(json(&member, &options, member.snapshot().table_index(Table::Jobs), &written))
}

/// Removes what the job file leaves to the servers. Clients fill in their own region or namespace only where the job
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

pub(super) async fn validate(State(member): Shared, options: Options, body: Whole) -> Answer {
    let request: nomad_api::JobRegisterRequest = read_body(&body)?;
    let job = request.job.ok_or_else(|| HttpError::bad_request("Job must be specified"))?;
    let region = member.region.clone();
    let problems = offload::JOBS.run(move || match Job::try_from(job) {
        Ok(job) => {
            let checks = [check_calendar(&job), check_job(&region, &job.region)];
            checks.into_iter().filter_map(|check| Some(check.err()?.text().to_owned())).collect()
        }
        Err(refusal) => refusal.problems.iter().map(ToString::to_string).collect(),
    });
    let problems: Vec<String> = problems.await?;
    let answer = json_value!({
        "DriverConfigValidated": true,
        "ValidationErrors": problems,
        "Error": problems.join("\n"),
        "Warnings": "",
    });
    Ok(json(&member, &options, member.snapshot().table_index(Table::Jobs), &answer))
}

/// Checks the schedule of a periodic job, and that the job runs to completion.
fn check_calendar(job: &Job) -> Result<(), HttpError> {
    let Some(periodic) = &job.periodic else { return Ok(()) };
    crate::scheduling::CronSchedule::validate(periodic).map_err(HttpError::bad_request)?;
    match job.kind.is_batch() {
        true => Ok(()),
        false => {
            Err(HttpError::bad_request("periodic: only a batch or sysbatch job ends, so that it can be launched again"))
        }
    }
}

/// Validates a submitted job, if the caller has the capability in its namespace. As in Nomad, namespace and region in
/// the query override those of the job.
pub(super) async fn read_job(
    member: &ServerState,
    options: &Options,
    job: Option<nomad_api::Job>,
    capability: Capability,
) -> Result<Job, HttpError> {
    let mut job = job.ok_or_else(|| HttpError::bad_request("Job must be specified"))?;
    job.namespace = options.get("namespace").map(str::to_owned).or(job.namespace);
    job.region = options.get("region").map(str::to_owned).or(job.region);
    if job.stop == Some(true) {
        return Err(HttpError::not_implemented("Job.Stop: to register a job stopped is not built yet; leave it out"));
    }
    let namespace = job.namespace.as_deref().filter(|name| !name.is_empty()).unwrap_or(DEFAULT);
    options.require(Ask::In { namespace, capability })?;
    let validated = offload::JOBS.run(move || {
        let job = Job::try_from(job).map_err(|refusal| HttpError::bad_request(refusal.to_string()))?;
        check_calendar(&job).map(|()| job)
    });
    let job = validated.await??;
    check_job(&member.region, &job.region)?;
    Ok(Job { region: member.region.clone(), ..job })
}

pub(super) fn find<'a>(catalog: &'a Catalog, options: &Options, name: &Name) -> Result<&'a Arc<Job>, HttpError> {
    let missing = || match catalog.check_namespace(options.namespace()) {
        Ok(()) => HttpError::not_found("job not found"),
        Err(reason) => HttpError::not_found(reason),
    };
    catalog.job(&options.job_id(name)).ok_or_else(missing)
}

/// Renders a job. All optional fields are set, even for a job that no longer exists, because Go
/// clients dereference them without checking.
pub(super) fn shown_job(catalog: &Catalog, job: &Job) -> nomad_api::Job {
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

/// Jobs as shown in lists. As in Nomad, a filter applies to all fields of a job.
pub(super) fn stubs<'a>(
    catalog: &Catalog,
    options: &Options,
    filter: Option<&Filter>,
    jobs: impl Iterator<Item = &'a Arc<Job>>,
) -> Result<Vec<nomad_api::JobListStub>, HttpError> {
    let meta = |job: &Job| options.is_true("meta").then(|| job.meta.clone());
    let jobs = matching(filter, jobs, |job| shown_job(catalog, job))?.into_iter();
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

/// The status of a job: "running" while it has allocations that are not to stop, "pending" while it waits for some,
/// and "dead" after that. As with Nomad, tasks of a dead job may still be stopping.
pub(super) fn status(catalog: &Catalog, job: &Job) -> &'static str {
    let waits = |status| matches!(status, EvalStatus::Pending | EvalStatus::Blocked);
    if catalog.allocs_of_job(&job.id).any(|alloc| alloc.is_live() && alloc.desired == DesiredStatus::Run) {
        "running"
    } else if job.stopped {
        "dead"
    } else if job.is_template() {
        "running"
    } else if catalog.evals_of_job(&job.id).any(|eval| waits(eval.status)) {
        "pending"
    } else {
        "dead"
    }
}

pub(super) fn job_summary(catalog: &Catalog, job: &Job) -> nomad_api::JobSummary {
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
        let runs = catalog.allocs_of_job(&child.id).any(|alloc| alloc.is_live());
        match (runs, catalog.is_finished(child)) {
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
    use crate::state::fixtures::{alloc, job_record, node};
    use model::{CatalogImage, TaskGroup};

    /// Clients wait until the index exceeds the one they know.
    #[test]
    fn the_index_of_a_job_covers_what_was_removed_of_it() {
        let job = Arc::new(Job { groups: vec![TaskGroup::named("g")], ..Job::named("web") });
        let newest_when = |jobs: Vec<Arc<model::JobRecord>>| {
            let eval = crate::state::evals::for_job(&job, EvalTrigger::JobRegister);
            let evals = vec![Arc::new(model::Evaluation { modified_at_index: Index(3), ..eval })];
            let (index, tables) = (Index(9), vec![(Table::Jobs, Index(8)), (Table::Allocs, Index(9))]);
            let catalog = Catalog::from_image(CatalogImage { index, jobs, evals, tables, ..CatalogImage::default() });
            newest_of(&catalog, &job.id, &JOB_TABLES)
        };
        assert_eq!(newest_when(Vec::new()), Index(8), "its end counts, not what happens to other jobs");
        let record = Arc::new(job_record(vec![Arc::clone(&job)]));
        assert_eq!(newest_when(vec![record]), Index(9), "this server does not know what was removed until then");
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
        let priority =
            |asked| eval_priority(asked).map(|asked| eval_of(&job, EvalTrigger::JobRegister, asked).priority);
        assert_eq!([priority(0), priority(request.eval_priority)], [Ok(30), Ok(80)]);
        assert!([-1, 101, 300].into_iter().all(|asked| priority(asked).is_err()));
    }
}
